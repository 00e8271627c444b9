package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/internal/model/placement"
	membership "github.com/benchfs/benchfs/node/cluster"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport/tcp"
)

const (
	targetBytes = 4 << 40
	// simulatedDownAfter is long, because the simulated nodes compete with the leader for its CPUs.
	simulatedDownAfter = time.Minute
)

// simulatedNodes are storage-only nodes as the leader sees them. Each has its own connections.
type simulatedNodes struct {
	leader  atomic.Pointer[string] // its address
	cancel  context.CancelFunc
	running *errgroup.Group

	mu      sync.Mutex
	cmap    *placement.Map // shared, so that it is decoded once and not by each node
	targets map[placement.NodeID][]wire.TargetUsage
}

// simulateNodes starts count nodes at once, and returns when all have joined and have the map.
func simulateNodes(ctx context.Context, leader string, count, targets int) (*simulatedNodes, error) {
	credentials, err := auth.Open(auth.Find([]string{leader}))
	if err != nil {
		return nil, err
	}
	network := tcp.New(tcp.Config{Credentials: credentials, Encryption: tcp.EncryptNever, Member: true})
	listener, err := network.Listen(ctx, "127.0.0.1:0") // for the leader's probes
	if err != nil {
		return nil, err
	}
	s := &simulatedNodes{cmap: &placement.Map{}}
	s.leader.Store(&leader)
	ctx, s.cancel = context.WithCancel(ctx)
	s.running, ctx = errgroup.WithContext(ctx)
	s.running.Go(func() error {
		defer listener.Close()
		return rpc.NewServer(rpc.ServerConfig{Log: zap.NewNop()}).Serve(ctx, listener)
	})
	var joining sync.WaitGroup
	for i := range count {
		r := &wire.JoinRequest{MetadataLost: true, Node: placement.Node{
			ID: placement.NodeID(fmt.Sprintf("sim%04d", i)), Addr: listener.Addr(), Host: placement.HostID(i + 1),
			Boot: membership.RandomID(), Instance: membership.RandomID(), NoStore: true, Features: version.Supported(),
		}}
		for t := range targets {
			r.Dirs = append(r.Dirs, placement.Directory{
				Instance: membership.RandomID(), Path: fmt.Sprint("/nvme", t), Bytes: targetBytes,
			})
		}
		joining.Add(1)
		s.running.Go(func() error {
			calls := rpc.NewClient(rpc.ClientConfig{Transport: network, Timeout: 5 * time.Minute})
			ready := sync.OnceFunc(joining.Done)
			defer calls.Close()
			defer ready()
			err := s.runNode(ctx, calls, r, ready)
			if ctx.Err() == nil {
				return fmt.Errorf("%s: %w", r.Node.ID, err)
			}
			return nil
		})
	}
	joining.Wait()
	if ctx.Err() != nil {
		return nil, errors.Join(s.stop(), ctx.Err())
	}
	return s, nil
}

func (s *simulatedNodes) stop() error {
	s.cancel()
	return s.running.Wait()
}

// callLeader repeats a call, and follows redirects, until it succeeds or is refused for good.
func callLeader[Req, Resp any, PQ wire.Ptr[Req], PS wire.Ptr[Resp]](
	ctx context.Context, c *rpc.Client, leader *atomic.Pointer[string], m wire.Method[Req, Resp], req *Req,
) (*Resp, error) {
	for {
		addr := leader.Load()
		reply, err := rpc.Call[Req, Resp, PQ, PS](ctx, c, *addr, m, req)
		switch st, ok := errors.AsType[*wire.Status](err); {
		case err == nil, ok && st.Class != wire.Transient && st.Class != wire.Redirect:
			return reply, err
		case ok && st.Addr != "":
			leader.CompareAndSwap(addr, &st.Addr)
		}
		if !backoff.Sleep(ctx, 500*time.Millisecond) {
			return nil, ctx.Err()
		}
	}
}

// runNode joins, and then follows the map and sends heartbeats until it fails.
func (s *simulatedNodes) runNode(ctx context.Context, calls *rpc.Client, r *wire.JoinRequest, ready func()) error {
	follow := &wire.FollowRequest{Node: r.Node.ID, Wait: true}
	for _, r.CaughtUp = range []bool{false, true} {
		reply, err := callLeader(ctx, calls, &s.leader, wire.Join, r)
		if err != nil {
			return err
		}
		follow.ClusterID = reply.ClusterID
	}
	var epoch atomic.Uint64
	poll := func() error {
		reply, err := callLeader(ctx, calls, &s.leader, wire.Follow, follow)
		if err != nil || len(reply.Deltas) == 0 {
			return err
		}
		follow.Base = reply.Deltas[len(reply.Deltas)-1].Epoch
		epoch.Store(uint64(follow.Base))
		return s.apply(reply.Deltas)
	}
	if err := poll(); err != nil {
		return err
	}
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() (err error) {
		for err == nil {
			err = poll()
		}
		return err
	})
	g.Go(func() error {
		s.mu.Lock()
		beat := &wire.HeartbeatRequest{Node: r.Node.ID, Targets: s.targets[r.Node.ID], Shared: sharedSettings()}
		s.mu.Unlock()
		for {
			beat.Epoch = placement.Epoch(epoch.Load())
			if _, err := callLeader(ctx, calls, &s.leader, wire.Heartbeat, beat); err != nil {
				return err
			}
			ready()
			if !backoff.Sleep(ctx, timing.HeartbeatInterval) {
				return ctx.Err()
			}
		}
	})
	return g.Wait()
}

var sharedSettings = sync.OnceValue(func() wire.Settings {
	cfg := config.Default()
	cfg.Cluster.DownAfter = config.Duration(simulatedDownAfter)
	return cfg.SharedSettings()
})

// apply advances the shared map, from which the nodes learn the IDs of their targets.
func (s *simulatedNodes) apply(deltas []placement.Delta) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	before := s.cmap
	for _, d := range deltas {
		if d.Epoch > s.cmap.Epoch && (d.Base == 0 || d.Base == s.cmap.Epoch) {
			next, err := s.cmap.Apply(d)
			if err != nil {
				return err
			}
			s.cmap = next
		}
	}
	if s.cmap != before {
		s.targets = map[placement.NodeID][]wire.TargetUsage{}
		for _, t := range s.cmap.Targets {
			u := wire.TargetUsage{Target: t.ID, Bytes: targetBytes, Spare: targetBytes, Device: uint64(t.ID)}
			s.targets[t.Node] = append(s.targets[t.Node], u)
		}
	}
	return nil
}
