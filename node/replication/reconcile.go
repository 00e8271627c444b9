package replication

import (
	"context"
	"errors"
	"maps"
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Reconcile makes every member of the chunk's chain match this target's replica. It returns a
// redirect if this target is not the head.
func (t *Target) Reconcile(ctx context.Context, at *wire.ChunkAddr) error {
	endMutation := t.barrier.begin()
	defer endMutation()
	chain, err := t.lookupAsHead(ctx, at)
	if err != nil {
		return err
	}
	unlock, err := t.locks.lockExclusive(ctx, at.Chunk)
	if err != nil {
		return err
	}
	defer unlock()

	// A sole member reconciles too. If the previous head died while repairing it, its replica has all acknowledged
	// data but is at versionPartial, and needs a real version to count as complete.
	version, err := t.storedVersion(ctx, at.Chunk)
	if err != nil {
		return err
	}
	t.markDirty(at.Chunk, t.latestVersion(at.Chunk, version))
	return t.reconcileIfDirtyLocked(ctx, at, chain)
}

// ReconcileUnlessSlow serves [Target.RequestReconcile]. A member cannot tell a failed mutation from a slow one. If slow
// ones were reconciled, each reconciliation on a starved host would be slow too, and cause further ones.
func (t *Target) ReconcileUnlessSlow(ctx context.Context, at *wire.ChunkAddr) error {
	if t.isDirty(at.Chunk) {
		// A mutation in progress has the lock. If it leaves the chunk clean, its commit notice is on the way. A member
		// that stays dirty nonetheless asks again.
		unlock, err := t.locks.lockShared(ctx, at.Chunk)
		if err != nil {
			return err
		}
		committed := !t.isDirty(at.Chunk)
		unlock()
		if committed {
			return nil
		}
	} else if t.isNoticePending(at.Chunk) {
		// The mutation has committed just before the request arrived.
		return nil
	}
	return t.Reconcile(ctx, at)
}

// RequestReconcile sends a reconcile request to the head for each local chunk that has been dirty
// since the previous call. Either its mutation did not reach all members, which a new head may not
// know, or the commit notice was lost. It must be called periodically, from one goroutine.
func (t *Target) RequestReconcile(ctx context.Context) error {
	// Every write makes a chunk dirty for a moment. Only one that has the same dirty version in two calls is stuck.
	t.mu.Lock()
	before := t.prevDirty
	t.prevDirty = maps.Clone(t.dirty)
	t.mu.Unlock()
	var stuck []chunkmeta.ID

	// No lock is needed, since only this goroutine uses prevDirty.
	for id, version := range t.prevDirty {
		if before[id] == version {
			stuck = append(stuck, id)
		}
	}
	if len(stuck) == 0 {
		return nil
	}
	m := t.cfg.Cluster.Map()
	files, err := t.refreshFiles(ctx, listOwners(stuck)) // a late write may have followed garbage collection
	if err != nil {
		return err
	}
	for _, id := range stuck {
		// Without the file's layout we cannot find the chain. The chunk stays dirty, and a later call tries again.
		if files[id.Ino].Pending {
			continue
		}
		l := files[id.Ino].Layout

		// A file that does not exist has no layout. Its chain is then empty, which the next test covers.
		chain, _ := m.Locate(l, id.Ino, id.Index)

		// No head will send a notice to a target outside the chain, so the mark would stay forever.
		if !slices.Contains(chain.Writers(), t.cfg.ID) {
			t.mu.Lock()
			if t.dirty[id] == before[id] { // otherwise the target has rejoined the chain since m
				delete(t.dirty, id) // the file was deleted, or the chunk has moved
			}
			t.mu.Unlock()
			continue
		}

		// The notice may have arrived during the requests for other chunks.
		if !t.isDirty(id) {
			continue
		}
		at := wire.ChunkAddr{Target: chain.Serving[0], Epoch: chain.Epoch, Chunk: id, Layout: l}
		r := &wire.ReconcileChunkRequest{ChunkAddr: at}

		// After an error, the remaining chunks stay dirty, so the next call finds them again.
		if _, err := rpc.Call(ctx, t.cfg.Peers, m.Addr(at.Target), wire.ReconcileChunk, r); err != nil {
			return err
		}
		delete(t.prevDirty, id) // gives the notice a whole round
	}
	return nil
}

// confirmHead is Reconcile, except that it leaves an unreplicated chunk alone: no other member could have become
// the head or hold another history.
func (t *Target) confirmHead(ctx context.Context, at *wire.ChunkAddr) error {
	chain, err := t.lookupChain(ctx, at)
	if err != nil || len(chain.Syncing) == 0 && slices.Equal(chain.Serving, []placement.TargetID{t.cfg.ID}) {
		return err
	}
	return t.Reconcile(ctx, at)
}

// ReconcileFile reconciles the dirty chunks among f, so that a failed write cannot surface on
// another member later. A mutation that is in progress may or may not be included.
func (t *Target) ReconcileFile(ctx context.Context, f *wire.FileChunks) error {
	var dirty []chunkmeta.ID
	t.mu.Lock()
	for id := range t.dirty {
		if id.Ino == f.Ino && f.Groups.Has(f.Layout.Slot(id.Ino, id.Index)) {
			dirty = append(dirty, id)
		}
	}
	t.mu.Unlock()
	for _, id := range dirty {
		err := t.Reconcile(ctx, &wire.ChunkAddr{Target: f.Target, Epoch: f.Epoch, Chunk: id, Layout: f.Layout})
		if err != nil && !errors.Is(err, syscall.ENOSPC) { // a full member must not prevent truncation
			return err
		}
	}
	return nil
}
