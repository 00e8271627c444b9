package publish

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/benchfs/benchfs/internal/job/store"
)

// Set is what the transactions with one [Transaction.Keep] have replaced or removed.
type Set struct {
	ID   string
	Time time.Time // of the first
}

// maxSets is above one because a job may be requeued and fail a few times before its owner looks.
const maxSets = 5

// reversePrefix starts the id of a set that [Undo] has kept.
const reversePrefix = "undo-"

func (it item) isKept() bool { return it.holder == holderKept && !it.foreign }

func listSets(items []item) (sets []Set) {
	for _, it := range items {
		if it.isKept() && !slices.ContainsFunc(sets, func(s Set) bool { return s.ID == it.keep }) {
			sets = append(sets, Set{ID: it.keep, Time: time.Unix(0, parseTime(it.id))})
		}
	}
	return sets
}

// ListKept returns this user's sets, oldest first.
func (d *Dest) ListKept(ctx context.Context) ([]Set, error) {
	items, err := d.listItems(ctx)
	return listSets(items), d.wrap(err)
}

// ListOwnKept returns the sets of this job, with those of its predecessors, oldest first.
func (d *Dest) ListOwnKept(ctx context.Context) ([]Set, error) {
	items, err := d.listItems(ctx)
	items = slices.DeleteFunc(items, func(it item) bool {
		return it.job != d.lockFile.job || strings.HasPrefix(it.keep, reversePrefix)
	})
	return listSets(items), d.wrap(err)
}

// Drop deletes a set, if it exists.
func (d *Dest) Drop(ctx context.Context, keep string) error {
	if d.isPending() && d.current.Undoes {
		return d.wrap(errPending) // it still reads from the set
	}

	items, err := d.listItems(ctx)
	if err != nil {
		return d.wrap(err)
	}

	// The check follows the listing, so that a fenced job cannot drop what its successor has added to the set.
	if err := d.CheckOwner(ctx); err != nil {
		return err
	}

	if d.history.set == keep {
		d.history = newHistory(keep)
	}

	// The oldest goes first. The others follow it, so no undo uses what an interruption leaves of them.
	for _, it := range items {
		if !it.isKept() || it.keep != keep {
			continue
		}

		// The rename comes first, so that no undo finds a kept transaction with some of its files missing.
		if err := d.backend.handOver(ctx, it, holderNone); ignoreSuperseded(err) != nil {
			return d.wrap(err)
		}
		_ = d.backend.destroy(ctx, it.heldBy(holderNone)) // see txn.release
	}
	return nil
}

// Expire drops the sets that are no longer needed. Those of drains go only through a drain: all but the newest five,
// and if it has succeeded and published something, all that existed when it opened the destination. The same holds for
// a set of a plain stage-out, through any job, but only once its files have been replaced again.
func (d *Dest) Expire(ctx context.Context, succeeded bool) error {
	items, err := d.listItems(ctx)
	if err != nil {
		return d.wrap(err)
	}

	// A plain stage-out must not drop the set of a drain, which may be running.
	items = slices.DeleteFunc(items, func(it item) bool { return it.job.isDrain() && !d.lockFile.job.isDrain() })
	sets := listSets(items)

	for i, set := range sets {
		isOld := i < len(sets)-maxSets || succeeded && slices.Contains(d.recovery.Kept, set)
		if !isOld {
			continue
		}

		// The tasks of a job array share a destination, and the end of one says nothing about the files of another.
		isNeeded := slices.ContainsFunc(items, func(it item) bool {
			return it.isKept() && it.keep == set.ID && !it.job.isDrain() && d.hasReplacement(ctx, it)
		})
		if isNeeded {
			continue
		}

		if err := d.Drop(ctx, set.ID); err != nil {
			return err
		}
	}
	return nil
}

// hasReplacement reports whether the destination may still show a file by which a kept transaction has replaced one.
func (d *Dest) hasReplacement(ctx context.Context, it item) bool {
	t, err := d.loadKept(ctx, it)
	if err != nil {
		return true
	}

	return slices.ContainsFunc(t.Steps, func(s step) bool {
		if s.Kept == None {
			return false
		}

		found, err := t.stat(ctx, s.Path)
		return err != nil || found.hasVersion(s.New)
	})
}

