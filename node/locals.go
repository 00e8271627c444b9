package node

import (
	"context"
	"fmt"
	"os"
	"syscall"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/shortcircuit"
	"github.com/benchfs/benchfs/internal/vfs"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
)

// openBoard makes the memory by which clients on this machine know whether what they were told of chunks still holds. Without it they ask
// for each read.
func (n *Node) openBoard(_ context.Context, cfg *config.Config) error {
	if n.host.FS != vfs.OS || !cfg.Network.LocalReads {
		return nil
	}
	b, err := shortcircuit.NewBoard()
	if err != nil {
		n.log.Warn("clients on this machine cannot read the disks themselves", zap.Error(err))
		return nil
	}
	n.board = b
	n.closers = append(n.closers, b.Close)
	return nil
}

func (n *Node) moved(id chunkstore.ID) {
	if n.board != nil {
		n.board.Changed(id)
	}
}

func (n *Node) outdate(e placement.Epoch) {
	if n.board != nil {
		n.board.Follow(uint64(e))
	}
}

// serveLocals gives data files to clients on this machine until ctx ends.
func (n *Node) serveLocals(ctx context.Context) error {
	if n.board == nil {
		return nil
	}
	err := shortcircuit.Serve(ctx, n.self.Instance, n.board, n.zones, func(id placement.TargetID, file uint32) (*os.File, error) {
		d, err := n.target(id)
		if err != nil {
			return nil, err
		}
		return d.disk.OpenFile(file)
	})
	if err != nil {
		n.log.Warn("clients on this machine cannot read the disks themselves", zap.Error(err))
	}
	return nil
}

// locateChunk tells a client on this machine where a range of a chunk lies.
func (n *Node) locateChunk(ctx context.Context, r *wire.ChunkRange) (*wire.LocateChunkReply, error) {
	d, err := n.target(r.Target)
	if err != nil {
		return nil, err
	}
	if n.board == nil {
		return nil, wire.Fail(syscall.EOPNOTSUPP)
	}
	if r.Off < 0 || r.Len < 0 || r.Len > transport.MaxBody {
		return nil, wire.Fail(syscall.EINVAL)
	}
	// A newer map may come while Look waits: what it calls the chunk's chain would be told as true under that one.
	reply := &wire.LocateChunkReply{MapEpoch: uint64(n.meta.Map().Epoch)}
	err = d.Look(ctx, &r.Place, func() error {
		stamp := n.board.Stamp(r.Chunk)
		reply.Key, reply.Count = stamp.Key, stamp.Count
		l, err := d.disk.Locate(r.Chunk, r.Off, r.Len)
		if err == nil {
			reply.Location, reply.Again = *l, n.board.Asked(r.Chunk, r.Off)
		}
		return err
	})
	if err != nil {
		return nil, chunkError(fmt.Errorf("tell a client where the chunk lies: %w", err))
	}
	return reply, nil
}
