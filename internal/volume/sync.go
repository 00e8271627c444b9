package volume

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// pools is a set of placement groups for each number of replicas.
type pools [placement.MaxReplicas]placement.GroupSet

// dirty remembers where writes were answered that may not survive a loss of power yet. It names placement groups and not
// targets, because a group's writes are wherever its chain is by the time of the flush.
type dirty struct {
	cluster *cluster
	mu      sync.Mutex
	set     pools
	since   placement.Epoch // of the cluster map when the oldest of these writes was answered

	turn chan struct{} // holds a token during a flush; made for the first
	lost atomic.Uint64 // flushes that came too late
}

// enter waits until no other flush is under way, which may have taken the caller's writes along.
func (d *dirty) enter(ctx context.Context) (leave func(), err error) {
	d.mu.Lock()
	if d.turn == nil {
		d.turn = make(chan struct{}, 1)
	}
	d.mu.Unlock()
	select {
	case d.turn <- struct{}{}:
		return func() { <-d.turn }, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// add notes the groups of the chunks that n bytes from off of f lie in.
func (d *dirty) add(f file, off, n int64) {
	if n <= 0 || f.layout.ChunkBytes == 0 || f.layout.Replicas == 0 || f.layout.Replicas > placement.MaxReplicas {
		return
	}
	chunk := int64(f.layout.ChunkBytes)
	first, last := uint64(off/chunk), uint64((off+n-1)/chunk)
	last = min(last, first+placement.Groups-1) // then they are all in
	now := d.cluster.view.Load().Epoch
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.set == (pools{}) {
		d.since = now
	}
	for i := first; i <= last; i++ {
		d.set[f.layout.Replicas-1].Add(placement.Group(f.ino, i))
	}
}

// soil notes a change of a chunk for the next flush of the volume, and of its file unless d is nil. That has to be right after its answer:
// sooner, another's flush would take the note away, and later, a loss of power might lie in between.
func (v *Volume) soil(f file, d *dirty, index uint64) {
	off := int64(index) * int64(f.layout.ChunkBytes)
	if v.dirty.add(f, off, 1); d != nil {
		d.add(f, off, 1)
	}
}

func (d *dirty) take() (set pools, since placement.Epoch) {
	d.mu.Lock()
	defer d.mu.Unlock()
	set = d.set
	d.set = pools{}
	return set, d.since
}

func (d *dirty) merge(set pools, since placement.Epoch) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.since = since // older than what was added meanwhile
	for r := range set {
		for i, bits := range set[r] {
			d.set[r][i] |= bits
		}
	}
}

// targets returns every target that serves one of the groups.
func (v *view) targets(set pools) []placement.TargetID {
	var ids []placement.TargetID
	seen := map[placement.TargetID]bool{}
	for r, chains := range v.Pools {
		for i, chain := range chains {
			if i >= placement.Groups || !set[r].Has(i) {
				continue
			}
			for _, id := range chain.Serving {
				if !seen[id] {
					seen[id] = true
					ids = append(ids, id)
				}
			}
		}
	}
	return ids
}

// errPowerLost tells once, as fsync(2) does, of writes that may be gone.
var errPowerLost = fmt.Errorf("%w: all nodes that had the data lost their power or their disks before it was flushed", syscall.EIO)

// flush makes what d remembers survive a loss of power. What could not be flushed is remembered again. told is how many of d's
// losses the caller knows of.
func (v *Volume) flush(ctx context.Context, d *dirty, told *atomic.Uint64) error {
	known, r := told.Load(), newRetry(v.cfg.Timeout) // to wait for others counts too
	leave, err := d.enter(ctx)
	if err != nil {
		return err
	}
	defer leave()
	if set, since := d.take(); set != (pools{}) {
		if err := v.flushPools(ctx, r, set); err != nil {
			d.merge(set, since)
			return err
		}
		if v.cluster.lostPower(set, since) {
			d.lost.Add(1)
		}
	}
	if told.Store(d.lost.Load()); told.Load() > known {
		return errPowerLost
	}
	return nil
}

func (v *Volume) flushPools(ctx context.Context, r retry, set pools) error {
	for {
		view := v.cluster.view.Load()
		epoch, err := v.syncTargets(ctx, view, view.targets(set))
		if err == nil && epoch > view.Epoch { // there may be others now, and some may have been started anew
			if err = v.refresh(ctx, epoch-1, ""); err == nil {
				err = r.follow(ctx, nil)
			}
			if err == nil {
				continue
			}
		}
		if err == nil {
			return nil
		}
		// A target that does not answer leaves the chains in time; those that are left hold the data.
		if err := v.afterChunk(ctx, &r, view.Epoch, "", err); err != nil {
			return err
		}
	}
}

// syncTargets has targets flush what they have, and returns the newest epoch that they know.
func (v *Volume) syncTargets(ctx context.Context, view *view, ids []placement.TargetID) (placement.Epoch, error) {
	group, ctx := errgroup.WithContext(ctx)
	epochs := make([]placement.Epoch, len(ids)+1)
	for i, id := range ids {
		group.Go(func() error {
			r, err := rpc.Call(ctx, v.rpc, view.addrs[id], wire.SyncChunks, &wire.SyncChunksRequest{Target: id})
			if err == nil {
				epochs[i] = r.Epoch
			}
			return err
		})
	}
	err := group.Wait()
	return slices.Max(epochs), err
}

// Sync returns when all that this client has written would survive a loss of power and the metadata knows the sizes of all
// files it has closed.
func (v *Volume) Sync(ctx context.Context) error {
	if err := v.flush(ctx, &v.dirty, &v.told); err != nil {
		return err
	}
	if err := v.AwaitPromises(0); err != nil {
		return err
	}
	if s := v.session.current.Load(); s != nil && !s.over.Load() {
		return s.awaitReports(ctx)
	}
	return nil
}
