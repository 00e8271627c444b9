package volume

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// dirtySet tracks acknowledged writes that may not be durable yet. It records placement groups
// rather than targets, because a group's chain may change before the flush.
type dirtySet struct {
	cluster *route.Cluster
	mu      sync.Mutex
	set     placement.PoolGroups // guarded by mu, like since
	since   placement.Epoch      // the writes in set had all survived at this cluster map epoch

	flushing chan struct{} // semaphore: one flush at a time; created lazily
	lost     atomic.Uint64 // number of flushes that detected possible data loss
}

// lockFlush waits for any flush in progress, which may include the caller's writes.
func (d *dirtySet) lockFlush(ctx context.Context) (unlock func(), err error) {
	d.mu.Lock()
	if d.flushing == nil {
		d.flushing = make(chan struct{}, 1)
	}
	d.mu.Unlock()
	select {
	case d.flushing <- struct{}{}:
		return func() { <-d.flushing }, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// add marks the placement groups of the n bytes at offset off of f as dirty.
func (d *dirtySet) add(f file, off, n int64) {
	if n <= 0 || f.layout.ChunkBytes == 0 || f.layout.Replicas == 0 || f.layout.Replicas > placement.MaxReplicas {
		return
	}
	chunk := int64(f.layout.ChunkBytes)
	first, last := uint64(off/chunk), uint64((off+n-1)/chunk)
	now := d.cluster.View()
	count := now.CountGroups(f.layout.Replicas)
	last = min(last, first+f.layout.StripeWidth(count)-1)
	d.mu.Lock()
	defer d.mu.Unlock()
	// Skip the failures that have spared the earlier writes, so that this one is not blamed for them.
	if now.Epoch > d.since && !mayHaveLostData(now, d.set, d.since) {
		d.since = now.Epoch
	}
	for i := first; i <= last; i++ {
		d.set[f.layout.Replicas-1].Add(now.Group(f.layout, f.ino, i), count)
	}
}

// markDirty adds a chunk to the volume's dirty set and to d. It must be called
// right after the mutation's response. Any earlier, a concurrent flush could clear the mark; any
// later, a power loss in between could go undetected.
func (v *Volume) markDirty(f file, d *dirtySet, index uint64) {
	v.dirty.add(f, f.startOf(index), 1)
	d.add(f, f.startOf(index), 1)
}

func (d *dirtySet) isEmpty() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.set.IsEmpty()
}

func (d *dirtySet) take() (set placement.PoolGroups, since placement.Epoch) {
	d.mu.Lock()
	defer d.mu.Unlock()
	set = d.set
	d.set = placement.PoolGroups{}
	return set, d.since
}

func (d *dirtySet) merge(set placement.PoolGroups, since placement.Epoch) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.since = since // older than any write added in the meantime
	for r := range set {
		d.set[r] = d.set[r].Union(set[r])
	}
}

// mayHaveLostData reports whether any group in set may have lost unsynced data after epoch since.
func mayHaveLostData(v *route.View, set placement.PoolGroups, since placement.Epoch) (lost bool) {
	v.VisitChains(set, func(c *placement.Chain) { lost = lost || c.LossEpoch > since })
	return lost
}

// listTargets returns every target that stores one of the groups. A syncing one counts, because it may
// soon be the only replica.
func listTargets(v *route.View, set placement.PoolGroups) []placement.TargetID {
	var ids []placement.TargetID
	v.VisitChains(set, func(c *placement.Chain) { ids = append(append(ids, c.Serving...), c.Syncing...) })
	slices.Sort(ids)
	return slices.Compact(ids)
}

// errDataLoss reports that acknowledged writes may be lost. As with fsync(2), it is returned once.
var errDataLoss = fmt.Errorf("%w: all replicas lost power or failed before the data was synced", syscall.EIO)

// flushDirty makes the writes in d durable. On failure they remain in d. seenLosses counts the data
// loss events already reported to the caller; a newer one returns errDataLoss.
func (v *Volume) flushDirty(ctx context.Context, d *dirtySet, seenLosses *atomic.Uint64) error {
	known, r := seenLosses.Load(), route.NewRetry(v.cfg.Timeout) // includes the wait for the lock
	unlock, err := d.lockFlush(ctx)
	if err != nil {
		return err
	}
	defer unlock()
	if set, since := d.take(); !set.IsEmpty() {
		if err := v.flushGroups(ctx, r, set); err != nil {
			d.merge(set, since)
			return err
		}
		if mayHaveLostData(v.Cluster.View(), set, since) {
			d.lost.Add(1)
		}
	}
	if seenLosses.Store(d.lost.Load()); seenLosses.Load() > known {
		return errDataLoss
	}
	return nil
}

