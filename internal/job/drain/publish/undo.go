package publish

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"slices"
	"strings"

	planner "github.com/benchfs/benchfs/internal/job/drain/plan"
	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/blocksum"
)

// reversePrefix starts the id of a set that [Undo] has kept.
const reversePrefix = "undo-"

// Undone is the outcome of [Undo].
type Undone struct {
	ID        string // the set that has been undone
	Reverse   string // the set whose undo reverses this one
	Conflicts []Conflict
	Lost      []string // paths that are left as they are, because their old versions no longer exist
	IsPartial bool     // the set lacks its first transactions, whose changes therefore stay
	HasGap    bool     // other paths may have changed since the set was made, and those changes stay
	Warnings  []string // as in [Recovery]; also set if the undo fails
}

// Undo brings back what a set has replaced or removed, and removes what it has added. It destroys nothing, since it
// keeps a set of its own. An empty id means the newest set of a job. If the set is a drain's, a drain that is running
// there stops with [ErrSuperseded]. Undo returns [ErrNotKept] if there is no such set, and [ErrInUse] if it would
// change the files of any other running drain.
func Undo(ctx context.Context, location store.Location, id string) (Undone, error) {
	d, items, err := attach(ctx, location)
	if err != nil {
		return Undone{}, err
	}
	if d == nil {
		return Undone{}, fmt.Errorf("%s: %w", location, ErrNotKept)
	}

	d.collectWarnings()
	undone, err := d.undo(ctx, items, id)
	undone.Warnings = d.recovery.Warnings
	return undone, errors.Join(err, d.Close(ctx, false))
}

func (d *Dest) undo(ctx context.Context, items []item, id string) (Undone, error) {
	// The set is chosen first, so that a mistyped id does not stop a job.
	chosen, err := d.chooseSet(ctx, items, id)
	if err != nil {
		return Undone{}, d.wrap(err)
	}

	isRival := func(job jobID) bool { return job == toolJob || chosen.job.excludes(job) }
	if err := d.evict(ctx, items, isRival); err != nil {
		return Undone{}, d.wrap(err)
	}

	// The sets are read again, since the eviction may have completed a transaction of one.
	s, err := d.loadSince(ctx, chosen)
	if err != nil {
		return Undone{}, d.wrap(err)
	}
	if err := d.checkNestedUndo(ctx, s); err != nil {
		return Undone{}, d.wrap(err)
	}
	lost, err := d.findOldContents(ctx, s)
	if err != nil {
		return Undone{}, d.wrap(err)
	}

	p := &plan{dest: d, job: chosen.job}
	p.Keep = reversePrefix + newTimeTag()
	p.Exact = true
	p.Undoes = true
	if err := p.addSteps(s.planUndo()); err != nil {
		return Undone{}, d.wrap(err)
	}

	results, err := commitPlans(ctx, p)
	if err != nil {
		return Undone{}, err
	}

	conflicts := slices.Concat(d.recovery.Conflicts, results[0].Conflicts)
	return Undone{
		ID: chosen.id, Reverse: p.Keep, Conflicts: conflicts, Lost: lost, IsPartial: s.IsPartial, HasGap: s.hasGap,
	}, nil
}

var (
	errNoReverseSet = errors.New("no room to keep the files that the undo replaces")
	errUndoCanceled = errors.New("nothing has been changed")
)

// cancelUndo aborts an undo that has a record, but has not begun its steps. It may neither destroy files nor remove old
// versions to make room, so it would otherwise keep all jobs from starting. After a kill, a recovery tries it again.
func (t *txn) cancelUndo(ctx context.Context, cause error) error {
	if err := t.dest.removeKept(ctx, t.setItem()); err != nil {
		return err
	}

	// This only locks the directories again that start has unlocked.
	if t.tree != nil {
		err := t.forEachDirUpward(ctx, func(d *dirState) error {
			return t.finishDir(ctx, t, &dirStep{Path: d.Path, Existed: d.Existed, Old: d.Old}, d.Path)
		})
		if err != nil {
			return err
		}
	}

	if err := t.abort(ctx); err != nil {
		return err
	}
	return fmt.Errorf("%w; %w", cause, errUndoCanceled)
}

