package replication

import (
	"context"
	"errors"
	"fmt"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

const copyBytes = 4 << 20 // moved at a time when a member gets a whole chunk

// repair gives member id the whole chunk as it is here, at version r.Version. The caller holds the chunk's lock.
//
// All that was acknowledged is in the copy of a member that serves, and is nowhere else when this target dies meanwhile. So the copy is
// changed in place, and gets the new version and the memory of changes with its last piece. That replaces its own, or it would acknowledge a
// change that was taken back with this. A member that is catching up may lose its
// copy if that is damaged.
func (t *Target) repair(ctx context.Context, id placement.TargetID, r *wire.ReplicateRequest, serves bool) error {
	t.cfg.Log.Debug("whole chunk sent to a member", zap.Uint32("target", uint32(id)), zap.Stringer("chunk", r.Chunk))
	one := wire.ReplicateRequest{Place: r.Place, Stamp: chunkstore.At(partial), Alone: true, Prev: anyVersion}
	one.Target = id
	if r.Change == wire.ChangeRemove {
		return t.order(ctx, one, wire.ChangeRemove, 0, 0, nil)
	}
	info, err := t.cfg.Store.Stat(ctx, r.Chunk)
	if err != nil {
		return err
	}
	extents, err := t.cfg.Store.Extents(ctx, r.Chunk, 0, info.Length)
	if err != nil {
		return err
	}
	one.Past = info.Past.Whole()
	err = t.clear(ctx, one, extents, info.Length)
	if errors.Is(err, errDamagedThere) && !serves {
		if err = t.order(ctx, one, wire.ChangeRemove, 0, 0, nil); err == nil {
			err = t.clear(ctx, one, extents, info.Length)
		}
	}
	if err != nil {
		return err
	}
	whole := chunkstore.Stamp{Version: r.Version, Past: one.Past}
	for i, e := range extents {
		last := one.Stamp
		if i == len(extents)-1 {
			last = whole
		}
		if err := t.copyExtent(ctx, one, e, last); err != nil {
			return err
		}
	}
	if len(extents) == 0 {
		one.Stamp = whole
		return t.order(ctx, one, wire.ChangeWrite, 0, 0, nil)
	}
	return nil
}

// clear makes the member's chunk as long as this one, with the same holes.
func (t *Target) clear(ctx context.Context, r wire.ReplicateRequest, extents []chunkstore.Extent, length int64) error {
	// To write nothing makes a chunk where there is none.
	err := t.order(ctx, r, wire.ChangeWrite, 0, 0, nil)
	if err == nil {
		err = t.order(ctx, r, wire.ChangeTruncate, 0, length, nil)
	}
	at := int64(0)
	for _, e := range append(extents[:len(extents):len(extents)], chunkstore.Extent{Off: length}) {
		if err == nil && at < e.Off {
			err = t.order(ctx, r, wire.ChangePunch, at, e.Off-at, nil)
		}
		at = e.Off + e.Len
	}
	return err
}

// copyExtent sends an extent to a member; its last piece carries the given stamp.
func (t *Target) copyExtent(ctx context.Context, r wire.ReplicateRequest, e chunkstore.Extent, last chunkstore.Stamp) error {
	buf := bufpool.Get(int(min(e.Len, copyBytes)))
	defer buf.Release()
	for off, end := e.Off, e.Off+e.Len; off < end; {
		p := buf.B[:min(end-off, copyBytes)]
		if n, err := t.cfg.Disk.ReadAt(ctx, r.Chunk, p, off); n < len(p) {
			return fmt.Errorf("read %d of %d bytes: %w", n, len(p), err)
		}
		if off+int64(len(p)) == end {
			r.Stamp = last
		}
		if err := t.order(ctx, r, wire.ChangeWrite, off, 0, p); err != nil {
			return err
		}
		off += int64(len(p))
	}
	return nil
}

var errDamagedThere = wire.Busy("the member's copy is damaged")

// order has one member carry out a change whatever it has. r says of which chunk and with which stamp.
func (t *Target) order(ctx context.Context, r wire.ReplicateRequest, kind wire.Change, off, n int64, body []byte) error {
	r.Change, r.Off, r.Len = kind, off, n
	reply, err := t.send(ctx, &r, body)
	if err == nil && len(reply.Behind) > 0 {
		return errDamagedThere
	}
	return err
}
