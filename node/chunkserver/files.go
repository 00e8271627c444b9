package chunkserver

import (
	"context"
	"errors"
	"syscall"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// fileExtent summarizes a file's chunks on one target.
func (s *Server) fileExtent(ctx context.Context, r *wire.FileChunks) (*wire.FileExtentReply, error) {
	t, err := s.enterTarget(ctx, r.Target)
	if err != nil {
		return nil, err
	}
	reply := &wire.FileExtentReply{}
	err = chunkstore.WalkFile(ctx, t.Store(), r.Ino, 0, func(i chunkmeta.Info) error {
		if end := findChunkEnd(r, &i); end > 0 {
			reply.Add(wire.FileExtentReply{End: end, Bytes: i.Bytes, Mtime: i.Mtime})
		}
		return nil
	})
	return reply, chunkError(err)
}

// findChunkEnd returns the file offset at which a chunk ends, or 0 if r does not select it or it is
// empty. Truncation keeps empty chunks to deduplicate earlier requests.
func findChunkEnd(r *wire.FileChunks, i *chunkmeta.Info) int64 {
	if i.Length == 0 || !r.Groups.Has(r.Layout.Slot(r.Ino, i.ID.Index)) {
		return 0
	}
	return int64(i.ID.Index)*int64(r.Layout.ChunkBytes) + i.Length
}

// fenceFile shuts out a file's obsolete writers, then truncates or summarizes its chunks. A delayed
// or duplicated request is itself fenced by the first write that follows it. A deferred fence has its writer's token
// instead, and discards only data from before that writer's generation.
func (s *Server) fenceFile(ctx context.Context, r *wire.FenceFileRequest) (*wire.FileExtentReply, error) {
	t, err := s.enterTarget(ctx, r.Target)
	if err != nil {
		return nil, err
	}
	if !r.Layout.Valid() || r.Size < 0 {
		return nil, wire.Fail(syscall.EINVAL)
	}
	if err := s.enterFence(ctx, t, r.Epoch, r.Ino, r.Token); err != nil {
		return nil, err
	}
	defer t.fences.exit(r.Ino)

	// The fence of a file of one chunk was deferred, and its writer may not have reached that chunk.
	if r.EmptiedIn != 0 && r.Groups.Has(r.Layout.Slot(r.Ino, 0)) {
		first := wire.ChunkAddr{Target: t.ID(), Epoch: r.Epoch, Chunk: chunkmeta.ID{Ino: r.Ino}, Layout: r.Layout}
		if err := t.emptyIfOld(ctx, &first, r.EmptiedIn, r.Token); err != nil {
			return nil, t.changeError(err)
		}
	}

	// Older writes have now ended, and no more of them can start, so none can add data behind the walk below.
	chunk := int64(r.Layout.ChunkBytes)
	var beyond []chunkmeta.ID
	err = chunkstore.WalkFile(ctx, t.Store(), r.Ino, uint64(r.Size/chunk), func(i chunkmeta.Info) error {
		if findChunkEnd(&r.FileChunks, &i) > r.Size && r.Truncate {
			beyond = append(beyond, i.ID)
		}
		return nil
	})
	if err != nil {
		return nil, chunkError(err)
	}

	// A write that failed halfway may exist only on another member. After a failover it would appear beyond the
	// size that the leader derives from this response.
	if err := t.ReconcileFile(ctx, &r.FileChunks); err != nil {
		return nil, chunkError(err)
	}

	// Chunks are emptied, not removed: their histories must still recognize the retry of an earlier write.
	for _, id := range beyond {
		at := wire.ChunkAddr{Target: t.ID(), Epoch: r.Epoch, Chunk: id, Layout: r.Layout}
		keep := max(r.Size-int64(id.Index)*chunk, 0)
		t.shadows.preserve(id, r.Token)

		// This needs no request ID. Repeating it is harmless until the next write, whose token then shuts it out.
		if err := t.Mutate(ctx, &at, chunkmeta.RequestID{}, wire.ChangeTruncate, 0, keep, nil); err != nil {
			return nil, t.changeError(err)
		}
	}

	// After a truncation, the leader knows the file's size. Otherwise it has to recover the size from what the
	// chunks hold.
	reply := &wire.FileExtentReply{}
	if !r.Truncate {
		reply, err = s.fileExtent(ctx, &r.FileChunks)
		if err != nil {
			return nil, err
		}
		reply.Written, err = findWritten(ctx, t, &r.FileChunks, r.Size)
		if err != nil {
			return nil, err
		}
	}
	reply.Holes, err = findHoles(ctx, t.Store(), r)

	// With Sync, the leader is about to record this state as durable, so power loss must not undo it.
	if err != nil || !r.Sync {
		return reply, chunkError(err)
	}
	return reply, t.changeError(t.Store().Sync(ctx))
}

// emptyIfOld empties a chunk if its data is from before generation, in which its file was emptied. It must be called
// inside the file's fence, by a request with the given token.
func (t *target) emptyIfOld(ctx context.Context, at *wire.ChunkAddr, generation, token uint64) error {
	if isOld, err := t.hasOldData(ctx, at.Chunk, generation); !isOld {
		return err
	}

	// Several requests of the generation may have seen the old data. The first to empty the chunk then writes to it, so
	// the others must look again, and must not let it pass between that look and their truncation.
	unlock, err := t.emptying.Lock(ctx, at.Chunk, true)
	if err != nil {
		return err
	}
	defer unlock()
	if isOld, err := t.hasOldData(ctx, at.Chunk, generation); !isOld {
		return err
	}
	t.shadows.preserve(at.Chunk, token)
	return t.Mutate(ctx, at, chunkmeta.RequestID{}, wire.ChangeTruncate, 0, 0, nil)
}

func (t *target) hasOldData(ctx context.Context, id chunkmeta.ID, generation uint64) (bool, error) {
	info, err := t.Store().Stat(ctx, id)
	if errors.Is(err, chunkstore.ErrNotFound) {
		return false, nil
	}
	return err == nil && info.Length > 0 && info.Generation() < generation, err
}

// maxOutOfOrder limits the ranges in a response. The leader asks again if it needs more.
const maxOutOfOrder = 4096

// findWritten describes the writes to a file that is known to have at least size bytes.
func findWritten(ctx context.Context, t *target, r *wire.FileChunks, size int64) (chunkmeta.Written, error) {
	chunk := int64(r.Layout.ChunkBytes)
	var found chunkmeta.Written
	err := chunkstore.WalkFile(ctx, t.Store(), r.Ino, uint64(size/chunk), func(i chunkmeta.Info) error {
		if findChunkEnd(r, &i) == 0 || i.History == nil {
			return nil
		}
		start := int64(i.ID.Index) * chunk
		w := i.History.Written
		if w.End > 0 {
			// An in-order write extends the file regardless of earlier gaps, so what the earlier chunks have
			// contributed no longer matters.
			found = chunkmeta.Written{End: start + w.End}
		}
		for _, e := range w.OutOfOrder {
			found.OutOfOrder = append(found.OutOfOrder, chunkmeta.Extent{Off: start + e.Off, Len: e.Len})
		}
		return nil
	})
	found = chunkmeta.Written{End: size}.Merge(found)
	found.OutOfOrder = found.OutOfOrder[:min(len(found.OutOfOrder), maxOutOfOrder)]
	return found, chunkError(err)
}

// enterFence is fenceTable.enter once this node has the sender's cluster map, and with it every
// generation that began before the target became the head.
func (s *Server) enterFence(ctx context.Context, t *target, e placement.Epoch, ino posix.Ino, token uint64) error {
	if err := s.awaitDataState(ctx, t, e, ino); err != nil {
		return err
	}
	return t.fences.enter(ctx, ino, token)
}

// awaitDataState returns once this node knows the state of ino as of the cluster map of epoch e, or later.
func (s *Server) awaitDataState(ctx context.Context, t *target, e placement.Epoch, ino posix.Ino) error {
	if _, err := t.AwaitMap(ctx, e); err != nil {
		return err
	}

	// A node without a metadata replica must fetch the file's token first, because the fence table reads only what
	// is cached.
	if s.cfg.Meta.IsFollowing() {
		if _, err := s.cfg.Meta.DataState(ctx, ino); err != nil {
			return err
		}
	}
	return nil
}

// mutateFenced runs a client's mutation unless its token is obsolete. An obsolete retry still
// succeeds if an earlier attempt was applied, so that the client does not repeat it.
func (s *Server) mutateFenced(
	ctx context.Context, t *target, at *wire.ChunkAddr, id chunkmeta.RequestID, token uint64, underLock bool,
	mutate func() error,
) (*wire.MutationReply, error) {
	switch err := s.enterFence(ctx, t, at.Epoch, at.Chunk.Ino, token); err {
	case nil:
		defer t.fences.exit(at.Chunk.Ino)

		// A file lock passes to its next holder without waiting for offline targets, which may thus have missed the
		// new token. So a lock holder's write needs the node's lease, even with one replica.
		if underLock {
			endWrite := t.lockedWrites.begin(at.Chunk)
			defer endWrite()
			if !s.hasLease(t) || failAdmitted.Pass() != nil {
				return nil, wire.Busy("node lease expired: no contact with the metadata leader")
			}
		}

		// The truncation that has begun this generation may not have been carried out yet.
		if command.IsEmptying(token) && at.Chunk.Index == 0 {
			if err := t.emptyIfOld(ctx, at, token, token); err != nil {
				return t.mutationReply(err)
			}
		}

		t.shadows.preserve(at.Chunk, token)
		return t.mutationReply(mutate())
	case wire.ErrFenced:
		if applied, err := t.WasApplied(ctx, at, id); applied || err != nil {
			return t.mutationReply(err)
		}
		return nil, err
	default:
		return nil, err
	}
}

func (s *Server) removeFiles(ctx context.Context, r *wire.RemoveFilesRequest) (*wire.Empty, error) {
	t, err := s.enterTarget(ctx, r.Target)
	if err != nil {
		return nil, err
	}
	for _, ino := range r.Inos {
		// Without the fence, a write that is still in flight could create a chunk after the removal, and leak it.
		if r.Fence {
			if err := t.fences.enter(ctx, ino, deletedToken); err != nil {
				return nil, err
			}

			// Entering has drained the older writes and raised the floor, which outlasts the exit.
			t.fences.exit(ino)
		}

		// Unlike a truncation, the removal is not forwarded along a chain. The sender addresses each target itself.
		var ids []chunkmeta.ID
		err := chunkstore.WalkFile(ctx, t.Store(), ino, 0, func(i chunkmeta.Info) error {
			ids = append(ids, i.ID)
			return nil
		})
		for _, id := range ids {
			err = errors.Join(err, t.Store().Remove(ctx, id))
		}
		if err != nil {
			return nil, chunkError(err)
		}
	}
	return &wire.Empty{}, nil
}
