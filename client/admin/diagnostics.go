package admin

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

func (c *Client) findNode(name string) (placement.Node, error) {
	n, ok := c.v.Cluster.View().Node(placement.NodeID(name))
	if !ok {
		return n, fmt.Errorf("unknown node %q", name)
	}
	return n, nil
}

// DropCaches evicts a node's cached file data, so that subsequent reads go to disk.
func (c *Client) DropCaches(ctx context.Context, node string) error {
	n, err := c.findNode(node)
	if err != nil {
		return err
	}
	if _, err := rpc.Call(ctx, c.v.Cluster.RPC, n.Addr, wire.DropCaches, &wire.Empty{}); err != nil {
		return fmt.Errorf("drop caches of node %s: %w", n.ID, err)
	}
	return nil
}

// Daemon describes a node's process and this client's connection to it.
type Daemon struct {
	Boot      uint64 `json:"boot"` // changes on every restart
	Version   string `json:"version,omitempty"`
	Transport string `json:"transport,omitempty"` // "tcp" or "tcp with TLS"; see also [Client.UsesRDMA]
	Local     bool   `json:"local,omitempty"`     // short-circuit reads are available
	Remote    bool   `json:"remote,omitempty"`    // the node is not known to run on this machine
}

// Probe sends one handshake request directly to a node, without retrying. It detects a dead node
// sooner than [Client.Status] does.
func (c *Client) Probe(ctx context.Context, node string) (Daemon, error) {
	n, err := c.findNode(node)
	if err != nil {
		return Daemon{}, err
	}
	r, err := rpc.Call(ctx, c.v.Cluster.RPC, n.Addr, wire.Hello, &wire.Empty{})
	if err != nil {
		return Daemon{}, fmt.Errorf("node %s is unreachable: %w", node, err)
	}
	d := Daemon{Boot: r.Node.Boot, Version: r.Version, Transport: "tcp", Local: c.v.Data.CanShortCircuit(n)}
	d.Remote = n.Host == 0 || n.Host.Machine() != volume.LocalHost().Machine()
	if r.TLS {
		d.Transport += " with TLS"
	}
	return d, nil
}

// Inspection is a node's own account of its configuration and clock.
type Inspection struct {
	Node string
	// Settings holds the active values by section.key. Lists and URLs are replaced by a checksum.
	Settings map[string]string
	// ClockOffset is how far the node's clock is ahead of this host's, give or take ClockError.
	ClockOffset, ClockError time.Duration
}

// Inspect queries the node at an RPC address directly, without retrying.
func (c *Client) Inspect(ctx context.Context, addr string) (Inspection, error) {
	start := time.Now()
	r, err := rpc.Call(ctx, c.v.Cluster.RPC, addr, wire.Inspect, &wire.Empty{})
	if err != nil {
		return Inspection{}, fmt.Errorf("inspect the node at %s: %w", addr, err)
	}

	// The node has read its clock at some time during the call. Assuming the middle is wrong by at most half.
	half := time.Since(start) / 2
	offset := time.Unix(0, r.Now).Sub(start.Add(half))
	return Inspection{Node: r.Node, Settings: r.Settings, ClockOffset: offset, ClockError: half}, nil
}

// PingOptions describes a series of pings.
type PingOptions struct {
	From, To string // node IDs; an empty From means this client
	Count    int    // number of pings, at most 100,000
	Depth    int    // pings in flight
	Bytes    int    // payload per ping, at most 4 MiB
}

// Ping sends a series of pings and returns the total time and each round-trip time in nanoseconds.
func (c *Client) Ping(ctx context.Context, p PingOptions) (elapsed time.Duration, times []int64, err error) {
	r := &wire.PingPeerRequest{Node: placement.NodeID(p.To), Count: p.Count, Depth: p.Depth, Bytes: p.Bytes}
	if err := r.Validate(); err != nil {
		return 0, nil, err
	}

	// We contact the node that sends the pings, or their destination if we send them ourselves.
	n, err := c.findNode(cmp.Or(p.From, p.To))
	if err != nil {
		return 0, nil, err
	}
	var reply *wire.PingPeerReply
	if p.From == "" {
		reply, err = rpc.SendPings(ctx, c.v.Cluster.RPC, n.Addr, r)
	} else {
		reply, err = rpc.Call(ctx, c.v.Cluster.RPC, n.Addr, wire.PingPeer, r)
	}
	if err != nil {
		return 0, nil, fmt.Errorf("ping node %s: %w", p.To, err)
	}
	return time.Duration(reply.Elapsed), reply.Times, nil
}
