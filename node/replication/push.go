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

// Push copies a local replica, with its version, to a target that need not share a chain with this
// one. It returns EBADMSG if the replica is corrupt.
func (t *Target) Push(ctx context.Context, r *wire.PushChunkRequest) error {
	if _, err := t.AwaitMap(ctx, r.Epoch); err != nil {
		return err
	}

	// No mutation may change the chunk between the steps of the copy.
	unlock, err := t.locks.lockExclusive(ctx, r.Chunk)
	if err != nil {
		return err
	}
	defer unlock()

	// Clients may write again once the restore has changed the map, and may have had the lock before us.
	// Checking the map after reading the version proves that the version is from before such writes.
	info, err := t.cfg.Store.Stat(ctx, r.Chunk)
	if now := t.cfg.Cluster.Map().Epoch; now != r.Epoch {
		return newRedirect(now, "the cluster map has changed")
	}
	at := wire.ChunkAddr{Epoch: r.Epoch, Chunk: r.Chunk}
	step := &wire.ReplicateRequest{ChunkAddr: at, Stamp: chunkmeta.AtVersion(info.Version), Push: true}

	// Verify first. A copy that stopped at a corrupt sector would have ruined the receiver's older replica, and
	// EBADMSG lets the caller try another source.
	if err == nil {
		// Bypass the cache, which could hide corruption. The copy reads from the disk too.
		err = t.verifyChunk(ctx, t.cfg.Disk, r.Chunk, nil)
	}
	if errors.Is(err, chunkstore.ErrCorrupt) {
		return wire.Fail(syscall.EBADMSG)
	} else if err != nil {
		return err
	}

	// The receiver is treated as not serving: a corrupt replica there may be deleted, and its reserve is not used.
	return t.repairReplica(ctx, r.To, step, false)
}

// fetchVersion returns the version of another target's replica, or 0 and false if it has none.
func (t *Target) fetchVersion(
	ctx context.Context, of placement.TargetID, e placement.Epoch, id chunkmeta.ID,
) (version uint64, ok bool, err error) {
	list := &wire.ListChunksRequest{Target: of, Epoch: e, After: id.Prev(), Limit: 1}
	page, err := rpc.Call(ctx, t.cfg.Peers, t.cfg.Cluster.Map().Addr(of), wire.ListChunks, list)
	if err != nil {
		return 0, false, wire.Busy("list chunks of target %d: %v", of, err)
	}
	if len(page.Chunks) == 0 || page.Chunks[0].ID != id {
		return 0, false, nil
	}
	return page.Chunks[0].Version, true, nil
}

// DrainPushes returns once this target has the cluster map of epoch e, and neither a step of an older push
// nor the removal of a stray under an older map can modify it any more.
func (t *Target) DrainPushes(ctx context.Context, e placement.Epoch) error {
	if _, err := t.AwaitMap(ctx, e); err != nil {
		return err
	}
	if err := acquireParked(ctx, t.pushes, allPushes); err != nil {
		return err
	}
	t.pushes.Release(allPushes)
	return nil
}

// allPushes is the weight of Target.pushes, which serves as a reader-writer lock that can be canceled.
const allPushes = 1 << 30

// applyPushed applies one step of another target's [Target.Push]. Any change of the cluster map
// fences it, so a delayed step has no effect after the restore.
func (t *Target) applyPushed(ctx context.Context, r *wire.ReplicateRequest, body []byte) (*wire.ReplicateReply, error) {
	if _, err := t.AwaitMap(ctx, r.Epoch); err != nil {
		return nil, err
	}
	if err := acquireParked(ctx, t.pushes, 1); err != nil {
		return nil, err
	}
	defer t.pushes.Release(1)
	if m := t.cfg.Cluster.Map(); m.Epoch != r.Epoch {
		return nil, newRedirect(m.Epoch, "the cluster map has changed")
	}
	reply := &wire.ReplicateReply{}
	applied, err := t.applyReplicated(ctx, r, body)
	if !applied {
		reply.Stale = append(reply.Stale, t.cfg.ID)
	}

	// A push belongs to no chain, so no commit notice will follow.
	t.MarkClean(&wire.CommittedRequest{Chunks: []chunkmeta.ID{r.Chunk}, Versions: []uint64{r.Version}})
	return reply, err
}
