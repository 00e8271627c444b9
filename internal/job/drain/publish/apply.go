package publish

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"path"
	"slices"
	"strings"
	"sync"
	"syscall"

	"github.com/benchfs/benchfs/internal/job/store"
)

// maxAttempts bounds how often a step starts again because its path has changed under it, or a conflict name is taken.
// Each attempt follows the success of another process, such as a task of the same job array.
const maxAttempts = 100

func retryRaces(name string, f func() error) error {
	err := errRaced
	for i := 0; i < maxAttempts && errors.Is(err, errRaced); i++ {
		err = f()
	}

	if err != nil {
		return fmt.Errorf("publish %q: %w", name, err)
	}
	return nil
}

// dirState is what this process has done about a directory.
type dirState struct {
	*dirStep
	mu     sync.Mutex // taken before that of the parent
	exists bool
	whole  bool // it has come with its contents
}

// apply changes the destination as the record says. It may follow any part of an earlier apply.
func (t *txn) apply(ctx context.Context) error {
	if t.applied {
		return nil
	}

	defer t.reportLateRequests(ctx)

	t.index()
	t.learnLimits(ctx)
	if err := t.start(ctx); errors.Is(err, errNoReverseSet) {
		return t.cancelUndo(ctx, err)
	} else if err != nil {
		return err
	}

	// An outside reader should find a new checkpoint before the old one goes, so removals wait if they can.
	if err := t.removeNames(ctx, true); err != nil {
		return err
	}
	if err := t.installNames(ctx); err != nil {
		return err
	}
	if err := t.removeNames(ctx, false); err != nil {
		return err
	}
	if b, ok := t.backend.(*bucket); ok {
		if err := b.abortUploads(ctx, t); err != nil {
			return err
		}
	}
	if err := t.noteNewVersions(ctx); err != nil {
		return err
	}

	// Children come first, since their parent may lose its search permission.
	err := t.forEachDirUpward(ctx, func(d *dirState) error {
		return t.finishDir(ctx, t, d.dirStep, d.Path)
	})
	if err != nil {
		return err
	}

	if err := t.updateManifest(ctx); err != nil {
		return err
	}

	// From here on no step is repeated, so finish may delete their sources.
	if err := save(ctx, t.backend, t.join(doneFile), true); err != nil {
		return err
	}

	t.applied = true
	return nil
}

// start does what has to precede the first change of a name.
func (t *txn) start(ctx context.Context) error {
	if t.tree == nil {
		return t.keepOldVersions(ctx)
	}

	for _, level := range t.splitLevels() {
		err := forEach(ctx, len(level), func(i int) error { return t.tree.unlockDir(ctx, level[i].Path) })
		if err != nil {
			return err
		}
	}

	// The reserve is for the new results, so it is freed after the old versions have taken their space, unless there
	// is not even room to note that they have been given up.
	err := t.keepOldVersions(ctx)
	if err := ignoreMissing(t.tree.unlink(t.join(reserveFile))); err != nil {
		return err
	}
	if store.IsFull(err) && !errors.Is(err, errNoReverseSet) {
		err = t.keepOldVersions(ctx)
	}
	if err != nil {
		return err
	}

	return forEach(ctx, len(t.Steps), func(i int) error { return t.tree.patchLinked(ctx, t, i) })
}

func (t *txn) forEachDirUpward(ctx context.Context, f func(*dirState) error) error {
	for _, level := range slices.Backward(t.splitLevels()) {
		if err := forEach(ctx, len(level), func(i int) error { return f(t.dirs[level[i].Path]) }); err != nil {
			return err
		}
	}
	return nil
}

// runStep calls f until it has not lost a race.
func (t *txn) runStep(i int, f func() error) error {
	s := &t.Steps[i]
	if s.done {
		return nil
	}

	if err := beforeStep.Pass(); err != nil {
		return err
	}

	err := retryRaces(s.Path, f)
	s.done = err == nil
	return err
}

