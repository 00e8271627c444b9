package round

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/benchfs/benchfs/internal/job/drain/plan"
	"github.com/benchfs/benchfs/internal/job/drain/release"
	"github.com/benchfs/benchfs/internal/job/drain/space"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
)

// ErrRetry means that a round has failed for a reason that is now gone. The caller should take another snapshot at
// once.
var ErrRetry = release.ErrRetry

// Round is one snapshot on its way to the destinations. An engine has one at a time, which the caller must close.
type Round struct {
	engine     *Engine
	snapshot   *snapshot.Snapshot
	parts      []*part
	holds      holds
	remaining  atomic.Int64
	hasFailed  bool // the job had, by the time of the snapshot
	isPrepared bool
	isStaged   bool
	isClosed   bool // the snapshot has ended

	reasons    []string // why the state is not whole, apart from files that cannot be staged
	mayRecover bool     // one of those may go away by itself
}

// TakeSnapshot starts a round of the drains. It first completes a commit that has failed half way. The error
// may be a [snapshot.BusyError] or [ErrRetry], and matches [fs.ErrNotExist] if a drained directory is absent.
func (e *Engine) TakeSnapshot(ctx context.Context) (*Round, error) {
	if err := e.turn.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer e.turn.Release(1)

	e.salvageable = true
	if err := e.completePending(ctx); err != nil {
		return nil, err
	}
	c, err := e.takeSnapshot(ctx, e.watch.Load(), false)
	if err != nil {
		return nil, err
	}

	r := &Round{engine: e, snapshot: c, hasFailed: e.failed.Load()}

	// A snapshot does not show the writes that have failed on a dead mount, although it may have the marker that
	// another node has written afterwards. If all mounts are still alive now, it precedes any such failure.
	if err := e.checkMounts(ctx); err != nil {
		r.Close(ctx)
		return nil, fmt.Errorf("%w. The destination keeps its last complete snapshot", err)
	}
	if err := r.planDrains(ctx); err != nil {
		r.Close(ctx)
		return nil, err
	}
	e.hasRound.Store(true)
	return r, nil
}

// takeSnapshot brings the tree up to a new snapshot of w, whose first roots are those of the drains.
func (e *Engine) takeSnapshot(ctx context.Context, w *snapshot.Watch, force bool) (*snapshot.Snapshot, error) {
	e.applyBadCopies()
	c, err := w.Take(ctx, snapshot.Options{Force: force})
	if err != nil {
		return nil, err
	}

	// The watch reports these changes only once, so nothing that can fail comes before they are noted.
	diff := plan.Diff{Roots: c.Roots, Full: c.Full, Inodes: c.Inodes, Dentries: c.Dentries}
	if err := e.tree.Apply(diff); err != nil {
		// The tree is of no use now. A new watch starts with a full diff.
		_ = c.Close(ctx)
		_ = e.watch.Swap(snapshot.NewWatch(e.volume, e.listDrainRoots())).Close(ctx)
		return nil, err
	}
	for _, o := range e.drains {
		o.planner.Note(diff)
	}

	// A full diff is as large as the tree, and would stay in memory for the whole round.
	c.Inodes = nil
	c.Dentries = nil
	return c, nil
}

// planDrains gives the round a part for each drain, and prepares it for staging.
func (r *Round) planDrains(ctx context.Context) error {
	e := r.engine

	// Priming may have failed, and the manifest need not have the chunks of all files.
	if r.snapshot.Full {
		e.learnChunks(ctx, r.snapshot)
	}

	for _, o := range e.drains {
		e.completeCheck(ctx, o)
		p := &part{output: o}
		if err := e.planDrain(p); err != nil {
			return o.wrapError(err)
		}
		r.parts = append(r.parts, p)
	}
	r.findLosses()
	return r.prepare(ctx)
}

// Pause returns for how long the snapshot has held up writers.
func (r *Round) Pause() time.Duration { return r.snapshot.Pause }

// IsEmpty reports whether the destinations already have the round's state. Only a commit reveals whether that is whole.
func (r *Round) IsEmpty() bool {
	for _, p := range r.parts {
		if !p.isEmpty() {
			return false
		}
	}
	return true
}

// TakeInventory is [plan.Tree.TakeInventory] for the round's snapshot. It needs no turn, since only the next snapshot
// changes the tree.
func (r *Round) TakeInventory(m *placement.Map, open map[posix.Ino]bool) space.Inventory {
	return r.engine.tree.TakeInventory(m, open)
}

// Remaining returns the bytes that have yet to be staged. It may be called at any time.
func (r *Round) Remaining() int64 { return r.remaining.Load() }

// Close ends the round. What it has staged without committing stays for the next one.
func (r *Round) Close(ctx context.Context) {
	r.endSnapshot(ctx)
	r.engine.hasRound.Store(false)
}

func (r *Round) endSnapshot(ctx context.Context) {
	if !r.isClosed {
		r.isClosed = true
		_ = r.snapshot.Close(ctx)
	}
}

// releaseBytes is how much copied data a round releases at a time. Each release is a Raft commit, which is a small cost
// beside that of copying a range.
const releaseBytes = store.RangeBytes

// holds tracks which files a snapshot must still hold. A held file that the job overwrites or removes takes up space.
type holds struct {
	mu    sync.Mutex
	reads map[posix.Ino]int // that are outstanding
	done  []posix.Ino       // not yet released
	bytes int64             // of done
}

// finishRead notes that one read of a file has ended, and returns the files to release now.
func (h *holds) finishRead(ino posix.Ino, size int64) []posix.Ino {
	h.mu.Lock()
	defer h.mu.Unlock()

	h.reads[ino]--
	if h.reads[ino] > 0 {
		return nil
	}
	h.done = append(h.done, ino)
	h.bytes += size
	if h.bytes < releaseBytes {
		return nil
	}

	done := h.done
	h.done = nil
	h.bytes = 0
	return done
}
