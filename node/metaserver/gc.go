package metaserver

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/node/cluster"
	"github.com/benchfs/benchfs/node/metaserver/caps"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// A larger batch needs fewer commits, but delays other commands for longer.
const (
	gcBatch    = 4096 // deleted files per round of RemoveFiles requests and per commit
	gcParallel = 4    // batches in flight, so that the targets work while a batch commits

	// A pass collects all that it can, so the pause before it adds latency but limits no rate. It grows
	// with the files that the last pass had to skip, to bound the CPU time spent on them.
	gcPause        = 250 * time.Millisecond
	gcPausePerFile = 10 * time.Microsecond
	gcMaxPause     = 5 * time.Second
)

// garbageCollector removes unreferenced chunks during one term.
type garbageCollector struct {
	cfg      Config
	term     metadata.Term
	sessions *sessionTable
	caps     *caps.Table
	due      chan struct{}       // holds a value if another pass may find work
	passing  *semaphore.Weighted // held during collectDeleted

	mu      sync.Mutex
	emptied map[posix.Ino]bool // inodes whose chunks remain only on targets that are down
	epoch   placement.Epoch    // of the map for which emptied is valid
}

// wake schedules a pass. It does not block.
func (c *garbageCollector) wake() { periodic.Wake(c.due) }

// run makes a pass whenever there may be garbage, until ctx is canceled.
func (c *garbageCollector) run(ctx context.Context) {
	var wg sync.WaitGroup
	defer wg.Wait()

	// Commands wake the collector through Server.OnChange, so an idle leader makes no passes, except to retry one
	// or while a deleted file may be open. Loading a dump changes the files without a command, but also changes the
	// map. The first wake-up finds what an earlier leader has left.
	wg.Go(func() {
		for m, err := c.cfg.Meta.Map(), error(nil); err == nil; m, err = c.cfg.Meta.WaitMap(ctx, m.Epoch) {
			c.wake()
		}
	})

	for skipped := 0; ; {
		select {
		case <-c.due:
		case <-ctx.Done():
			return
		}

		// Every command wakes us. The pause lets one pass serve many, and gathers deletions into batches.
		if !backoff.Sleep(ctx, min(gcPause+time.Duration(skipped)*gcPausePerFile, gcMaxPause)) {
			return
		}

		// A failed pass schedules its own retry, since an idle cluster has no further command that would wake us.
		var err error
		skipped, err = c.collectDeleted(ctx)
		if err = errors.Join(err, c.collectUncreated(ctx)); err != nil && ctx.Err() == nil {
			c.cfg.Log.Debug("garbage collection failed; will retry", zap.Error(err))
			c.wake()
		}
	}
}

// reclaimSpace serves [wire.ReclaimSpace]. A program that has deleted or emptied a file counts on its space, so the
// snapshots give way, and the pending fences are finished.
func (l *leader) reclaimSpace(ctx context.Context, _ *wire.Empty) (*wire.Empty, error) {
	if err := rpc.Park(ctx); err != nil {
		return nil, err
	}

	snapshots, err := metadata.ReadLocal(l.cfg.Meta, (*state.State).ListSnapshotsOfDeleted)
	if err != nil {
		return nil, err
	}
	for _, id := range snapshots {
		cmd := &command.BreakSnapshot{ID: id, Reason: "a node has needed the space of files that were deleted"}
		if err := l.term.Submit(ctx, cmd); err != nil {
			return nil, err
		}
	}

	// The pass is needed even if we have broken nothing: another request may just have done so, or a snapshot has
	// ended.
	_, err = l.gc.collectDeleted(ctx)

	// A file whose fence is deferred keeps its old data until its writer stores anything.
	return &wire.Empty{}, errors.Join(err, l.data.finishFences(ctx))
}

// collectDeleted makes one pass over the deleted files, and returns how many it has skipped.
func (c *garbageCollector) collectDeleted(ctx context.Context) (skipped int, err error) {
	if err := c.passing.Acquire(ctx, 1); err != nil {
		return 0, err
	}
	defer c.passing.Release(1)

	// With a new map, the target for which a file was waiting may be back or gone for good.
	if epoch := c.cfg.Meta.Map().Epoch; epoch != c.epoch {
		c.epoch = epoch
		clear(c.emptied)
	}
	batches, pass := errgroup.WithContext(ctx) // a failure ends the pass, but not the batches in flight
	batches.SetLimit(gcParallel)
	for from := posix.RootIno; from != 0 && err == nil && pass.Err() == nil; {
		m := c.cfg.Meta.Map()
		var page state.OrphanPage
		page, err = c.findGarbage(ctx, from)
		if err == nil && len(page.Garbage) > 0 {
			batches.Go(func() error { return c.removeFiles(ctx, m, page.Garbage) })
		}
		from = page.Next
		skipped += page.Skipped
	}
	return skipped, cmp.Or(batches.Wait(), err)
}

