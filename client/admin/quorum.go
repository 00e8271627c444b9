package admin

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// RaftStatus describes the Raft log of one node.
type RaftStatus struct {
	Node        Node
	Term, Index uint64    // of the last log entry; zero if the node is down or has no metadata
	LastEntry   time.Time // when that entry was written; zero if unknown
	Voters      []string  // node IDs of the voters in this node's Raft configuration
}

// RaftStatus queries every known node directly, so it works without a quorum. The node with the
// most up-to-date log comes first.
func (c *Client) RaftStatus(ctx context.Context) []RaftStatus {
	nodes := c.probeNodes(ctx).Nodes
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	all := make([]RaftStatus, len(nodes))
	var wg sync.WaitGroup
	for i, n := range nodes {
		wg.Go(func() { all[i] = c.queryRaft(ctx, n) })
	}
	wg.Wait()
	slices.SortStableFunc(all, func(a, b RaftStatus) int {
		return cmp.Or(cmp.Compare(b.Term, a.Term), cmp.Compare(b.Index, a.Index))
	})
	return all
}

func (c *Client) queryRaft(ctx context.Context, n Node) RaftStatus {
	r, err := rpc.Call(ctx, c.v.Cluster.RPC, n.Addr, wire.RaftStatus, &wire.RaftStatusRequest{})
	if err != nil {
		return RaftStatus{Node: n}
	}
	s := RaftStatus{Node: n, Term: r.Term, Index: r.Index}
	if r.LastEntryTime > 0 {
		s.LastEntry = time.Unix(0, r.LastEntryTime)
	}
	for _, id := range r.Voters {
		s.Voters = append(s.Voters, string(id))
	}
	return s
}

// ForceQuorum recovers a cluster that has permanently lost a majority of its voters, by forming a
// new quorum from the node at addr. Changes missing from that node's log are lost, so choose the
// first node returned by [Client.RaftStatus].
func (c *Client) ForceQuorum(ctx context.Context, addr string) error {
	_, err := rpc.Call(ctx, c.v.Cluster.RPC, addr, wire.RaftStatus, &wire.RaftStatusRequest{ForceQuorum: true})
	return err
}
