package server

import (
	"context"
	"errors"
	"syscall"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// fileExtent summarizes a file's chunks on one target, for size reconciliation.
func (s *Server) fileExtent(ctx context.Context, r *wire.FileExtentRequest) (*wire.FileExtentReply, error) {
	t, err := s.findTarget(r.Target)
	if err != nil {
		return nil, err
	}
	reply := &wire.FileExtentReply{}
	err = walkFile(ctx, t.Store(), r.Ino, 0, func(i chunkstore.Info) error {
		if i.Length == 0 {
			return nil // truncated to zero; kept only to deduplicate earlier requests
		}
		if r.Ignore.Has(placement.Group(r.Ino, i.ID.Index)) {
			return nil
		}
		reply.Last = i
		reply.Bytes += i.Bytes
		reply.Mtime = max(reply.Mtime, i.Mtime)
		reply.Chunks++
		return nil
	})
	return reply, chunkError(err)
}

var errEndOfFile = errors.New("another file's chunk")

// walkFile calls fn for the chunks of ino in order, starting at index from.
func walkFile(ctx context.Context, s chunkstore.Store, ino posix.Ino, from uint64, fn func(chunkstore.Info) error) error {
	after := chunkstore.ID{Ino: ino, Index: from - 1}
	if from == 0 {
		after = chunkstore.ID{Ino: ino - 1, Index: ^uint64(0)}
	}
	err := s.Walk(ctx, after, func(i chunkstore.Info) error {
		if i.ID.Ino != ino {
			return errEndOfFile
		}
		return fn(i)
	})
	if errors.Is(err, errEndOfFile) {
		return nil
	}
	return err
}

// truncateFile truncates those chunks of a file for which the target is the chain head. All targets
// decide by the leader's epoch, so each chunk is truncated by exactly one of them.
func (s *Server) truncateFile(ctx context.Context, r *wire.TruncateFileRequest) (*wire.Empty, error) {
	t, err := s.findTarget(r.Target)
	if err != nil {
		return nil, err
	}
	if r.Layout.ChunkBytes == 0 || r.Size < 0 {
		return nil, wire.Fail(syscall.EINVAL)
	}
	m, err := t.AwaitMap(ctx, r.Epoch)
	if err != nil {
		return nil, err
	}
	size := int64(r.Layout.ChunkBytes)
	var beyond []chunkstore.Info
	err = walkFile(ctx, t.Store(), r.Ino, uint64(r.Size/size), func(i chunkstore.Info) error {
		if i.Length > 0 && int64(i.ID.Index)*size+i.Length > r.Size {
			beyond = append(beyond, i)
		}
		return nil
	})
	if err != nil {
		return nil, chunkError(err)
	}
	for _, i := range beyond {
		at := wire.ChunkAddr{Target: t.ID(), Epoch: r.Epoch, Chunk: i.ID, Layout: r.Layout}
		chain, ok := m.Locate(r.Layout, r.Ino, i.ID.Index)
		if chain.Epoch > r.Epoch {
			return nil, wire.Busy("the chain of chunk %v has changed", i.ID)
		}
		if !ok || len(chain.Serving) == 0 || chain.Serving[0] != t.ID() {
			continue
		}
		keep := r.Size - int64(i.ID.Index)*size
		if err := t.Mutate(ctx, &at, chunkstore.RequestID{}, wire.ChangeTruncate, 0, max(keep, 0), nil); err != nil {
			return nil, chunkError(err)
		}
	}
	return &wire.Empty{}, nil
}

func (s *Server) removeFiles(ctx context.Context, r *wire.RemoveFilesRequest) (*wire.Empty, error) {
	t, err := s.findTarget(r.Target)
	if err != nil {
		return nil, err
	}
	for _, ino := range r.Inos {
		var ids []chunkstore.ID
		err := walkFile(ctx, t.Store(), ino, 0, func(i chunkstore.Info) error {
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