// mayBeUndoing is false only if the destination is known to have no unfinished undo.
func (d *Dest) mayBeUndoing(ctx context.Context) bool {
	items, err := d.listItems(ctx)
	return err != nil || slices.ContainsFunc(items, func(it item) bool {
		if !it.isOpen() || it.foreign {
			return false
		}
		t := newTxn(d, it)
		return t.readState(ctx) != nil || t.Undoes && !t.applied
	})
}

func (d *Dest) chooseSet(ctx context.Context, items []item, id string) (item, error) {
	sets, err := d.loadSets(ctx, items)
	if err != nil {
		return item{}, err
	}

	var candidates []item
	for _, k := range describeSets(sets) {
		candidates = append(candidates, k.item)
	}

	// The newest set may come into being only through a recovery.
	for _, it := range items {
		if !it.isOpen() || it.foreign {
			continue
		}

		t := newTxn(d, it)
		if err := t.readState(ctx); err != nil {
			return item{}, err
		}
		if t.Keep != "" {
			candidates = append(candidates, t.setItem())
		}
	}

	for _, it := range slices.Backward(candidates) {
		if it.id == id || id == "" && !strings.HasPrefix(it.id, reversePrefix) {
			return it, nil
		}
	}
	return item{}, ErrNotKept
}

// loadSince returns a set together with the later ones, which build on it. Those of other plain stage-outs are left
// out, since they share the destination but not their files.
func (d *Dest) loadSince(ctx context.Context, chosen item) (*set, error) {
	sets, _, err := d.loadKept(ctx, func(it item) bool { return it.id == chosen.id || chosen.job.excludes(it.job) })
	if err != nil {
		return nil, err
	}

	first := slices.IndexFunc(sets, func(s *set) bool { return s.item.id == chosen.id && s.First != "" })
	if first < 0 {
		return nil, ErrNotKept
	}
	if sets[first].isCorrupt {
		return nil, fmt.Errorf("the index of the old versions is corrupt; take the files from %s", chosen.dir())
	}
	if sets[first].InS3 != d.location.IsS3() {
		return nil, fmt.Errorf("it has been copied between S3 and a directory; take the files from %s", chosen.dir())
	}

	all := newSet(chosen)
	all.IsPartial = sets[first].IsPartial
	for _, s := range sets[first:] {
		all.hasGap = all.hasGap || s.isCorrupt
		for _, f := range s.Files {
			all.addFile(f)
		}
		for _, dir := range s.Dirs {
			all.addDir(dir)
		}
	}

	// Plain stage-outs share their destination with other jobs on purpose.
	if all.hasGap || !chosen.job.isDrain() {
		return all, nil
	}

	// A later job keeps no set if it is killed, and sets expire. So the outcome of the undo is predicted from the
	// manifest, and compared with the state that the chosen set has noted.
	outcome, err := d.ReadManifest(ctx)
	if errors.Is(err, manifest.ErrCorrupt) {
		all.hasGap = true // the old versions are usable all the same
		return all, nil
	} else if err != nil {
		return nil, err
	}
	for name, f := range all.Files {
		if f.Version == None {
			delete(outcome, name)
		} else {
			outcome[name] = *cmp.Or(f.Recorded, &f.Entry)
		}
	}
	for name, dir := range all.Dirs {
		if dir.Existed {
			outcome[name] = manifest.Entry{Mode: fs.ModeDir | dir.Old.Mode}
		} else if outcome[name].Mode.IsDir() {
			delete(outcome, name)
		}
	}
	all.hasGap = sets[first].hashOthers(outcome) != sets[first].OthersHash
	return all, nil
}

