package metaserver

import (
	"context"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// maxOwnerWatches limits the watches of one restricted credential, each of which can keep a listing of its trees in
	// memory. It estimates how many stage-outs one user runs at once. Further ones wait.
	maxOwnerWatches = 64

	// pollWait is how long an observation waits for the writers. A later response counts toward the next one. It is
	// half of the interval at which a drain observes.
	pollWait = 250 * time.Millisecond
)

// watchTable holds the watches of one term. Losing it costs each of them one full diff. The zero value is empty.
type watchTable struct {
	inUse      atomic.Bool                // there is a watch; commands skip all else if not
	turns      rpc.KeyLocks[wire.WatchID] // one snapshot of a watch at a time
	ownerTurns rpc.KeyLocks[string]       // one snapshot of a restricted credential at a time

	mu      sync.Mutex // guards the rest, and the fields of the watches
	watches map[wire.WatchID]*watch
	journal journal
	frozen  map[uint64]frozenSnapshot // by ID, from the command until its handler takes it
	sizes   map[posix.Ino]int64       // of files, from a poll until their next report or truncation
}

// snapshotPoint is where a diff can start.
type snapshotPoint struct {
	id       uint64 // 0 if there has been no snapshot
	position uint64 // in the journal
	roots    []posix.Ino
}

// frozenSnapshot is the state right after the command of a snapshot.
type frozenSnapshot struct {
	state    *state.Frozen
	epoch    placement.Epoch
	position uint64
}

// watch is what the leader remembers between the requests of a watch. Any reply can be lost, so a position counts as
// delivered only when the next request says so.
type watch struct {
	owner string // the restricted credential, if any

	gateLimit time.Duration // for the next snapshot, if above minGateLimit; guarded by the turn of the watch

	base        snapshotPoint // the last snapshot that the client is known to have
	latest      snapshotPoint
	snapshotSeq uint64                   // of the request that took latest
	pages       []wire.TakeSnapshotReply // its diff, until the client uses the snapshot

	observeSeq       uint64 // of the last observation, or 0
	observeFrom, end uint64 // the positions that it covered
	changedAt        uint64 // position after the last change that an observation has found in the trees
}

