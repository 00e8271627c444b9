package admin

import (
	"context"
	"errors"
	"time"

	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/report"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Together, these stay within the two seconds that [Client.StatusNow] promises.
const (
	electionTimeout = 1200 * time.Millisecond // longer than a typical leader election
	probeTimeout    = 700 * time.Millisecond
)

// Status describes a cluster. Its JSON encoding is the output of "benchfs cluster status --json".
type Status = report.Status

// The parts of a [Status].
type (
	Health       = report.Health
	Outage       = report.Outage
	Replication  = report.Replication
	GroupHealth  = report.GroupHealth
	Resync       = report.Resync
	Node         = report.Node
	MetricsStore = report.MetricsStore
	Target       = report.Target
)

// Status returns the metadata leader's view of the cluster, waiting for an election if necessary.
func (c *Client) Status(ctx context.Context) (*Status, error) {
	r, err := route.CallLeader(ctx, c.v.Cluster, wire.ClusterStatus, &wire.Empty{})
	if err != nil {
		return nil, err
	}
	return r.Report(), nil
}

// StatusNow is like [Client.Status] but returns within two seconds. If there is no leader, it
// probes the nodes directly and returns a Status with an empty Leader.
func (c *Client) StatusNow(ctx context.Context) (*Status, error) {
	leaderCtx, cancel := context.WithTimeout(ctx, electionTimeout)
	defer cancel()
	s, err := c.Status(leaderCtx)
	if err == nil || ctx.Err() != nil || !errors.Is(err, context.DeadlineExceeded) {
		return s, err
	}
	return c.probeNodes(ctx), nil
}

// probeNodes queries every node in the cluster map, or the seed nodes if there is no map yet.
func (c *Client) probeNodes(ctx context.Context) *Status {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	m := c.v.Cluster.View()
	nodes := m.Nodes
	if len(nodes) == 0 {
		for _, addr := range c.v.Cluster.Seeds {
			nodes = append(nodes, placement.Node{Addr: addr})
		}
	}
	r := &wire.ClusterStatusReply{Epoch: m.Epoch, Chains: m.Health(), FeatureVersion: m.FeatureVersion}
	r.Nodes, r.ClusterID = rpc.ProbeNodes(ctx, c.v.Cluster.RPC, nodes)
	return r.Report()
}
