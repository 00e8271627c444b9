package chunkio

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

// DirtySet tracks acknowledged writes that may not be durable yet. It records placement groups
// rather than targets, because a group's chain may change before the flush.
type DirtySet struct {
	cluster *route.Cluster
	mu      sync.Mutex
	set     placement.PoolGroups // guarded by mu, like since
	since   placement.Epoch      // the writes in set had all survived at this cluster map epoch

	flushing chan struct{} // semaphore: one flush at a time
	lost     atomic.Uint64 // number of flushes that detected possible data loss
}

func newDirtySet(c *route.Cluster) *DirtySet {
	return &DirtySet{cluster: c, flushing: make(chan struct{}, 1)}
}

// Losses returns the number of flushes that have detected possible data loss.
func (d *DirtySet) Losses() uint64 { return d.lost.Load() }

// Add marks the placement groups of the n bytes at offset off of a file as dirty.
func (d *DirtySet) Add(ino posix.Ino, l placement.Layout, off, n int64) {
	// An invalid layout has no groups, and would cause a division by zero or an index out of range below.
	if n <= 0 || l.ChunkBytes == 0 || l.Replicas == 0 || l.Replicas > placement.MaxReplicas {
		return
	}
	chunk := int64(l.ChunkBytes)
	first := uint64(off / chunk)
	last := uint64((off + n - 1) / chunk)
	now := d.cluster.View()
	count := now.CountGroups(l.Replicas)
	d.mu.Lock()
	defer d.mu.Unlock()

	// One epoch stands for all writes in the set. If it stayed old, a power failure of this write's chain that
	// preceded the write would count as a loss. But it must not move past a failure that has hit the earlier
	// writes.
	if now.Epoch > d.since && !mayHaveLostData(now, d.set, d.since) {
		d.since = now.Epoch
	}
	for g := range l.Groups(ino, first, last, count) {
		d.set[l.Replicas-1].Add(g, count)
	}
}

// markDirty adds a chunk to the dirty sets of the file and the client. It must be called
// right after the mutation's response. Any earlier, a concurrent flush could clear the mark; any
// later, a power loss in between could go undetected.
func (f *File) markDirty(index uint64) {
	f.c.Dirty.Add(f.Ino, f.layout, f.startOf(index), 1)
	f.Dirty.Add(f.Ino, f.layout, f.startOf(index), 1)
}

// IsDirty reports whether d holds any writes.
func (d *DirtySet) IsDirty() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return !d.set.IsEmpty()
}

func (d *DirtySet) take() (set placement.PoolGroups, since placement.Epoch) {
	d.mu.Lock()
	defer d.mu.Unlock()
	set = d.set
	d.set = placement.PoolGroups{}
	return set, d.since
}

// merge puts back what take has returned, after a failed flush.
func (d *DirtySet) merge(set placement.PoolGroups, since placement.Epoch) {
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

// ErrDataLoss reports that acknowledged writes may be lost. As with fsync(2), it is returned once.
var ErrDataLoss = fmt.Errorf("%w: all replicas lost power or failed before the data was synced", syscall.EIO)

// Flush makes the writes in d durable. On failure they remain in d. seenLosses counts the data
// loss events already reported to the caller; a newer one returns EIO.
func (d *DirtySet) Flush(ctx context.Context, seenLosses *atomic.Uint64) error {
	known := seenLosses.Load()
	r := route.NewRetry(d.cluster.Timeout) // includes the wait for the lock

	// A flush in progress has emptied the set, and may include the caller's writes. Without waiting for it, we
	// would find nothing to do and return before they are durable.
	select {
	case d.flushing <- struct{}{}:
		defer func() { <-d.flushing }()
	case <-ctx.Done():
		return ctx.Err()
	}

	// The set is emptied before the flush, so that a write during it marks its group again.
	if set, since := d.take(); !set.IsEmpty() {
		if err := d.flushGroups(ctx, r, set); err != nil {
			d.merge(set, since)
			return err
		}

		// A target that has rebooted flushes successfully, although the data is gone. Only the cluster map tells,
		// which flushGroups has brought up to date.
		if mayHaveLostData(d.cluster.View(), set, since) {
			d.lost.Add(1)
		}
	}

	// The loss may have been found by another handle's flush. The counter lets each handle report it once.
	seenLosses.Store(d.lost.Load())
	if seenLosses.Load() > known {
		return ErrDataLoss
	}
	return nil
}

// flushGroups flushes all replicas of the groups, under a cluster map that is as recent as each of theirs.
func (d *DirtySet) flushGroups(ctx context.Context, r route.Retry, set placement.PoolGroups) error {
	for {
		view := d.cluster.View()
		epoch, err := d.syncTargets(ctx, view, listTargets(view, set))

		// Under the newer map, the data may have moved to a target that we have not flushed, or a node may have
		// lost power. Fetch it and flush again.
		if err == nil && epoch > view.Epoch {
			if err = d.cluster.RefreshMap(ctx, epoch-1, ""); err == nil {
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
		if err := d.cluster.HandleChunkError(ctx, &r, view.Epoch, "", err); err != nil {
			return err
		}
	}
}

// syncTargets flushes the targets in parallel and returns the highest epoch that they report.
func (d *DirtySet) syncTargets(
	ctx context.Context, view *route.View, ids []placement.TargetID,
) (placement.Epoch, error) {
	caller, _ := ctx.Value(syncCallerKey{}).(wire.SyncChunksRequest)
	group, ctx := errgroup.WithContext(ctx)
	epochs := make([]placement.Epoch, len(ids)+1) // slices.Max needs at least one
	for i, id := range ids {
		group.Go(func() error {
			r, err := rpc.Call(ctx, d.cluster.RPC, view.Addrs[id], wire.SyncChunks,
				&wire.SyncChunksRequest{Target: id, User: caller.User, Ino: caller.Ino})
			if err == nil {
				epochs[i] = r.Epoch
			}
			return err
		})
	}
	err := group.Wait()
	return slices.Max(epochs), err
}

type syncCallerKey struct{}

// WithSyncCaller names the cause of the flushes under the returned context, for the slow request log.
func WithSyncCaller(ctx context.Context, user wire.User, ino posix.Ino) context.Context {
	return context.WithValue(ctx, syncCallerKey{}, wire.SyncChunksRequest{User: user, Ino: ino})
}
