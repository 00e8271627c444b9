package chunkserver

import (
	"context"
	"errors"
	"io/fs"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/rpc/wire"
)

// flushInterval is how often a target confirms that reported writes are on disk. It bounds the size
// of the metadata's table of unsynced ranges, not the loss: the store also flushes by itself.
const flushInterval = 2 * time.Second

// flushLoop advances the flushed version that the target reports in heartbeats.
func (s *Server) flushLoop(ctx context.Context, t *target) error {
	for backoff.Sleep(ctx, periodic.Until(flushInterval)) {
		// The version is read before the flush, so every write that it covers had been applied when the flush
		// began.
		version := s.cfg.Member.FlushVersion()
		if version <= t.flushed.Load() {
			continue
		}
		if err := t.changeError(t.Store().Sync(ctx)); err != nil {
			t.log.Debug("flush failed; will retry", zap.Error(err))
			continue
		}
		t.flushed.Store(version)
	}
	return nil
}

// isSectorHole reports whether n bytes at off of a chunk are whole, unallocated sectors. If a write
// to them is lost, findHoles can tell.
func isSectorHole(ctx context.Context, store chunkstore.Store, id chunkmeta.ID, off, n int64) bool {
	if (off|n)%chunkmeta.SectorBytes != 0 {
		return false
	}
	extents, err := store.Extents(ctx, id, off, n)
	return err == nil && len(extents) == 0 || errors.Is(err, chunkstore.ErrNotFound)
}

// findUndone looks overwrites up in their chunks' request histories. A store loses only a suffix of
// its mutations, so a request that later ones have pushed out of the history has survived too.
func (s *Server) findUndone(ctx context.Context, r *wire.FindUndoneRequest) (*wire.FindUndoneReply, error) {
	t, err := s.enterTarget(ctx, r.Target)
	if err != nil {
		return nil, err
	}
	if !r.Layout.Valid() {
		return nil, wire.Fail(syscall.EINVAL)
	}
	reply := &wire.FindUndoneReply{}
	for _, o := range r.Overwrites {
		info, err := t.Store().Stat(ctx, chunkmeta.ID{Ino: r.Ino, Index: uint64(o.Off / int64(r.Layout.ChunkBytes))})
		if err != nil && !errors.Is(err, chunkstore.ErrNotFound) {
			return nil, chunkError(err)
		}
		if info.History.Lookup(chunkmeta.RequestID{Client: o.Client, Number: o.Number}) == chunkmeta.NotApplied {
			reply.Ranges = append(reply.Ranges, o.Range)
		}
	}
	return reply, nil
}

// maxHoles bounds a response. The last hole then stands for the rest of the range.
const maxHoles = 1 << 15

// findHoles returns the parts of r.Verify that this target heads and has no data for.
func findHoles(ctx context.Context, store chunkstore.Store, r *wire.FenceFileRequest) ([]command.Holes, error) {
	holes := command.Holes{Groups: r.Groups.Intersect(r.Verify.Groups)}
	pos := r.Verify.Off
	end := r.Verify.End
	chunk := int64(r.Layout.ChunkBytes)
	if holes.Groups.IsEmpty() || pos < 0 || pos >= end {
		return nil, nil
	}

	// A gap between our data is a hole only if it touches a chunk of our groups; the rest is on other targets. It
	// is reported whole, with the groups, so that a large sparse file takes few ranges.
	isSelected := func(index int64) bool { return holes.Groups.Has(r.Layout.Slot(r.Ino, uint64(index))) }
	addHole := func(next int64) {
		// The loop is short even for a huge gap, since a file's chunks cycle through the groups.
		for i := pos / chunk; pos < next && i <= (next-1)/chunk; i++ {
			if isSelected(i) {
				holes.Ranges = append(holes.Ranges, command.Range{Off: pos, End: next})
				return
			}
		}
	}
	err := chunkstore.WalkFile(ctx, store, r.Ino, uint64(pos/chunk), func(i chunkmeta.Info) error {
		start := int64(i.ID.Index) * chunk
		if start >= end || len(holes.Ranges) >= maxHoles {
			return fs.SkipAll
		}
		if !isSelected(int64(i.ID.Index)) {
			return nil
		}
		extents, err := store.Extents(ctx, i.ID, 0, chunk)
		for _, e := range extents {
			addHole(min(start+e.Off, end))
			pos = max(pos, start+e.Off+e.Len)
		}

		// A chunk that was removed after it was listed has no data, and becomes part of the next hole.
		if errors.Is(err, chunkstore.ErrNotFound) {
			return nil
		}
		return err
	})
	addHole(end)
	if err != nil || len(holes.Ranges) == 0 {
		return nil, err
	}
	return []command.Holes{holes}, nil
}