// findGarbage returns the next batch of deleted files that are not open.
func (c *garbageCollector) findGarbage(ctx context.Context, from posix.Ino) (state.OrphanPage, error) {
	now := time.Now()
	c.mu.Lock()
	defer c.mu.Unlock()
	page, err := metadata.ReadLocal(c.cfg.Meta, func(s *state.State) state.OrphanPage {
		// Opens for reading are not replicated. Until each session has reported its own to this leader, any deleted
		// file may still be in use.
		unknown := c.sessions.mayLackOpens(now)
		return s.CollectableOrphans(from, gcBatch, func(a *posix.Attr) bool {
			// Returning true skips the file. This one only waits for a target that is down, and needs no polling,
			// because the next map wakes us.
			if c.emptied[a.Ino] {
				return true
			}
			open := unknown || c.caps.MayBeOpen(a.Ino, a.Version, 0)

			// Closing a file that is open for reading is not a command, and would wake no pass. So keep polling.
			if open {
				c.wake()
			}
			return open
		})
	})
	if err != nil {
		return page, err
	}
	return page, c.term.Check() // the table does not know of opens in later terms
}

// removeFiles removes the chunks, then the inodes, of deleted files. While one of a file's targets is
// down, space is freed on the others and in the owner's quota, but the inode stays until the target
// returns or is marked out.
func (c *garbageCollector) removeFiles(ctx context.Context, m *placement.Map, garbage []placement.Span) error {
	// The nodes must have a record of the deletions before they discard data. If the metadata is later recovered
	// from one of them, it could otherwise show these files with no sign that their chunks are gone.
	byTarget, waiting := planRemoval(m, garbage)
	if err := c.cfg.Meta.AwaitReplication(ctx, m, slices.Collect(maps.Keys(byTarget))); err != nil {
		return err
	}

	// The chunks go before the inodes, which are the only record of where they are: after a crash in between, the
	// next pass simply repeats this. The fence keeps a late write from creating a chunk again.
	var g errgroup.Group
	for t, inos := range byTarget {
		g.Go(func() error {
			r := &wire.RemoveFilesRequest{Target: t, Inos: inos, Fence: true}
			_, err := rpc.Call(ctx, c.cfg.RPC, m.Addr(t), wire.RemoveFiles, r)
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}

	// If a chain has changed meanwhile, a new member may have copied chunks that we have not removed. That inode
	// stays for the next pass.
	var purge command.PurgeInodes
	for _, span := range garbage {
		if waiting[span.Ino] {
			purge.Emptied = append(purge.Emptied, span.Ino)
		} else if !c.cfg.Meta.Map().ChangedSince(span, m.Epoch) {
			purge.Inos = append(purge.Inos, span.Ino)
		}
	}
	if len(purge.Inos)+len(purge.Emptied) == 0 {
		return nil
	}
	if err := c.term.Submit(ctx, &purge); err != nil {
		return err
	}

	// Later passes skip the waiting files until the map changes, instead of sending the same requests again.
	c.caps.DropInodes(purge.Inos)
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.Copy(c.emptied, waiting)
	return nil
}

// planRemoval returns the files that each online target stores, and those that a down target does.
func planRemoval(m *placement.Map, files []placement.Span,
) (byTarget map[placement.TargetID][]posix.Ino, waiting map[posix.Ino]bool) {
	byTarget = map[placement.TargetID][]posix.Ino{}
	waiting = map[posix.Ino]bool{}
	for _, span := range files {
		for _, chain := range m.Chains(span) {
			for _, id := range slices.Concat(chain.Serving, chain.Syncing, chain.Offline) {
				switch t, _ := m.Target(id); {
				case t.State.Online():
					if inos := byTarget[id]; len(inos) == 0 || inos[len(inos)-1] != span.Ino {
						byTarget[id] = append(inos, span.Ino)
					}
				case t.State == placement.Down:
					waiting[span.Ino] = true
				}
			}
		}
	}
	return byTarget, waiting
}

// collectUncreated removes chunks written for async creates that a dead client never committed. Their
// layouts are unknown, so it needs all targets.
func (c *garbageCollector) collectUncreated(ctx context.Context) error {
	var first posix.Ino
	var unused []posix.Ino
	if found, err := metadata.ReadLocal(c.cfg.Meta, func(s *state.State) (ok bool) {
		first, unused, ok = s.AbandonedInos()
		return ok
	}); err != nil || !found {
		return err
	}
	m := c.cfg.Meta.Map()

	// The range is released only once every target has removed the chunks. When a target returns or is marked out,
	// the new map wakes the collector.
	if slices.ContainsFunc(m.Targets, func(t placement.Target) bool { return t.State == placement.Down }) {
		return nil
	}
	if err := cluster.RemoveChunks(ctx, c.cfg.RPC, m, cluster.NotOut, unused...); err != nil {
		return err
	}

	// This command wakes the collector, whose next pass takes the next range.
	return c.term.Submit(ctx, &command.ReleaseInoRange{First: first})
}
