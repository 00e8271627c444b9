package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/cluster/discovery"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// How long a node waits before it looks for its cluster again: the longer it has been looking, the longer.
const (
	firstLook = 20 * time.Millisecond
	lastLook  = 500 * time.Millisecond
)

// belong makes this node a member of a cluster: the one it was a member of, the one a peer belongs to, or a new one.
func (n *Node) belong(ctx context.Context) error { return n.insist(ctx, n.tryJoin) }

// insist tries what needs the cluster's leader until it succeeds or is refused.
func (n *Node) insist(ctx context.Context, try func(context.Context) error) error {
	for pause := firstLook; ; pause = min(2*pause, lastLook) {
		err := try(ctx)
		var final *refusedError
		if err == nil || errors.As(err, &final) || ctx.Err() != nil {
			return err
		}
		text := err.Error()
		if old := n.waits.Swap(&text); old == nil || *old != text {
			n.log.Info("waiting for the cluster", zap.Error(err))
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(pause):
		}
	}
}

// refusedError is the leader's final word.
type refusedError struct{ error }

// tryJoin finds the leader, through the peers unless the log knows it, and registers this node with it. Doing so again
// after a restart tells the cluster that the node is back, and where.
func (n *Node) tryJoin(ctx context.Context) error {
	leader, err := n.findLeader(ctx)
	if err != nil {
		return err
	}
	if leader == n.self.Addr && n.who.ClusterID == "" {
		if err := n.keepNumbers(ctx); err != nil {
			return err
		}
	}
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	r := &wire.JoinRequest{Node: n.self, Forgot: n.forgot}
	for _, d := range n.dirs {
		if d.store != nil {
			r.Dirs = append(r.Dirs, d.describe(n.cfg.Load()))
		}
	}
	reply, err := rpc.Call(ctx, n.rpc, leader, wire.Join, r)
	var st *wire.Status
	if errors.As(err, &st) && st.Class == wire.Errno {
		return &refusedError{fmt.Errorf("the cluster refuses this node: %w", st)}
	}
	if err != nil {
		return err
	}
	if err := n.meta.Admit(reply.ClusterID, reply.Term); err != nil {
		return &refusedError{err}
	}
	n.forgot = false
	// Only now: a node that is in a cluster and has no metadata has lost it.
	if n.who.ClusterID != reply.ClusterID {
		n.who.ClusterID = reply.ClusterID
		if err := n.who.save(n.host.FS, n.dir); err != nil {
			return err
		}
	}
	// The targets' numbers are in the map that this has made.
	_, err = n.meta.WaitMap(ctx, reply.Epoch-1)
	return err
}

// findLeader returns the leader's address. A node that does not know it asks its peers, and when nobody belongs to a cluster yet it
// founds one, if that is its part.
func (n *Node) findLeader(ctx context.Context) (string, error) {
	if _, addr := n.meta.Leader(); addr != "" {
		return addr, nil
	}
	mine, peers := n.meta.ClusterID(), n.others(ctx)
	named, silent := []placement.Node{n.self}, []string(nil)
	founded := mine != "" || n.meta.HasState()
	for i, r := range n.greet(ctx, peers) {
		if r != nil && r.ClusterID == mine && mine != "" {
			n.meta.Moved(r.Node)
		}
		switch {
		case r == nil:
			silent = append(silent, peers[i])
		case r.Leader != "" && metadata.HasOutlived(r.ClusterID, mine):
			if !n.forgot {
				return "", n.meta.Outlived()
			}
			return r.Leader, nil
		case r.ClusterID != "" && mine != "" && r.ClusterID != mine: // the address is a stranger's now
		case r.Leader != "" && r.ClusterID != "":
			return r.Leader, nil
		case r.ClusterID != "":
			founded = true
		case !names(named, r.Node):
			named = append(named, r.Node)
		}
	}
	why := noLeader
	if n.forgot {
		why = "its metadata is damaged or gone, and a majority of the others has to take it back; " + noLeader
	}
	switch {
	case founded:
		return "", errors.New(why + without(silent))
	case len(silent) > 0:
		return "", errors.New("no peer belongs to a cluster, and a new one needs all of them" + without(silent))
	case len(named) == 1 && slices.ContainsFunc(n.cfg.Load().Network.Peers, discovery.Is): // its records may be about to come
		return "", errors.New("no other node is found by DNS; the first node of a cluster is started without dns+srv:// in network.peers")
	}
	n.named.Store(&named)
	return n.self.Addr, n.found(ctx, named)
}

// found founds a cluster of the named nodes if that is this node's part, and otherwise says whose it is.
func (n *Node) found(ctx context.Context, named []placement.Node) error {
	founder, err := n.founder(ctx, named)
	if err != nil {
		return err
	}
	if founder.Instance != n.self.Instance {
		return fmt.Errorf("node %s will found the cluster", founder.ID)
	}
	n.log.Info("founding a cluster")
	return n.meta.Bootstrap(ctx)
}