// findOldContents points each Copy in s to a file that starts with the old contents. It takes the paths for which there
// is none out of s, and returns them.
func (d *Dest) findOldContents(ctx context.Context, s *set) (lost []string, _ error) {
	names := slices.Sorted(maps.Keys(s.Files))
	isLost := make([]bool, len(names))

	err := forEach(ctx, len(names), func(i int) error {
		f := s.Files[names[i]]
		if f.Appended {
			f.Copy = Name{Path: f.Path, Version: f.Now}
		}
		if !isLocal(f.Copy.Path) {
			isLost[i] = f.Version != None
			return nil
		}

		// Only a transaction may unlock a directory. It checks the versions again.
		found, err := d.backend.stat(ctx, f.Copy.Path)
		if !f.Doubtful && (store.IsDenied(err) || found.hasVersion(f.Copy.Version)) {
			return nil
		}
		if !found.isFile() {
			isLost[i] = true
			return ignoreDenied(err)
		}

		// A later job has changed the file, or the destination has been copied without its times.
		f.Copy.Version = found.version
		isIntact, err := d.startsWith(ctx, found, f)
		isLost[i] = !isIntact
		return ignoreDenied(err)
	})

	for i, name := range names {
		if isLost[i] {
			delete(s.Files, name)
			lost = append(lost, name)
		}
	}
	return lost, err
}

// startsWith reports whether a file of an unexpected version starts with the contents of old.
func (d *Dest) startsWith(ctx context.Context, found *entry, old *oldFile) (bool, error) {
	isRegular := found.Mode.IsRegular()
	hasSums := old.Sums.Size() == old.Size
	switch {
	case found.Size < old.Size:
		return false, nil
	case isRegular && old.Size == 0:
		return true, nil
	case !isRegular || !hasSums:
		// Nothing can be compared. A copy in a set is trusted, since no job writes there, unless the file had changed
		// before it was copied. A file among the results may have been rewritten.
		isTrustedCopy := !old.Appended && !old.Doubtful
		return isTrustedCopy && found.Size == old.Size, nil
	}

	block := make([]byte, min(old.Size, blocksum.BlockBytes))
	for off := int64(0); off < old.Size; off += blocksum.BlockBytes {
		block = block[:min(old.Size-off, blocksum.BlockBytes)]
		err := readAt(ctx, d.backend, found.Path, block, off)
		if err != nil || blocksum.Sum(block) != old.Sums.Find(off) {
			return false, err
		}
	}
	return true, nil
}

// planUndo returns the changes that lead back to the state before s.
func (s *set) planUndo() (sources []*source, dirs []Dir, removals []Name) {
	// have gives no attributes, so that each path is published: it may have changed since, and a version does not
	// cover modes and links.
	var have, want []manifest.Entry
	for name, f := range s.Files {
		if f.Now != None {
			have = append(have, manifest.Entry{Path: name, Size: -1, Version: f.Now})
		}
		if f.Version != None {
			want = append(want, f.Entry)
		}
	}
	steps := planner.Between(have, want)

	for _, links := range steps.Files {
		f := s.Files[links[0].Path]
		file := File{Mode: f.Mode, Mtime: f.Mtime, Size: f.Size, Sums: f.Sums, Base: f.Copy}
		for _, link := range links {
			file.Names = append(file.Names, s.Files[link.Path].expect())
		}
		sources = append(sources, &source{File: file, from: f.Copy.Path, old: f})
	}
	for _, e := range steps.Removals {
		removals = append(removals, s.Files[e.Path].expect())
	}

	// The steps change the mtimes of directories, so all of them get their attributes again.
	for name, d := range s.Dirs {
		if d.Existed {
			dirs = append(dirs, Dir{Path: name, Mode: d.Old.Mode, Mtime: d.Old.Mtime})
		} else {
			removals = append(removals, Name{Path: name, Version: Directory})
		}
	}
	return sources, dirs, removals
}

// expect returns what an undo may replace without a conflict.
func (f *oldFile) expect() Name { return Name{Path: f.Path, Version: f.Now, Sums: f.NowSums} }
