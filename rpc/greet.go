package rpc

import (
	"context"
	"sync"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Greet asks nodes how they are, for a cluster that nobody leads. Those that do not answer before ctx ends are down. cluster is the one they
// belong to, if one of them knows.
func Greet(ctx context.Context, c *Client, nodes []placement.Node) (found []wire.NodeStatus, cluster string) {
	var asked sync.WaitGroup
	found = make([]wire.NodeStatus, len(nodes))
	clusters := make([]string, len(nodes))
	for i, n := range nodes {
		asked.Go(func() { found[i], clusters[i] = greet(ctx, c, n) })
	}
	asked.Wait()
	for _, id := range clusters {
		if id != "" {
			cluster = id
		}
	}
	return found, cluster
}

func greet(ctx context.Context, c *Client, n placement.Node) (found wire.NodeStatus, cluster string) {
	hello, err := Call(ctx, c, n.Addr, wire.Hello, &wire.Empty{})
	if err != nil {
		return wire.NodeStatus{Node: n, State: "down", Trouble: "it does not answer"}, ""
	}
	found = wire.NodeStatus{Node: hello.Node, State: "up", Trouble: hello.Trouble}
	if n.Instance != 0 && n.Instance != hello.Node.Instance {
		found.Trouble = "its data directory is not the one it had as a member"
	}
	return found, hello.ClusterID
}