// record adds a command's modifications to the journal. It runs in the state machine's goroutine, so the state that
// it freezes is exactly that of the snapshot.
func (t *watchTable) record(meta *metadata.Service, touched []state.Modification) {
	if !t.inUse.Load() {
		return
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	for i := range touched {
		switch m := &touched[i]; {
		case m.Snapshot:
			// The read fails only if the service has. The handler then finds no state.
			t.frozen[m.Version], _ = metadata.ReadLocal(meta, func(s *state.State) frozenSnapshot {
				return frozenSnapshot{state: s.Freeze(), epoch: s.Map().Epoch, position: t.journal.end()}
			})
		case m.Repaired:
			t.journal.addGap()
		case !m.Returned:
			if m.Written || m.Events&snapmeta.Truncated != 0 {
				delete(t.sizes, m.Ino)
			}
			t.journal.add(state.Change{
				Ino: m.Ino, Parent: m.Parent, Name: strings.Clone(m.Name), Child: m.Child,
				Grown: m.Grown, Events: m.Events, Written: m.Written,
			})
		}
	}
}

// recordWrites adds a session's response to a poll.
func (t *watchTable) recordWrites(files []snapmeta.InodeActivity) {
	if len(files) == 0 || !t.inUse.Load() {
		return
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	for _, f := range files {
		t.journal.add(state.Change{Ino: f.Ino, Grown: f.Grown, Events: f.Events, Written: true})
		t.sizes[f.Ino] = max(t.sizes[f.Ino], f.Size)
	}
}

// open returns the watch of a request, which it adds if necessary.
func (t *watchTable) open(r *wire.WatchRequest, owner string) (*watch, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if w := t.watches[r.Watch]; w != nil {
		if r.Since != 0 && r.Since == w.latest.id {
			w.base = w.latest
		}
		return w, nil
	}

	owned := 0
	for _, w := range t.watches {
		if owner != "" && w.owner == owner {
			owned++
		}
	}
	if owned >= maxOwnerWatches {
		return nil, wire.Busy("this credential already has %d stage-outs under way; wait for some to end", owned)
	}

	if len(t.watches) == 0 {
		t.watches = map[wire.WatchID]*watch{}
		t.frozen = map[uint64]frozenSnapshot{}
		t.sizes = map[posix.Ino]int64{}
		t.inUse.Store(true)
	}
	w := &watch{owner: owner, base: snapshotPoint{position: t.journal.end()}}
	t.watches[r.Watch] = w
	return w, nil
}

// prune removes the watches that have ended, and the changes that the others no longer need.
func (t *watchTable) prune(hasEnded func(wire.WatchID) bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	needed := t.journal.end()
	for id, w := range t.watches {
		if hasEnded(id) {
			delete(t.watches, id)
			continue
		}
		needed = min(needed, w.base.position)
		if w.observeSeq != 0 {
			needed = min(needed, w.observeFrom)
		}
	}
	t.journal.trim(needed)

	if len(t.watches) == 0 {
		t.inUse.Store(false)
		t.journal.addGap()
		clear(t.frozen)
		clear(t.sizes)
	}
}

// pruneWatches is the background job that removes the watches of ended sessions.
func (l *leader) pruneWatches(ctx context.Context) error {
	return l.cfg.Meta.View(ctx, metadata.Local, func(s *state.State) error {
		l.watches.prune(func(id wire.WatchID) bool { return !s.HasSession(id.Session) })
		return nil
	})
}

// openWatch begins a request of a watch. It returns ESTALE if the session has ended.
func (l *leader) openWatch(ctx context.Context, r *wire.WatchRequest) (*watch, error) {
	if err := rpc.Park(ctx); err != nil {
		return nil, err
	}
	if err := wire.RequireFeature(l.cfg.Meta.Map(), version.FeatureSnapshots); err != nil {
		return nil, err
	}

	var owner string
	err := l.term.Read(ctx, func(s *state.State) syscall.Errno {
		var live bool
		owner, live = s.SessionOwner(r.Watch.Session)
		if !live {
			return syscall.ESTALE
		}
		return 0
	})
	if err != nil {
		return nil, err
	}
	return l.watches.open(r, owner)
}

// observe serves [wire.Observe].
func (l *leader) observe(ctx context.Context, r *wire.WatchRequest) (*snapmeta.Activity, error) {
	w, err := l.openWatch(ctx, r)
	if err != nil {
		return nil, err
	}

	// Writes bypass the leader, and are not reported while a file stays open. A poll costs their mounts one message,
	// but neither a flush nor a commit. Queued operations need none, since they are committed within moments.
	blockers, err := l.listBlockers(r.Roots)
	if err != nil {
		return nil, err
	}
	writers := slices.DeleteFunc(blockers, func(b state.Blocker) bool { return b.Dir })
	polling, cancel := context.WithTimeout(ctx, pollWait)
	defer cancel()
	silent := l.sendStep(wire.StepPoll, writers).await(polling)

	// The state is read after the journal, so that it has every inode that the changes have created.
	from, changes, complete := l.watches.beginObservation(w, r.Seq)
	frozen, err := metadata.ReadLocal(l.cfg.Meta, (*state.State).Freeze)
	if err != nil {
		return nil, err
	}
	found, err := frozen.Observe(r.Roots, changes)
	if err != nil {
		return nil, err
	}

	l.watches.mu.Lock()
	defer l.watches.mu.Unlock()
	for i, a := range found.Inodes {
		if a.Open {
			found.Inodes[i].Size = max(a.Size, l.watches.sizes[a.Ino])
		}
	}

	// While a root is elsewhere, changes below it go unnoticed, so it counts as changed even after it has come back.
	if !complete || !slices.Equal(found.Roots, w.base.roots) {
		w.changedAt = max(w.changedAt, w.end)
	} else if found.Last >= 0 {
		w.changedAt = max(w.changedAt, from+uint64(found.Last)+1)
	}
	return &snapmeta.Activity{
		Changed:    w.base.id == 0 || w.changedAt > w.base.position || len(silent) > 0,
		Incomplete: !complete || len(found.Inodes) > wire.MaxSnapshotInodes,
		Inodes:     found.Inodes[:min(len(found.Inodes), wire.MaxSnapshotInodes)],
	}, nil
}

// beginObservation returns the changes that the client has not seen, and the position of the first.
func (t *watchTable) beginObservation(w *watch, seq uint64) (from uint64, _ []state.Change, complete bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	inherited := w.observeSeq == 0 && seq > 1 // an earlier leader or session has served the others
	switch {
	case w.observeSeq == 0:
		w.observeFrom = w.base.position
	case seq > w.observeSeq:
		w.observeFrom = w.end
	}
	w.observeSeq = max(w.observeSeq, seq)
	w.end = t.journal.end()

	changes, complete := t.journal.read(w.observeFrom, w.end)
	return w.observeFrom, changes, complete && !inherited
}