// installNames installs the files, oldest first, and creates the directories.
func (t *txn) installNames(ctx context.Context) error {
	// This many names take about a second if they are installed one at a time, in S3 or on a network file system.
	ordered := 10
	if t.tree != nil {
		ordered = 1000
	}

	// Each wave takes the older half of what is left. So there are few waves, and yet the newest names, which may
	// declare a checkpoint complete, follow all others.
	for rest := t.orderInstalls(); len(rest) > 0; {
		wave := rest[:max(1, (len(rest)-ordered)/2)]
		rest = rest[len(wave):]

		if err := forEach(ctx, len(wave), func(i int) error { return t.installFile(ctx, wave[i]) }); err != nil {
			return err
		}
	}

	return forEach(ctx, len(t.Dirs), func(i int) error {
		if !t.Dirs[i].Create {
			return nil
		}
		return t.ensureDir(ctx, t.dirs[t.Dirs[i].Path])
	})
}

// orderInstalls returns the steps that install a file. A new directory appears in the turn of its newest file.
func (r *record) orderInstalls() (order []int) {
	turns := make([]int, len(r.Steps))
	newest := map[string]int{}
	for i, s := range slices.Backward(r.Steps) {
		if s.Remove {
			continue
		}
		order = append(order, i)
		turns[i] = i

		if dir, _, inDir := strings.Cut(s.Slot, "/"); inDir {
			newest[dir] = max(newest[dir], i)
			turns[i] = newest[dir]
		}
	}

	slices.SortFunc(order, func(a, b int) int { return cmp.Or(turns[a]-turns[b], a-b) })
	return order
}

// ensureDir makes a directory exist.
func (t *txn) ensureDir(ctx context.Context, d *dirState) error {
	d.mu.Lock()
	defer d.mu.Unlock()

	if d.exists || d.Path == "." {
		return nil
	}

	parent := t.findParent(d.Path)
	if err := t.ensureDir(ctx, parent); err != nil {
		return err
	}

	if parent.whole {
		d.exists = true
		d.whole = true
		return nil
	}

	err := retryRaces(d.Path, func() error {
		found, err := t.statDir(ctx, d.Path)
		switch {
		case err != nil || found.isDir():
			return err
		case found == nil && t.tree == nil:
			return nil // a prefix exists through its objects
		case found == nil:
			d.whole, err = t.tree.makeDir(ctx, t, d.dirStep, d.Path)
			return err
		}
		return cmp.Or(t.moveToConflict(ctx, found, d.Path), errRaced)
	})
	d.exists = err == nil
	return err
}

func (t *txn) installFile(ctx context.Context, i int) error {
	s := &t.Steps[i]
	parent := t.findParent(s.Path)

	return t.runStep(i, func() error {
		if err := t.ensureDir(ctx, parent); err != nil {
			return err
		}

		if parent.whole {
			s.Installed = true
			return nil
		}

		// Names appear one at a time while no data is being copied, so each round trip counts. A rename that replaces
		// nothing needs no look beforehand. If it cannot be done, the general way below finds out why.
		if t.tree != nil && s.wasFree && s.Patch == nil {
			err := t.tree.renameNew(ctx, t.join(s.Slot), s.Path)
			if !errors.Is(err, errRaced) && !errors.Is(err, syscall.EXDEV) && !store.IsMissing(err) {
				s.Installed = err == nil
				return err
			}
		}

		found, err := t.stat(ctx, s.Path)
		if err != nil {
			return err
		}

		err = t.install(ctx, t, i, s.Path, found)
		s.Installed = err == nil
		if errors.Is(err, errOvertaken) {
			err = t.installBeside(ctx, i)
		}
		switch {
		case t.Survivors != "" && s.Object != nil && store.IsMissing(err):
			// In S3 no link holds a staged file. Its job was alive after all, and has published or discarded it. An
			// error would leave a record that no recovery can complete.
			return nil
		case errors.Is(err, errBaseLost):
			t.conflicts.add(Conflict{Path: s.Path})
			return nil
		}
		return err
	})
}

// errOvertaken means that a plain stage-out has found what may be the results of a later job.
var errOvertaken = errors.New("the destination may have a newer version")

