package replication

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"syscall"

	"go.uber.org/zap"
	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// copyBytes is the size of a request when copying a full chunk. A chunk of the default size takes one.
const copyBytes = 4 << 20

// errMemberFull means that a member has the chunk's length and holes, but no room for its data. The
// member keeps its acknowledged data, and the chunk stays dirty.
var errMemberFull = errors.New("replica is out of date")

// repairReplica copies the entire local chunk to member id, at version r.Version. The caller must
// hold the chunk's lock.
//
// If this target crashes during the copy, a serving member may hold the only replica of
// acknowledged data. Its replica is therefore updated in place, and receives the new version and
// request history with the last write. That history replaces the member's own; otherwise the member
// would acknowledge a retry of a mutation that the copy rolled back. Only the corrupt replica of a
// member that is not serving may be deleted first.
func (t *Target) repairReplica(
	ctx context.Context, id placement.TargetID, r *wire.ReplicateRequest, serving bool,
) error {
	t.cfg.Log.Debug("copying full chunk to stale replica",
		zap.Uint32("target", uint32(id)), zap.Stringer("chunk", r.Chunk))

	// All steps but the last carry versionPartial, so an interrupted copy never passes for a current replica.
	step := wire.ReplicateRequest{ChunkAddr: r.ChunkAddr, NoForward: true, Push: r.Push, Prev: anyVersion}
	step.Target = id
	step.Version = versionPartial

	// A serving member lacks only writes that were in flight, which is what its reserve is for. The resync of a
	// whole target would exhaust it.
	step.UseReserve = serving
	if err := t.requestTicket(ctx, &step); err != nil {
		return err
	}
	if r.Change == wire.ChangeRemove {
		step.Version = r.Version
		return t.sendRepairStep(ctx, step, wire.ChangeRemove, 0, 0, nil)
	}
	info, err := t.cfg.Store.Stat(ctx, r.Chunk)
	if err != nil {
		return err
	}
	extents, err := t.cfg.Store.Extents(ctx, r.Chunk, 0, info.Length)
	if err != nil {
		return err
	}
	step.History = info.History.AsReplacement()

	// The length and holes are copied before the data. That frees space, and lets a truncation take effect on a
	// full member.
	err = t.copyShape(ctx, step, extents, info.Length)
	if errors.Is(err, errRemoteCorrupt) && !serving {
		// A truncation or punch fails if its edge is in a corrupt sector. Removing the replica cures that, but also
		// ends the ticket.
		if err := t.sendRepairStep(ctx, step, wire.ChangeRemove, 0, 0, nil); err != nil {
			return err
		}
		if err := t.requestTicket(ctx, &step); err != nil {
			return err
		}
		err = t.copyShape(ctx, step, extents, info.Length)
	}
	if err != nil {
		return err
	}

	// The real version travels with the last data, so that one journal record holds both.
	final := chunkmeta.Stamp{Version: r.Version, History: step.History}
	for i, e := range extents {
		last := step.Stamp
		if i == len(extents)-1 {
			last = final
		}
		if err := t.copyExtent(ctx, step, e, last); errors.Is(err, syscall.ENOSPC) {
			return fmt.Errorf("%w: %w", errMemberFull, err)
		} else if err != nil {
			return err
		}
	}
	if len(extents) == 0 {
		// There is no data to carry the version, so an empty write does.
		step.Stamp = final
		return t.sendRepairStep(ctx, step, wire.ChangeWrite, 0, 0, nil)
	}
	return nil
}

// copyShape gives the member's replica the same length and holes as the local one.
func (t *Target) copyShape(ctx context.Context, r wire.ReplicateRequest, data []chunkmeta.Extent, length int64) error {
	if err := t.sendRepairStep(ctx, r, wire.ChangeWrite, 0, 0, nil); err != nil { // creates a missing chunk
		return err
	}
	if err := t.sendRepairStep(ctx, r, wire.ChangeTruncate, 0, length, nil); err != nil {
		return err
	}
	at := int64(0)
	for _, e := range append(slices.Clip(data), chunkmeta.Extent{Off: length}) {
		if at < e.Off {
			if err := t.sendRepairStep(ctx, r, wire.ChangePunch, at, e.Off-at, nil); err != nil {
				return err
			}
		}
		at = e.Off + e.Len
	}
	return nil
}

// copyExtent sends an extent to a member. Its final write carries the stamp s.
func (t *Target) copyExtent(ctx context.Context, r wire.ReplicateRequest, e chunkmeta.Extent, s chunkmeta.Stamp) error {
	if err := acquireParked(ctx, t.copies, 1); err != nil {
		return err
	}
	defer t.copies.Release(1)
	buf := bufpool.Get(int(min(e.Len, copyBytes)))
	defer buf.Release()
	for off, end := e.Off, e.Off+e.Len; off < end; {
		p := buf.B[:min(end-off, copyBytes)]
		if n, err := t.cfg.Disk.ReadAt(ctx, r.Chunk, p, off); n < len(p) {
			return fmt.Errorf("read %d of %d bytes: %w", n, len(p), err)
		}
		if off+int64(len(p)) == end {
			r.Stamp = s
		}
		if err := t.sendRepairStep(ctx, r, wire.ChangeWrite, off, 0, p); err != nil {
			return err
		}
		off += int64(len(p))
	}
	return nil
}

var errRemoteCorrupt = wire.Busy("remote replica is corrupt")

// sendRepairStep applies one mutation on one member, regardless of its version. r supplies the
// member, chunk and stamp.
func (t *Target) sendRepairStep(
	ctx context.Context, r wire.ReplicateRequest, kind wire.Change, off, n int64, body []byte,
) error {
	r.Change = kind
	r.Off = off
	r.Len = n
	reply, err := t.sendReplicate(ctx, &r, body)
	if err == nil && len(reply.Stale) > 0 {
		return errRemoteCorrupt
	}
	return err
}

// acquireParked acquires n units of sem. If it has to wait, it first gives up its RPC worker.
func acquireParked(ctx context.Context, sem *semaphore.Weighted, n int64) error {
	if err := ctx.Err(); err != nil || sem.TryAcquire(n) {
		return err
	}
	if err := rpc.Park(ctx); err != nil {
		return err
	}
	return sem.Acquire(ctx, n)
}