// others returns the addresses at which other members may be. What the DNS does not know now stays as it is: somebody who gives no answer.
func (n *Node) others(ctx context.Context) (addrs []string) {
	all := slices.Clone(n.who.Members)
	for _, peer := range n.cfg.Load().Network.Peers {
		found := []string{peer}
		if discovery.Is(peer) {
			limit, cancel := context.WithTimeout(ctx, 2*time.Second)
			if addrs, err := discovery.Resolve(limit, peer); err == nil {
				found = addrs
			}
			cancel()
		}
		all = append(all, found...)
	}
	if n.meta != nil {
		for _, m := range n.meta.Map().Nodes {
			all = append(all, m.Addr)
		}
	}
	for _, a := range all {
		if a != n.self.Addr && !slices.Contains(addrs, a) {
			addrs = append(addrs, a)
		}
	}
	return addrs
}

func without(silent []string) string {
	if len(silent) == 0 {
		return ""
	}
	return "; no answer from " + strings.Join(silent, ", ")
}

func names(all []placement.Node, one placement.Node) bool {
	return slices.ContainsFunc(all, func(n placement.Node) bool { return n.Instance == one.Instance })
}

// founder returns the node that founds the cluster: among those whom everybody names, the first by its id. Everybody is named, the
// nodes that this one names with itself, and whom those name in turn. So two nodes never take the part of founder: each would have
// to name the other, and then both know the same nodes. Who is named by nobody joins the others when they have a cluster.
func (n *Node) founder(ctx context.Context, named []placement.Node) (placement.Node, error) {
	all, common := slices.Clone(named), slices.Clone(named)
	for i := 0; i < len(all); i++ {
		if all[i].Instance == n.self.Instance {
			continue
		}
		r, err := n.hello(ctx, all[i].Addr)
		if err != nil {
			return placement.Node{}, fmt.Errorf("no answer from node %s at the address it advertises: %w", all[i].ID, err)
		}
		if r.Node.Instance != all[i].Instance || r.ClusterID != "" || len(r.Peers) == 0 {
			return placement.Node{}, fmt.Errorf("node %s has not found all of its peers yet", all[i].ID)
		}
		common = slices.DeleteFunc(common, func(p placement.Node) bool { return !names(r.Peers, p) })
		for _, p := range r.Peers {
			if !names(all, p) {
				all = append(all, p)
			}
		}
	}
	if len(common) == 0 {
		return placement.Node{}, errors.New("there is no node that all others have among their network.peers, which could found the cluster")
	}
	return slices.MinFunc(common, func(a, b placement.Node) int {
		return cmp.Or(cmp.Compare(a.ID, b.ID), cmp.Compare(a.Instance, b.Instance))
	}), nil
}

// outlived reports whether the cluster that this node was a member of has gone on without it. That is asked before the node takes part
// in anything: others that were given up may be back too, and together they would be the old cluster again.
func (n *Node) outlived(ctx context.Context) bool {
	if n.who.ClusterID == "" {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, lastLook)
	defer cancel()
	return slices.ContainsFunc(n.greet(ctx, n.others(ctx)), func(r *wire.HelloReply) bool {
		return r != nil && r.Leader != "" && metadata.HasOutlived(r.ClusterID, n.who.ClusterID)
	})
}

// greet asks all addresses at once who is there. The answers are in the order of addrs, nil from those who gave none.
func (n *Node) greet(ctx context.Context, addrs []string) []*wire.HelloReply {
	replies := make([]*wire.HelloReply, len(addrs))
	var g errgroup.Group
	for i, addr := range addrs {
		g.Go(func() error {
			replies[i], _ = n.hello(ctx, addr) // who does not answer is what the caller wants to know
			return nil
		})
	}
	_ = g.Wait() // never fails
	return replies
}

func (n *Node) hello(ctx context.Context, addr string) (*wire.HelloReply, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	return rpc.Call(ctx, n.rpc, addr, wire.Hello, &wire.Empty{})
}

// keepNumbers makes sure that in a new cluster no file gets the number of one whose chunks are still there.
func (n *Node) keepNumbers(ctx context.Context) error {
	chunks := n.held().Chunks
	if chunks == 0 {
		return nil
	}
	n.log.Warn("there are chunks whose metadata is gone: load a dump before anything is written", zap.Int64("chunks", chunks))
	root, err := look(ctx, n, (*state.State).Root)
	if err != nil {
		return err
	}
	return n.meta.Replace(ctx, state.NewWithRoot(n.layout(), root), &state.Holders{}, false)
}
