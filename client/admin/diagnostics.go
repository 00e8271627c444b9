package admin

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport/ucx"
)

func (c *Client) findNode(name string) (placement.Node, error) {
	n, ok := c.v.Map().Node(placement.NodeID(name))
	if !ok {
		return n, fmt.Errorf("the cluster has no node %q", name)
	}
	return n, nil
}

// DropCaches has a node forget the file data that it holds in memory, so that the next reads come from its disks.
func (c *Client) DropCaches(ctx context.Context, node string) error {
	n, err := c.findNode(node)
	if err != nil {
		return err
	}
	if _, err := rpc.Call(ctx, c.v.RPC(), n.Addr, wire.DropCaches, &wire.Empty{}); err != nil {
		return fmt.Errorf("drop the caches of node %s: %w", n.ID, err)
	}
	return nil
}

// Daemon is the process of a node, as a client reaches it.
type Daemon struct {
	Boot      uint64 `json:"boot"` // another one after a restart
	Version   string `json:"version,omitempty"`
	Transport string `json:"transport,omitempty"` // tcp or ucx, and whether with TLS
	Local     bool   `json:"local,omitempty"`     // the client reads from its disks by the short cut
}

// Probe asks a node itself, once, and so fails as soon as that has ended: sooner than the cluster's status tells.
func (c *Client) Probe(ctx context.Context, node string) (Daemon, error) {
	n, err := c.findNode(node)
	if err != nil {
		return Daemon{}, err
	}
	r, err := rpc.Call(ctx, c.v.RPC(), n.Addr, wire.Hello, &wire.Empty{})
	if err != nil {
		return Daemon{}, fmt.Errorf("node %s does not answer: %w", node, err)
	}
	d := Daemon{Boot: r.Node.Boot, Version: r.Version, Transport: "tcp", Local: c.v.CanShortCircuit(n)}
	if ucx.Connections() > 0 {
		d.Transport = "ucx"
	}
	if r.TLS {
		d.Transport += " with TLS"
	}
	return d, nil
}

// Pings are sent by one node to another.
type PingOptions struct {
	From, To string // names of nodes; From is "" for this client
	Count    int    // at most 100,000
	Depth    int    // on their way at the same time
	Bytes    int    // of data with each, at most 4 MiB
}

// Ping sends p and returns how long all of them took together, and each of them.
func (c *Client) Ping(ctx context.Context, p PingOptions) (elapsed time.Duration, times []int64, err error) {
	r := &wire.PingPeerRequest{Node: placement.NodeID(p.To), Count: p.Count, Depth: p.Depth, Bytes: p.Bytes}
	if err := r.Validate(); err != nil {
		return 0, nil, err
	}
	n, err := c.findNode(cmp.Or(p.From, p.To))
	if err != nil {
		return 0, nil, err
	}
	var reply *wire.PingPeerReply
	if p.From == "" {
		reply, err = rpc.Pings(ctx, c.v.RPC(), n.Addr, r)
	} else {
		reply, err = rpc.Call(ctx, c.v.RPC(), n.Addr, wire.PingPeer, r)
	}
	if err != nil {
		return 0, nil, fmt.Errorf("ping node %s: %w", p.To, err)
	}
	return time.Duration(reply.Elapsed), reply.Times, nil
}