// Undo is [Revert] for one destination. It returns [ErrNotKept] if that lacks the set.
func (d *Dest) Undo(ctx context.Context, keep string) (Result, error) {
	results, err := Revert(ctx, keep, d)
	if err != nil {
		return Result{}, err
	}

	if results[0].Versions == nil {
		return Result{}, d.wrap(ErrNotKept)
	}
	return results[0], nil
}

// Revert takes destinations back to their states before a set, in one commit, and drops the set. One that lacks it has
// a zero result. Errors are those of [Commit]; a caller that resumes the commit must drop the set itself.
func Revert(ctx context.Context, keep string, dests ...*Dest) ([]Result, error) {
	var plans []*plan
	for _, d := range dests {
		// Unlike Undo, this does not allow for edits. The job takes all that comes back for its own work, and would
		// later destroy a file of the owner among it.
		p := &plan{dest: d, job: d.lockFile.job}
		h, err := d.loadHistory(ctx, keep)
		if err == nil {
			err = p.addUndo(h)
		}
		if err != nil && !errors.Is(err, ErrNotKept) {
			return nil, d.explain(ctx, err)
		}

		plans = append(plans, p)
	}

	results, err := commitPlans(ctx, plans...)
	if err != nil {
		return nil, err
	}

	// The set goes only now, since the commit or its recovery reads from it.
	for i, d := range dests {
		if !plans[i].Undoes {
			results[i] = Result{}
		}

		d.history = newHistory("")
		_ = d.Drop(ctx, keep) // the caller must learn that the state has changed; the set expires later
	}
	return results, nil
}

// loadHistory reads what an undo of a set has to reverse. Later sets build on it, and so are included, except for those
// of other plain stage-outs, which share the destination but not their files.
func (d *Dest) loadHistory(ctx context.Context, keep string) (*history, error) {
	items, err := d.listItems(ctx)
	if err != nil {
		return nil, err
	}

	first := slices.IndexFunc(items, func(it item) bool { return it.isKept() && it.keep == keep })
	if first < 0 {
		return nil, ErrNotKept
	}

	h := newHistory(keep)
	added := map[string]bool{"": true}
	for _, it := range items[first:] {
		if !it.isKept() || it.keep != keep && !items[first].job.excludes(it.job) {
			continue
		}

		t, err := d.loadKept(ctx, it)
		if err != nil {
			return nil, err
		}

		// An interrupted Drop has removed its predecessor, which had the first versions of its files.
		if !added[t.Follows] {
			continue
		}

		pinned := map[int]bool{}
		for k := range t.Patches {
			pin, err := t.stat(ctx, t.joinIndexed(pinKind, k))
			if err != nil {
				return nil, err
			}
			pinned[k] = pin != nil
		}

		h.add(it.id, t.locate(it), &t.record, pinned)
		added[it.id] = true
	}

	if !added[items[first].id] {
		return nil, ErrNotKept
	}
	return h, nil
}

func (p *plan) addUndo(h *history) error {
	p.Exact = true
	p.Undoes = true
	return p.addSteps(h.reverse())
}

// allowForEdits changes h where the owner's edit has taken the place of the version that an undo would bring back. The
// edited file gets its name back if it has lost it in a conflict. Otherwise the path stays as it is, and is returned.
func (d *Dest) allowForEdits(ctx context.Context, h *history) ([]Conflict, error) {
	names := slices.Sorted(maps.Keys(h.files))
	isLost := make([]bool, len(names))
	conflicts := make([]string, len(names))
	displaced := make([]*entry, len(names))

	inspect := func(i int) (err error) {
		o := h.files[names[i]]
		if o.attrs != nil {
			// Only the overwritten ranges of a patched file are kept, and they fit no other version.
			base, err := d.backend.stat(ctx, o.base.Path)
			if err != nil {
				return err
			}
			isLost[i] = !base.hasVersion(o.base.Version)
		}

		// A conflict name follows from the transaction's id, so it is found even if a kill has lost the report of it.
		if isLost[i] || o.base.Path == "" {
			conflicts[i] = d.nameConflict(names[i], o.lastID)
			displaced[i], err = d.backend.stat(ctx, conflicts[i])
		}
		return err
	}

	err := forEach(ctx, len(names), func(i int) error {
		// Only a transaction may unlock a directory. It checks the bases again.
		if err := inspect(i); !store.IsDenied(err) {
			return err
		}
		return nil
	})
	if err != nil {
		return nil, err
	}

	var left []Conflict
	for i, name := range names {
		if conflicts[i] != "" && h.reclaim(name, conflicts[i], displaced[i]) {
			continue
		}
		if isLost[i] {
			delete(h.files, name)
			left = append(left, Conflict{Path: name})
		}
	}
	return left, nil
}

