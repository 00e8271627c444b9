package chunkserver

import (
	"context"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// findLoss returns the file range of n bytes at off of a chunk if any of them is lost, with the file offset of the
// first lost byte. Otherwise it returns nil.
//
// It consults the leader only if the node's view of the metadata suspects a loss. A lagging view cannot hide one,
// because the failure has also changed the chain: a request with an older epoch is redirected, and one with the new
// epoch waits here for that map.
func (s *Server) findLoss(
	ctx context.Context, t *target, at *wire.ChunkAddr, off, n int64,
) (lost *placement.Span, first int64, err error) {
	if _, err := t.AwaitMap(ctx, at.Epoch); err != nil {
		return nil, 0, err
	}
	chunk := int64(at.Layout.ChunkBytes)
	start := int64(at.Chunk.Index)*chunk + off
	end := start + min(n, chunk-off, posix.FileSizeMax-start)
	span := placement.Span{Ino: at.Chunk.Ino, Layout: at.Layout, Off: start, End: end}
	suspect, err := s.cfg.Meta.MayBeLost(ctx, span)
	if err != nil || !suspect {
		return nil, 0, err
	}
	_, leader := s.cfg.Meta.Leader()
	reply, err := rpc.Call(ctx, s.cfg.RPC, leader, wire.FindLoss,
		&wire.FindLossRequest{Ino: span.Ino, Off: start, End: end})
	if err != nil {
		return nil, 0, wire.Busy("confirm data loss with the metadata leader: %v", err)
	}
	if !reply.Found {
		return nil, 0, nil
	}
	return new(span), reply.Off, nil
}

// checkReadable returns EIO if any of n bytes at off of a chunk is lost, and a transient error if they cannot be
// read yet. It must precede the read. In the other order, an overwrite could clear the loss in between, and the
// stale data already read would be returned.
func (s *Server) checkReadable(ctx context.Context, t *target, at *wire.ChunkAddr, off, n int64) error {
	if t.lockedWrites.isStalled(at.Chunk) {
		return wire.Busy("chunk %s has a stalled write of a lock holder", at.Chunk)
	}
	lost, first, err := s.findLoss(ctx, t, at, off, n)
	if lost == nil {
		return err
	}
	return wire.IOError("byte %d of inode %d is lost or stale; see 'benchfs fsck'", first, lost.Ino)
}

// clearLoss makes n bytes at off of a chunk readable again after they were overwritten. It flushes
// the chain first, so that a power failure cannot expose the previous contents.
func (s *Server) clearLoss(ctx context.Context, t *target, at *wire.ChunkAddr, off, n int64) error {
	lost, _, err := s.findLoss(ctx, t, at, off, n)
	if lost == nil {
		return err
	}
	m := s.cfg.Meta.Map()
	chain, _ := m.Locate(at.Layout, at.Chunk.Ino, at.Chunk.Index)
	var g errgroup.Group
	for _, id := range chain.Writers() {
		g.Go(func() error {
			_, err := rpc.Call(ctx, s.cfg.RPC, m.Addr(id), wire.SyncChunks, &wire.SyncChunksRequest{Target: id})
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return wire.Busy("flush overwrite of lost data: %v", err)
	}
	_, leader := s.cfg.Meta.Leader()
	cmd := &command.ClearLoss{Ino: lost.Ino, Off: lost.Off, End: lost.End, Epoch: at.Epoch}
	if _, err := rpc.Call(ctx, s.cfg.RPC, leader, wire.ClearLoss, cmd); err != nil {
		return wire.Busy("record overwrite of lost data: %v", err)
	}
	return nil
}

func (s *Server) pushChunk(ctx context.Context, r *wire.PushChunkRequest) (*wire.Empty, error) {
	t, err := s.enterTarget(ctx, r.Target)
	if err != nil {
		return nil, err
	}
	return &wire.Empty{}, chunkError(t.Push(ctx, r))
}
