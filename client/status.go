package client

import (
	"context"
	"errors"
	"time"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	electionTime = 1200 * time.Millisecond // more than one takes, most often
	greetingTime = 700 * time.Millisecond
)

// StatusNow is [Volume.Status] for a person who looks what is wrong. When nobody leads the metadata, it returns within two seconds which
// nodes answer and what they say, without a Leader.
func (v *Volume) StatusNow(ctx context.Context) (*wire.ClusterStatusReply, error) {
	limit, cancel := context.WithTimeout(ctx, electionTime)
	defer cancel()
	r, err := askLeader(limit, v, wire.ClusterStatus, &wire.Empty{})
	if err == nil || ctx.Err() != nil || !errors.Is(err, context.DeadlineExceeded) {
		return r, err
	}
	return v.greet(ctx), nil
}

// greet asks every node that is known how it is, or without a cluster map those that the user named.
func (v *Volume) greet(ctx context.Context) *wire.ClusterStatusReply {
	ctx, cancel := context.WithTimeout(ctx, greetingTime)
	defer cancel()
	m := v.cluster.view.Load()
	nodes := m.Nodes
	if len(nodes) == 0 {
		for _, addr := range v.cluster.servers {
			nodes = append(nodes, placement.Node{Addr: addr})
		}
	}
	r := &wire.ClusterStatusReply{Epoch: m.Epoch, Chains: m.Health()}
	r.Nodes, r.ClusterID = rpc.Greet(ctx, v.rpc, nodes)
	return r
}