func (v *Volume) flushGroups(ctx context.Context, r route.Retry, set placement.PoolGroups) error {
	for {
		view := v.Cluster.View()
		epoch, err := v.syncTargets(ctx, view, listTargets(view, set))
		if err == nil && epoch > view.Epoch { // chains may have changed, or nodes restarted
			if err = v.Cluster.RefreshMap(ctx, epoch-1, ""); err == nil {
				err = r.FollowRedirect(ctx, nil)
			}
			if err == nil {
				continue
			}
		}
		if err == nil {
			return nil
		}
		// An unreachable target is eventually removed from its chains, and the remaining replicas
		// have the data.
		if err := v.Cluster.HandleChunkError(ctx, &r, view.Epoch, "", err); err != nil {
			return err
		}
	}
}

// syncTargets flushes the targets in parallel and returns the highest epoch that they report.
func (v *Volume) syncTargets(ctx context.Context, view *route.View, ids []placement.TargetID) (placement.Epoch, error) {
	caller, _ := ctx.Value(fsyncKey{}).(fsyncCaller)
	group, ctx := errgroup.WithContext(ctx)
	epochs := make([]placement.Epoch, len(ids)+1)
	for i, id := range ids {
		group.Go(func() error {
			r, err := rpc.Call(ctx, v.Cluster.RPC, view.Addrs[id], wire.SyncChunks,
				&wire.SyncChunksRequest{Target: id, User: caller.user, Ino: caller.ino})
			if err == nil {
				epochs[i] = r.Epoch
			}
			return err
		})
	}
	err := group.Wait()
	return slices.Max(epochs), err
}

// Sync makes all of this client's writes durable, and commits queued operations and file sizes. It
// returns EIO once for lost writes or operations.
func (v *Volume) Sync(ctx context.Context) error {
	if err := v.buffers.flushAll(ctx); err != nil {
		return err
	}
	s := v.session.current.Load()
	var flushed []func()
	if s != nil {
		for _, w := range s.writers.all() {
			flushed = append(flushed, w.beginSync())
		}
	}
	if err := v.flushDirty(ctx, &v.dirty, &v.seenLosses); err != nil {
		return err
	}
	for _, finish := range flushed {
		finish()
	}
	if err := v.FlushOps(ctx, 0); err != nil || s == nil || s.ended.Load() {
		return err
	}
	s.queueUnreported()
	return s.awaitReports(ctx)
}

// Sync makes this client's writes to the file durable and reports its size to the metadata leader.
// It returns an error once per handle if buffered or unsynced data may have been lost.
func (h *Handle) Sync(ctx context.Context) (err error) {
	b, err := h.v.beginOp(ctx, h.account, 0)
	if err != nil {
		return err
	}
	defer func() { b.end(0, 0, err) }()
	return h.sync(context.WithValue(ctx, fsyncKey{}, fsyncCaller{h.account.id, h.attr.Ino}))
}

// fsyncKey is the context key for an fsyncCaller.
type fsyncKey struct{}

// fsyncCaller names the cause of a flush, for the slow request log.
type fsyncCaller struct {
	user wire.User
	ino  posix.Ino
}

func (h *Handle) sync(ctx context.Context) error {
	if err := h.Check(ctx); err != nil {
		return err
	}
	if err := h.v.FlushOps(ctx, h.attr.Ino); err != nil || h.f == nil {
		return err
	}
	if err := h.v.buffers.find(h.attr.Ino).flushForSync(ctx); err != nil {
		return err
	}
	w, _ := h.binding.Load().s.writers.find(h.attr.Ino, 0)
	finish := w.beginSync()
	if err := h.v.flushDirty(ctx, &h.f.dirty, &h.seenLosses); err != nil {
		return err
	}
	finish()
	err := h.withBinding(ctx, func(b *binding) error {
		if w, _ := b.s.writers.find(h.attr.Ino, 0); w != nil {
			return w.commitGrowth(ctx)
		}
		return nil
	})
	if err != nil {
		return err
	}
	return h.takeSyncError()
}