// installBeside gives the file of step i a conflict name. Each attempt chooses the same, and so finds its own work.
func (t *txn) installBeside(ctx context.Context, i int) error {
	name := t.Steps[i].Path
	beside := t.dest.nameConflict(name, t.item.id)
	found, err := t.stat(ctx, beside)
	if err != nil {
		return err
	}
	if err := t.install(ctx, t, i, beside, found); err != nil {
		return err
	}

	t.conflicts.add(Conflict{Path: name, SavedAs: beside, IsOvertaken: true})
	return nil
}

// makeWay decides about what step i has found at its path, and reports whether the new file is to replace that.
// hasContents tells whether it already has the new contents.
func (t *txn) makeWay(ctx context.Context, i int, found *entry, hasContents func() bool) (bool, error) {
	s := &t.Steps[i]
	switch {
	case found == nil, t.mayDestroy(s, found):
		return true, nil

	case t.mayBeOvertaken(s, found) && (found.isDir() || !hasContents()):
		return false, errOvertaken

	case found.isDir():
		// The job's own directory has been removed by now, so this one holds only files of others.
		return false, cmp.Or(t.moveToConflict(ctx, found, s.Path), errRaced)

	case !hasContents():
		// An edited file gets a second name first. It keeps its own until it is replaced, so no reader misses it.
		err := t.linkToConflict(ctx, found)
		return err == nil, err

	case !t.Exact:
		// Another task of a job array has been first. Only a drain insists on its own attributes.
		s.New = found.version
		return false, nil
	}
	return true, nil
}

// linkToConflict gives an edited file a conflict name beside its own, or a copy where there are no hard links.
func (t *txn) linkToConflict(ctx context.Context, found *entry) error {
	// To a process that has been fenced, the files of its successor look like edits.
	if err := t.checkHeld(ctx); err != nil {
		return err
	}

	aside := &duplication{from: found, to: t.nameConflictLink(found.Path, found.version)}
	earlier, err := t.stat(ctx, aside.to)
	if err == nil && earlier == nil {
		err = t.duplicate(ctx, t, []*duplication{aside})
	}
	if err != nil {
		return err
	}

	// Another user's private file can be neither linked nor copied.
	if earlier == nil && aside.version == None {
		return cmp.Or(ignoreMissing(t.moveToConflict(ctx, found, found.Path)), errRaced)
	}

	t.conflicts.add(Conflict{Path: found.Path, SavedAs: aside.to})
	return checkUnchanged(ctx, t, found.Path, found)
}

// nameConflictLink depends on the version, so a repeated step finds its own work, and a second edit gets another name.
func (t *txn) nameConflictLink(name, version string) string {
	return t.dest.nameConflict(name, t.item.id+version)
}

// checkUnchanged repeats a step's look at a path, after a copy that may have taken long.
func checkUnchanged(ctx context.Context, t *txn, name string, found *entry) error {
	now, err := t.stat(ctx, name)
	if err != nil {
		return err
	}

	if found == nil && now != nil || found != nil && !now.hasVersion(found.version) {
		return errRaced
	}
	return t.checkHeld(ctx)
}

func (t *txn) mayDestroy(s *step, found *entry) bool {
	if !found.isFile() {
		return false
	}
	return found.version == s.Old || found.version == s.Patched || s.Any && !t.recovering && !t.isSpared(s, found)
}

// isSpared applies [Transaction.SparesNewer] to what a step has found. The step asks again just before it acts, since
// this process can be suspended at any point after it has prepared the step.
func (t *txn) isSpared(s *step, found *entry) bool {
	return t.sparesNewer && s.Any && found.isFile() && found.written > s.changed
}

// mayBeOvertaken reports whether an unexpected entry may belong to a later job, and so has the right to its name.
func (t *txn) mayBeOvertaken(s *step, found *entry) bool {
	if t.Exact || found.Path != s.Path {
		return false
	}

	// No job completes another's plain stage-out before it publishes, so one that is recovered may be days out of date.
	return t.recovering || t.isLate || t.isSpared(s, found)
}

