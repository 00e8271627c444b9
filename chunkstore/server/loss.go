package server

import (
	"context"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// findSuspectRange returns the file range of n bytes at off of a chunk if the local metadata replica
// records a loss in it, and otherwise nil. The replica cannot miss a loss: recording one changes the
// chain, so a request is either redirected or waits here for that change.
func (s *Server) findSuspectRange(ctx context.Context, t *target, at *wire.ChunkAddr, off, n int64) (*wire.FindLossRequest, error) {
	if _, err := t.AwaitMap(ctx, at.Epoch); err != nil {
		return nil, err
	}
	chunk := int64(at.Layout.ChunkBytes)
	start := int64(at.Chunk.Index)*chunk + off
	end := start + min(n, chunk-off, posix.FileSizeMax-start)
	lost, err := metadata.ReadLocal(ctx, s.cfg.Meta, func(st *state.State) bool {
		_, found := st.FindLoss(at.Chunk.Ino, start, end)
		return found
	})
	if err != nil {
		return nil, wire.Busy("read metadata replica: %v", err)
	}
	if !lost {
		return nil, nil
	}
	return &wire.FindLossRequest{Ino: at.Chunk.Ino, Off: start, End: end}, nil
}

// checkLoss returns EIO if any of n bytes at off of a chunk is lost. It must precede the read, which
// could otherwise return what an overwrite has just replaced.
func (s *Server) checkLoss(ctx context.Context, t *target, at *wire.ChunkAddr, off, n int64) error {
	suspect, err := s.findSuspectRange(ctx, t, at, off, n)
	if suspect == nil {
		return err
	}
	_, leader := s.cfg.Meta.Leader() // the local replica may not have seen an overwrite yet
	reply, err := rpc.Call(ctx, s.cfg.RPC, leader, wire.FindLoss, suspect)
	if err != nil {
		return wire.Busy("confirm data loss with the metadata leader: %v", err)
	}
	if reply.Found {
		return wire.IOError("byte %d of inode %d is lost or stale; see 'benchfs fsck'", reply.Off, suspect.Ino)
	}
	return nil
}

// clearLoss makes n bytes at off of a chunk readable again after they were overwritten. It flushes
// the chain first, so that a power failure cannot expose the previous contents.
func (s *Server) clearLoss(ctx context.Context, t *target, at *wire.ChunkAddr, off, n int64) error {
	suspect, err := s.findSuspectRange(ctx, t, at, off, n)
	if suspect == nil {
		return err
	}
	m := s.cfg.Meta.Map()
	chain, _ := m.Locate(at.Layout, at.Chunk.Ino, at.Chunk.Index)
	var g errgroup.Group
	for _, id := range slices.Concat(chain.Serving, chain.Syncing) {
		g.Go(func() error {
			_, err := rpc.Call(ctx, s.cfg.RPC, m.Addr(id), wire.SyncChunks, &wire.SyncChunksRequest{Target: id})
			return err
		})
	}
	if err = g.Wait(); err == nil {
		_, leader := s.cfg.Meta.Leader()
		cmd := &command.ClearLoss{Ino: suspect.Ino, Off: suspect.Off, End: suspect.End, Epoch: at.Epoch}
		_, err = rpc.Call(ctx, s.cfg.RPC, leader, wire.ClearLoss, cmd)
	}
	if err != nil {
		return wire.Busy("record overwrite of lost data: %v", err)
	}
	return nil
}

func (s *Server) pushChunk(ctx context.Context, r *wire.PushChunkRequest) (*wire.Empty, error) {
	t, err := s.findTarget(r.Target)
	if err != nil {
		return nil, err
	}
	return &wire.Empty{}, chunkError(t.Push(ctx, r))
}
