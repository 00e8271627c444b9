package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport/ucx"
)

// RDMAStatus describes how file data moves between nodes, in sentences. It is empty for a cluster that neither has
// RDMA devices nor is configured for them.
type RDMAStatus struct {
	InUse   string // names the devices
	Problem string // where data goes over TCP although RDMA is configured, and what to change
	Unused  string // names a device of a node that is configured for TCP
}

// Lines returns the sentences that are not empty.
func (s RDMAStatus) Lines() []string {
	return slices.DeleteFunc([]string{s.InUse, s.Problem, s.Unused}, func(line string) bool { return line == "" })
}

// CheckRDMA has each node that is up test RDMA with the next one. It takes up to 30 s if the fabric is silent.
// If a node does not answer, it returns an error, and the status of the others.
func (c *Client) CheckRDMA(ctx context.Context) (s RDMAStatus, _ error) {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()

	// Only the list of nodes is needed, so there is no reason to wait for a leader, as Status would.
	status, err := c.StatusNow(ctx)
	if err != nil {
		return s, fmt.Errorf("check RDMA: %w", err)
	}
	nodes := slices.DeleteFunc(status.Nodes, func(n Node) bool { return n.State != "up" })

	// A ring tests each node in both directions with one call per node. The calls run in parallel, because on a
	// silent fabric each takes its full timeout.
	next := func(i int) string { return nodes[(i+1)%len(nodes)].ID }
	replies := make([]*wire.CheckRDMAReply, len(nodes))
	errs := make([]error, len(nodes))
	var calls sync.WaitGroup
	for i, n := range nodes {
		r := &wire.CheckRDMARequest{Peer: placement.NodeID(next(i))}
		calls.Go(func() { replies[i], errs[i] = rpc.Call(ctx, c.v.Cluster.RPC, n.Addr, wire.CheckRDMA, r) })
	}
	calls.Wait()

	// The result is a few sentences for any number of nodes, so only the first problem is quoted.
	var devices, pairs []string
	for i, r := range replies {
		switch {
		case errs[i] != nil:
		case r.Device != "":
			devices = append(devices, r.Device)
		case r.Problem != "":
			pairs = append(pairs, nodes[i].ID+" and "+next(i))
			s.Problem = cmp.Or(s.Problem, r.Problem)
		// A single node moves no data over the network, so its device is not worth a hint.
		case r.Unused != "" && s.Unused == "" && len(nodes) > 1:
			s.Unused = fmt.Sprintf("the RDMA device %s of %s is unused; try --transport ucx", r.Unused, nodes[i].ID)
		}
	}
	slices.Sort(devices)
	if devices != nil {
		s.InUse = "file data moves by UCX over " + strings.Join(slices.Compact(devices), ", ")
	}
	where := ""
	if pairs != nil {
		// If all pairs have failed, naming one would wrongly point at those two hosts.
		if len(pairs) < len(nodes) {
			where = fmt.Sprintf(" between %s (%d of %d tested pairs)", pairs[0], len(pairs), len(nodes))
		}
		s.Problem = fmt.Sprintf("file data moves over TCP%s: %s", where, s.Problem)
	}
	if err := cmp.Or(errs...); err != nil {
		return s, fmt.Errorf("check RDMA: %w", err)
	}
	return s, nil
}

// UsesRDMA tests whether this client's data moves to and from a node by RDMA.
func (c *Client) UsesRDMA(ctx context.Context, node string) bool {
	n, err := c.findNode(node)
	if err == nil {
		_, err = ucx.Check(ctx, c.v.Transport, n.Addr)
	}
	return err == nil
}
