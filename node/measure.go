package node

import (
	"context"
	"syscall"

	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// handleMeasuring answers what benchmarks ask for.
func (n *Node) handleMeasuring(s *rpc.Server) {
	rpc.HandleBulk(s, wire.Ping, func(context.Context, *wire.PingRequest, *bufpool.Buffer) (*wire.Empty, *bufpool.Buffer, error) {
		return &wire.Empty{}, nil, nil
	})
	rpc.Handle(s, wire.PingPeer, n.pingPeer)
	rpc.Handle(s, wire.DropCaches, n.dropCaches)
}

// dropCaches forgets all file data in memory, so that the next reads come from the disk.
func (n *Node) dropCaches(context.Context, *wire.Empty) (*wire.Empty, error) {
	n.resizeCaches(0)
	n.resizeCaches(int64(n.cfg.Load().Cache.ChunkCacheMB) << 20)
	if n.board != nil {
		n.board.Forget()
	}
	for _, d := range n.dirs {
		if d.disk != nil {
			d.disk.DropPages()
		}
	}
	return &wire.Empty{}, nil
}

func (n *Node) pingPeer(ctx context.Context, r *wire.PingPeerRequest) (*wire.PingPeerReply, error) {
	peer, ok := n.meta.Map().Node(r.Node)
	if !ok {
		return nil, refuse(syscall.ENOENT, "the cluster has no node %q", r.Node)
	}
	return rpc.Pings(ctx, n.rpc, peer.Addr, r)
}
