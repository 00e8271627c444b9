package replication

import (
	"context"
	"errors"
	"syscall"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// errIncomplete replaces ENOSPC for a mutation that cannot be undone. ENOSPC promises that it has no effect.
var errIncomplete = wire.IOError("a replica has run out of space; the write may take effect on the others")

// isRefusal reports whether err means that a working store had no room.
func isRefusal(err error) bool {
	return errors.Is(err, syscall.ENOSPC) && !errors.Is(err, chunkstore.ErrFailed)
}

// isRefusable reports whether a full member makes m fail for good.
func (m *mutation) isRefusable() bool {
	return m.kind == wire.ChangeWrite || m.kind == wire.ChangePunch
}

// confirmRefusal returns refusal once no serving member holds mut, so that not even a failover exposes it.
// The chunk must be locked.
func (t *Target) confirmRefusal(
	ctx context.Context, at *wire.ChunkAddr, chain placement.Chain, mut *mutation, refusal error,
) error {
	// A rollback copies the whole chunk, which must not change meanwhile. Other writes of a pipeline share our
	// lock.
	if !mut.pipelined.close() {
		return wire.Busy("full replica, with other writes in progress") // the retry has the chunk to itself
	}

	// Only the chunk's own history matters here. An attempt that was skipped has left no data to undo.
	version, applied, err := t.checkDuplicate(ctx, at.Chunk, mut.request, false)
	if err != nil {
		return err
	}
	if applied {
		// The head has applied the write, and no longer has the old data to roll back to.
		return errIncomplete
	}

	// Syncing members are skipped, since they are resynced before they serve.
	for _, id := range chain.Serving[1:] {
		to := wire.ChunkAddr{Target: id, Epoch: chain.Epoch, Chunk: at.Chunk, Layout: at.Layout}
		switch err := t.rollBack(ctx, to, version); {
		// The member has no space for the data of the copy, but has taken its length and holes. That has removed a
		// write which only filled a hole or extended the chunk.
		case errors.Is(err, errMemberFull) && !t.replacesData(ctx, at.Chunk, mut):
		case isRefusal(err):
			return errIncomplete
		case err != nil:
			// The member may still hold the write, so ENOSPC cannot be promised. The retry reconciles the chunk.
			return wire.Busy("roll back a refused write on target %d: %v", id, err)
		}
	}
	return refusal
}

// rollBack durably resets a member's replica to the local one, which has the given version, if the member's
// is newer. Unlike reconciliation, it writes nothing on the other members, which may be full.
func (t *Target) rollBack(ctx context.Context, to wire.ChunkAddr, version uint64) error {
	theirs, _, err := t.fetchVersion(ctx, to.Target, to.Epoch, to.Chunk)

	// versionPartial is lower than any real version, but may be left by an interrupted rollback, which has to be
	// repeated.
	if err != nil || theirs <= version && theirs != versionPartial {
		return err
	}

	// A marker does not say whether the member is ahead of us, and must not be copied as a real version.
	if !IsComplete(version) {
		return errors.New("head replica is incomplete")
	}
	r := &wire.ReplicateRequest{ChunkAddr: to, Stamp: chunkmeta.AtVersion(version)}

	// The refused write was the chunk's first, so undoing it means removing the chunk.
	if version == 0 {
		r.Change = wire.ChangeRemove
		r.Version = t.latestVersion(to.Chunk, theirs) // see recordRemoval
	}

	// If our replica is corrupt, the member's may be the only intact one, and must not be overwritten.
	if err := t.verifyChunk(ctx, t.cfg.Store, to.Chunk, nil); err != nil {
		return err
	}
	if err := t.repairReplica(ctx, to.Target, r, true); err != nil {
		return err
	}

	// The refused write may have reached the member's disk. Without a flush, a power loss could undo the rollback
	// and bring that write back.
	addr := t.cfg.Cluster.Map().Addr(to.Target)
	_, err = rpc.Call(ctx, t.cfg.Peers, addr, wire.SyncChunks, &wire.SyncChunksRequest{Target: to.Target})
	return err
}

// replacesData reports whether the local replica may have data in the range of mut.
func (t *Target) replacesData(ctx context.Context, id chunkmeta.ID, mut *mutation) bool {
	end := mut.off + max(mut.n, int64(len(mut.body)))
	for _, e := range mut.extents {
		end = max(end, e.Off+e.Len)
	}
	data, err := t.cfg.Store.Extents(ctx, id, mut.off, end-mut.off)
	return err != nil || len(data) > 0
}