// removeNames removes either the files and directories that are in the way of new ones, or the others.
func (t *txn) removeNames(ctx context.Context, obstacles bool) error {
	err := forEach(ctx, len(t.Steps), func(i int) error {
		if !t.Steps[i].Remove || t.isObstacle(t.Steps[i].Path) != obstacles {
			return nil
		}
		return t.runStep(i, func() error { return t.removeFile(ctx, i) })
	})
	if err != nil {
		return err
	}

	return t.forEachDirUpward(ctx, func(d *dirState) error {
		if !d.Remove || t.isObstacle(d.Path) != obstacles {
			return nil
		}

		err := t.removeDirWithArea(ctx, d.Path)
		if !errors.Is(err, errNotEmpty) {
			return err
		}
		if !t.Exact || t.Undoes && !obstacles {
			return nil
		}

		// The directory is about to move, by itself or with its parent, so the end of apply will not find it. Its
		// removals must still be synced, and its mtime set: a restore that follows a recovery could otherwise get an
		// outdated one from MooseFS. It stays unlocked, since the move may need write permission.
		if t.tree != nil {
			if err := t.finishDir(ctx, t, &dirStep{SetMtime: d.SetMtime, New: d.Old}, d.Path); err != nil {
				return err
			}
		}
		if t.findParent(d.Path).Remove {
			return nil
		}

		// Only the owner's files are left. Under the old name they would look like a part of a checkpoint.
		found, err := t.statDir(ctx, d.Path)
		if !found.isDir() {
			return err
		}
		return t.moveToConflict(ctx, found, d.Path)
	})
}

func (t *txn) removeDir(ctx context.Context, name string) error {
	return t.remove(ctx, t, &entry{Entry: store.NewImpliedDir(name)})
}

// isObstacle reports whether a path to be removed is that of a new directory, or at or below that of a new file.
func (t *txn) isObstacle(name string) bool {
	if d := t.dirs[name]; d != nil && d.Create {
		return true
	}

	for ; name != "."; name = path.Dir(name) {
		if i, ok := t.steps[name]; ok && !t.Steps[i].Remove {
			return true
		}
	}
	return false
}

func (t *txn) removeFile(ctx context.Context, i int) error {
	s := &t.Steps[i]
	found, err := t.stat(ctx, s.Path)
	switch {
	case !found.isFile():
		// A directory is the owner's, or has been installed before an interruption.
		return err
	case t.mayDestroy(s, found):
		// The job has restored or written this very version, and has removed it since. A recovery that comes days
		// later relies on the same check, so a newer file of the user is never deleted.
		return t.remove(ctx, t, found)
	case t.Exact:
		return t.moveToConflict(ctx, found, s.Path)
	}
	return nil
}

// moveToConflict moves an entry of the owner to a conflict name that is derived from name.
func (t *txn) moveToConflict(ctx context.Context, found *entry, name string) error {
	stem := name
	if found.isDir() {
		stem = hideName(name)
	}

	to := t.item.id
	return retryRaces(name, func() error {
		// To a process that has been fenced, the files of its successor look like edits by the owner.
		if err := t.checkHeld(ctx); err != nil {
			return err
		}

		to = t.dest.nameConflict(stem, to)
		if err := t.move(ctx, t, found, to); err != nil {
			return err
		}

		if found.isDir() {
			t.conflicts.moveDir(name, to)
		}
		t.conflicts.add(Conflict{Path: name, SavedAs: to})
		return nil
	})
}

// hideName keeps a directory from a program that looks for checkpoint-*.
func hideName(name string) string { return path.Join(path.Dir(name), "."+path.Base(name)) }

// nameConflict returns a path beside name, or in an ancestor if the key would be too long.
func (d *Dest) nameConflict(name, seed string) string {
	const maxStem = 200 // with the suffix, that is within NAME_MAX

	stem := path.Base(name)
	if len(stem) > maxStem {
		stem = strings.ToValidUTF8(stem[:maxStem], "")
	}
	base := fmt.Sprintf("%s.benchfs-conflict-%08x", stem, crc32.Checksum([]byte(name+seed), castagnoli))

	dir := path.Dir(name)
	for dir != "." && d.checkLength(path.Join(dir, base)) != nil {
		dir = path.Dir(dir)
	}
	return path.Join(dir, base)
}