func (d *Dest) loadKept(ctx context.Context, it item) (*txn, error) {
	t := &txn{backend: d.backend, dest: d, item: it}
	found, err := load(ctx, t.backend, t.join(doneFile), &t.record)
	if err == nil && !found {
		err = fmt.Errorf("%s is missing", t.join(doneFile))
	}
	return t, err
}

// pinPatched links the files to which reverse patches apply into their sets. This job then leaves those inodes as they
// are, whether or not it keeps anything itself. Errors are ignored: an undo detects a file that has changed.
func (d *Dest) pinPatched(ctx context.Context) {
	tr, ok := d.backend.(*tree)
	if !ok {
		return
	}

	// The newest transaction comes first, since only the last change of a path has produced the file that is there. The
	// additional link makes canPatch refuse it.
	items, _ := d.listItems(ctx)
	changedLater := map[string]bool{}
	for _, it := range slices.Backward(items) {
		if !it.isKept() {
			continue
		}

		t, err := d.loadKept(ctx, it)
		if err != nil {
			return
		}

		for k, p := range t.Patches {
			s := t.Steps[p.To]
			if !p.Applied || changedLater[s.Path] {
				continue
			}

			found, _ := tr.stat(ctx, s.Path)
			if found.hasVersion(s.New) && tr.link(s.Path, t.joinIndexed(pinKind, k)) == nil {
				_ = tr.syncDir(it.path())
			}
			changedLater[s.Path] = true
		}

		for _, s := range t.Steps {
			changedLater[s.Path] = changedLater[s.Path] || !s.Stays
		}
	}
}

// Undone is the outcome of [Undo].
type Undone struct {
	ID        string // the set that has been undone
	Reverse   string // the set whose undo reverses this one
	Conflicts []Conflict
}

// Undo brings back what a set has replaced or removed, and removes what it has added. It destroys nothing, since it
// keeps a set of its own. An empty id means the newest set of a job. If the set is a drain's, a drain that is running
// there stops with [ErrSuperseded]. Undo returns [ErrNotKept] if there is no such set.
func Undo(ctx context.Context, location store.Location, id string) (Undone, error) {
	d, items, err := attach(ctx, location)
	if err != nil {
		return Undone{}, err
	}
	if d == nil {
		return Undone{}, fmt.Errorf("%s: %w", location, ErrNotKept)
	}

	undone, err := d.undoForUser(ctx, items, id)
	return undone, errors.Join(err, d.Close(ctx, false))
}

func (d *Dest) undoForUser(ctx context.Context, items []item, id string) (Undone, error) {
	// The set is chosen first, so that a mistyped id does not stop a job. Its commit may still need recovery.
	var chosen item
	for _, it := range items {
		isWanted := it.keep == id || id == "" && !strings.HasPrefix(it.keep, reversePrefix)
		if !isWanted || it.keep == "" || it.foreign || it.holder == holderNone {
			continue
		}

		found, err := d.backend.stat(ctx, d.backend.locate(it)+"/"+recordFile)
		if err != nil {
			return Undone{}, d.wrap(err)
		}
		if found != nil {
			chosen = it
		}
	}
	if chosen.keep == "" {
		return Undone{}, d.wrap(ErrNotKept)
	}

	isRival := func(job jobID) bool { return job == toolJob || chosen.job.excludes(job) }
	if err := d.evict(ctx, items, isRival); err != nil {
		return Undone{}, d.wrap(err)
	}

	// The history is read only now, since the eviction may have completed a transaction of the set.
	h, err := d.loadHistory(ctx, chosen.keep)
	if err != nil {
		return Undone{}, d.wrap(err)
	}
	left, err := d.allowForEdits(ctx, h)
	if err != nil {
		return Undone{}, d.wrap(err)
	}

	p := &plan{dest: d, job: chosen.job, keep: reversePrefix + newTimeTag()}
	if err := p.addUndo(h); err != nil {
		return Undone{}, d.wrap(err)
	}

	results, err := commitPlans(ctx, p)
	if err != nil {
		return Undone{}, err
	}

	conflicts := slices.Concat(d.recovery.Conflicts, left, results[0].Conflicts)
	return Undone{ID: chosen.keep, Reverse: p.keep, Conflicts: conflicts}, nil
}
