package node

import (
	"context"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// heartbeat tells the leader, twice a second, that this node lives and how full its targets are.
func (n *Node) heartbeat(ctx context.Context) error {
	tick := time.NewTicker(heartbeatEvery)
	defer tick.Stop()
	led := time.Now()
	for {
		if _, leader := n.meta.Leader(); leader != "" {
			led = time.Now()
		} else if time.Since(led) > longElection {
			_, _ = n.findLeader(ctx) // the others may have moved, or gone on without this node
		}
		n.beat(ctx)
		n.noteMembers()
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
	}
}

const (
	heartbeatEvery = 500 * time.Millisecond
	longElection   = 3 * time.Second
	// leaseFor is how long after a heartbeat was sent this node may count on the cluster not to replace it. It is less than the
	// least cluster.down_after by more than a leader takes to notice that it was deposed.
	leaseFor = 2 * time.Second
)

func (n *Node) beat(ctx context.Context) {
	_, leader := n.meta.Leader()
	if leader == "" {
		return
	}
	sent := time.Now()
	ctx, cancel := context.WithTimeout(ctx, leaseFor)
	defer cancel()
	r := &wire.HeartbeatRequest{Node: n.self.ID, Targets: n.usage()}
	reply, err := rpc.Call(ctx, n.rpc, leader, wire.Heartbeat, r)
	if err == nil && reply.Epoch > n.meta.Map().Epoch {
		// The map that this node has may still count on what it held before it was restarted or replaced.
		_, err = n.meta.WaitMap(ctx, reply.Epoch-1)
	}
	if err != nil {
		n.log.Debug("heartbeat not delivered", zap.String("peer", leader), zap.Error(err))
		return
	}
	n.leased.Store(int64(sent.Add(leaseFor).Sub(n.started)))
	if n.board != nil {
		n.board.Extend(sent.Add(leaseFor))
	}
}

// noteMembers keeps the others' addresses where they are found without the metadata.
func (n *Node) noteMembers() {
	var addrs []string
	for _, m := range n.meta.Map().Nodes {
		if m.ID != n.self.ID {
			addrs = append(addrs, m.Addr)
		}
	}
	if slices.Equal(addrs, n.who.Members) {
		return
	}
	n.who.Members = addrs
	if err := n.who.save(n.host.FS, n.dir); err != nil {
		n.log.Warn("addresses of the other members not noted", zap.Error(err))
	}
}

// lease reports whether the cluster still counts on this node.
func (n *Node) lease() bool { return int64(time.Since(n.started)) < n.leased.Load() }

func (n *Node) usage() (all []wire.TargetUsage) {
	for _, d := range n.dirs {
		if id, ok := n.targetOf(d); ok {
			all = append(all, d.usage(id))
		}
	}
	return all
}

// health is the leader's knowledge of a member, by its heartbeats.
type health struct {
	last      time.Time // of the last heartbeat; when the leader is new, of its election
	heard     bool      // there was a heartbeat since
	restarted uint64    // the boot number of a daemon that is known to have ended
	targets   []wire.TargetUsage
}

// usage returns what the node has told of a target.
func (h *health) usage(id placement.TargetID) wire.TargetUsage {
	for _, u := range h.targets {
		if u.Target == id {
			return u
		}
	}
	return wire.TargetUsage{Target: id}
}

// serves reports whether the node has told that it can use a target.
func (h *health) serves(id placement.TargetID) bool {
	return slices.ContainsFunc(h.targets, func(u wire.TargetUsage) bool { return u.Target == id && u.Fault == "" })
}

func (n *Node) hearHeartbeat(_ context.Context, r *wire.HeartbeatRequest) (*wire.HeartbeatReply, error) {
	if err := n.mustLead(); err != nil {
		return nil, err
	}
	n.hear(r.Node, func(h *health) { h.last, h.heard, h.targets = time.Now(), true, r.Targets })
	return &wire.HeartbeatReply{Epoch: n.meta.Map().Epoch}, nil
}

// hear changes what the leader knows of a member.
func (n *Node) hear(id placement.NodeID, change func(*health)) {
	n.mu.Lock()
	defer n.mu.Unlock()
	h := n.members[id]
	change(&h)
	n.members[id] = h
}

// alive returns what is known of a member, and whether it was heard lately.
func (n *Node) alive(id placement.NodeID) (health, bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	h := n.members[id]
	return h, time.Since(h.last) < time.Duration(n.cfg.Load().Cluster.DownAfter)
}
