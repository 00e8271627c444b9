package server

import (
	"context"
	"errors"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

// flushInterval is how often a target confirms that reported writes are on disk. It bounds the size
// of the metadata's table of unsynced ranges, not the loss: the store also flushes by itself.
const flushInterval = 2 * time.Second

// flushLoop advances the flushed version that the target reports in heartbeats.
func (s *Server) flushLoop(ctx context.Context, t *target) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(flushInterval):
		}
		version, err := metadata.ReadLocal(ctx, s.cfg.Meta, (*state.State).FlushVersion)
		if err != nil || version <= t.flushed.Load() {
			continue
		}
		if err := t.changeError(t.Store().Sync(ctx)); err != nil {
			t.log.Debug("flush failed; will retry", zap.Error(err))
			continue
		}
		t.flushed.Store(version)
	}
}

// maxHoles bounds a response. The last hole then stands for the rest of the range.
const maxHoles = 1 << 15

// findHoles returns the parts of r.Verify that this target heads and has no data for.
func findHoles(ctx context.Context, store chunkstore.Store, r *wire.FenceFileRequest) ([]command.Holes, error) {
	holes := command.Holes{Groups: r.Groups.Intersect(r.Verify.Groups)}
	pos, end, chunk := r.Verify.Off, r.Verify.End, int64(r.Layout.ChunkBytes)
	if holes.Groups.IsEmpty() || pos < 0 || pos >= end {
		return nil, nil
	}
	isSelected := func(index int64) bool { return holes.Groups.Has(placement.Group(r.Ino, uint64(index))) }
	addHole := func(next int64) {
		for i := pos / chunk; pos < next && i <= (next-1)/chunk; i++ { // ends within placement.Groups steps
			if isSelected(i) {
				holes.Ranges = append(holes.Ranges, command.Range{Off: pos, End: next})
				return
			}
		}
	}
	err := walkFile(ctx, store, r.Ino, uint64(pos/chunk), func(i chunkstore.Info) error {
		start := int64(i.ID.Index) * chunk
		if start >= end || len(holes.Ranges) >= maxHoles {
			return errEndOfFile
		}
		if !isSelected(int64(i.ID.Index)) {
			return nil
		}
		extents, err := store.Extents(ctx, i.ID, 0, chunk)
		for _, e := range extents {
			addHole(min(start+e.Off, end))
			pos = max(pos, start+e.Off+e.Len)
		}
		if errors.Is(err, chunkstore.ErrNotFound) {
			return nil
		}
		return err
	})
	if addHole(end); err != nil || len(holes.Ranges) == 0 {
		return nil, err
	}
	return []command.Holes{holes}, nil
}
