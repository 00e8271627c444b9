package publish

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/access"
)

// A drain restores all that is below its destination, and may leave the only copy of a file there. So a drain is
// refused if its destination is inside or around that of a running one. Each creates its lock file before it looks for
// others, above itself when it opens and below itself during its restore. Of two that start together, at least one
// therefore sees the other.
//
// A killed job leaves its lock file too. To tell the difference, the newcomer puts a question, which is a file, beside
// the lock file. A running job answers by removing it. Unlike a heartbeat, this writes nothing to an idle destination.
// A job that stays silent may only be suspended, so it keeps its lock file and its staged data. If it continues, each
// of the two is to the other like any program that changes the destination.

// These are the times between the listings of [Dest.Watch]. S3 charges for each. Tests shorten them.
var (
	treeWatchPeriod   = 5 * time.Second
	bucketWatchPeriod = 30 * time.Second
)

const (
	// answerPeriods is for how many of those a question must stand. It allows for a listing that fails.
	answerPeriods = 3
	// pollsPerPeriod is how often the newcomer looks for the answer.
	pollsPerPeriod = 10
)

// ErrNested means that a running job drains to a directory above or below the destination.
var ErrNested = errors.New("one destination cannot be inside another while both are in use; " +
	"choose another destination, or wait for that job to end")

// ErrInUse means that [Undo] has found such a job, or one that drains to the destination of a plain stage-out.
var ErrInUse = errors.New("the undo could destroy the only copy of a file of that job")

func (d *Dest) getWatchPeriod() time.Duration {
	if d.location.IsS3() {
		return bucketWatchPeriod
	}
	return treeWatchPeriod
}

// Watch shows other jobs that this drain is running, until ctx ends. It returns nil then, and [ErrSuperseded] as soon
// as it finds that the destination has been taken. It may run beside any method but Close.
func (d *Dest) Watch(ctx context.Context) error {
	for backoff.Sleep(ctx, d.getWatchPeriod()) {
		entries, err := d.backend.list(ctx, store.WorkDir)

		// Only a direct check proves that the lock file is gone. Any other failure will show in the next round.
		isLockFile := func(e store.Entry) bool { return e.Path == d.lockFile.path() }
		if err != nil || !slices.ContainsFunc(entries, isLockFile) {
			if err := d.CheckOwner(ctx); errors.Is(err, ErrSuperseded) {
				return err
			}
		}

		for _, e := range entries {
			if it, _ := parseItem(e.Name()); it.role == roleQuestion {
				_ = d.backend.discard(ctx, it.path()) // the next listing tries again
			}
		}
	}
	return nil
}

// listAncestors returns the locations above l to which this user might drain.
func listAncestors(l store.Location) (ancestors []store.Location) {
	scheme := ""
	name := l.RealPath()
	if l.IsS3() {
		scheme = store.S3Scheme
		name = strings.TrimPrefix(l.String(), scheme)
	}

	for name != "/" && strings.Contains(name, "/") {
		name = path.Dir(name)

		// In a directory such as /home, each lookup of the work area could wake an automounter.
		if l.IsS3() || unix.Access(name, unix.W_OK) == nil {
			l.Path = store.RawString(scheme + name)
			ancestors = append(ancestors, l)
		}
	}
	return ancestors
}

// checkAncestors returns [ErrNested] if a running job drains to a directory above d.
func (d *Dest) checkAncestors(ctx context.Context) error {
	for _, location := range listAncestors(d.location) {
		if err := d.checkAncestor(ctx, location); err != nil {
			return err
		}
	}
	return nil
}

func (d *Dest) checkAncestor(ctx context.Context, location store.Location) error {
	// A job needs nothing outside its destination, so it passes over what it cannot read.
	outer, err := newDest(ctx, location, access.Open)
	if err != nil {
		return nil
	}
	defer outer.backend.close()
	items, err := outer.listItems(ctx)
	if ignoreHidden(err) != nil && ctx.Err() == nil {
		d.warn(fmt.Sprintf("cannot check whether another job drains to %s: %s", location, store.DescribeError(err)))
	}

	// It coexists with the jobs of other users, since one of them could otherwise keep all drains out of /tmp.
	items = slices.DeleteFunc(items, func(it item) bool { return it.foreign })
	if err := d.refuseIfRunning(ctx, outer, items); err != nil || !slices.ContainsFunc(items, item.isOpenDrain) {
		return err
	}

	// A killed job may have left half of a commit in this destination. Nothing else out there is worth a recovery,
	// in which the jobs of an array would fence each other.
	if isPending, err := IsPending(ctx, location); !isPending {
		return err
	}
	r, err := Recover(ctx, location, d.peers...)
	d.relayRecovery(location.Address(), r)
	return ignoreDenied(err)
}

// isOpenDrain reports whether it is an unfinished transaction of a drain, or of the undo of one.
func (it item) isOpenDrain() bool { return it.isOpen() && (it.job.isDrain() || it.job == toolJob) }

// refuseIfRunning returns [ErrNested] if a drain answers at another destination, whose work area has items. An undo
// gets [ErrInUse] instead.
func (d *Dest) refuseIfRunning(ctx context.Context, other *Dest, items []item) error {
	owner := findOwner(items)
	if owner.job == "" || owner.job == d.lockFile.job {
		return nil
	}

	// A question that was not answered stays, so that only the first job after a kill has to wait.
	question := item{role: roleQuestion, job: owner.job, id: other.newID()}
	isStanding := func(it item) bool { return it.role == roleQuestion && it.id > owner.id }
	if i := slices.IndexFunc(items, isStanding); i >= 0 {
		question = items[i]
	} else if err := other.backend.write(ctx, question.path(), []byte(formatLine)); err != nil {
		// A user who may not write to that destination is only one of its readers.
		return other.wrap(ignoreHidden(err))
	}

	// The id may come from a host whose clock is ahead.
	period := other.getWatchPeriod()
	age := max(time.Since(time.Unix(0, parseTime(question.id))), 0)
	patience := answerPeriods*period - age
	if patience <= 0 {
		return nil
	}
	name := other.describeJob(ctx, owner.job)
	d.warn(fmt.Sprintf("waiting up to %v to see whether %s still drains to %s",
		patience.Round(time.Second), name, other.location))

	refusal := ErrNested
	if d.lockFile.job == toolJob {
		refusal = ErrInUse
	}

	deadline := time.Now().Add(patience)
	for time.Now().Before(deadline) && backoff.Sleep(ctx, period/pollsPerPeriod) {
		items, err := other.listItems(ctx)
		if err != nil || findOwner(items).job == "" {
			return other.wrap(ignoreHidden(err)) // without an error, the job has ended meanwhile
		}
		if !slices.ContainsFunc(items, func(it item) bool { return it.path() == question.path() }) {
			return fmt.Errorf("%s drains to %s, and %w", name, other.location, refusal)
		}
	}
	return ctx.Err()
}

// CheckInner reports whether dir, which is below the top, has a work area of its own. It returns [ErrNested] if a
// running job drains there, and completes the commit of a killed one. Calls may be concurrent.
func (d *Dest) CheckInner(ctx context.Context, dir string) (r Recovery, hasArea bool, err error) {
	tag := path.Join(dir, store.WorkDirTag)
	if d.CheckName(tag) != nil {
		return r, false, nil
	}

	// The top of a destination stays searchable, so a directory that denies this is none. Nor is a work area a symlink.
	if _, isTree := d.backend.(*tree); isTree {
		area, err := d.backend.stat(ctx, path.Dir(tag))
		if !area.isDir() {
			return r, false, ignoreDenied(err)
		}
	}
	if found, err := d.backend.stat(ctx, tag); found == nil {
		return r, false, ignoreDenied(err)
	}

	location := d.location
	location.Path = store.RawString(strings.TrimSuffix(d.location.String(), "/") + "/" + dir)
	inner, err := newDest(ctx, location, access.Open)
	if err != nil {
		return r, true, err
	}
	defer inner.backend.close()

	items, err := inner.listItems(ctx)
	if err != nil {
		return r, true, ignoreHidden(err)
	}

	// An area without unfinished work is not entered, since it may be another user's.
	if err := d.refuseIfRunning(ctx, inner, items); err != nil || !slices.ContainsFunc(items, item.isOpenDrain) {
		return r, true, err
	}

	// One commit can span several inner destinations, whose recoveries would fence each other.
	d.recovering.Lock()
	defer d.recovering.Unlock()
	r, err = Recover(ctx, location, d.peers...)
	r.Unfinished = 0 // what the killed job had not committed is no concern of this one
	return r, true, err
}

// checkNestedUndo returns [ErrInUse] if a running job drains to d, to a directory above d, or to one below d in which
// the undo of s changes something. That job may have the only copy of a file there.
func (d *Dest) checkNestedUndo(ctx context.Context, s *set) error {
	if err := d.checkAncestors(ctx); err != nil {
		return err
	}

	// The undo of a drain has fenced all drains at d itself, but that of a plain stage-out has not.
	if !s.item.job.isDrain() {
		items, err := d.listItems(ctx)
		if err != nil {
			return err
		}
		if err := d.refuseIfRunning(ctx, d, items); err != nil {
			return err
		}
	}

	isChanged := map[string]bool{}
	addWithParents := func(dir string) {
		for ; dir != "." && !isChanged[dir]; dir = path.Dir(dir) {
			isChanged[dir] = true
		}
	}
	for name := range s.Files {
		addWithParents(path.Dir(name))
	}
	for dir := range s.Dirs {
		addWithParents(dir)
	}

	displaced, err := d.listDisplacedDirs(ctx, s)
	if err != nil {
		return err
	}
	for _, dir := range displaced {
		isChanged[dir] = true
	}

	dirs := slices.Sorted(maps.Keys(isChanged))
	return forEach(ctx, len(dirs), func(i int) error {
		r, _, err := d.CheckInner(ctx, dirs[i])
		d.relayRecovery(store.JoinAddress(d.location.Address(), dirs[i]), r)
		return err
	})
}

// listDisplacedDirs returns the directories at and below the paths where the undo of s puts a file. The undo moves
// them to conflict names, and s does not know those that were created later.
func (d *Dest) listDisplacedDirs(ctx context.Context, s *set) (dirs []string, _ error) {
	names := slices.Sorted(maps.Keys(s.Files))
	found := make([]*entry, len(names))
	err := forEach(ctx, len(names), func(i int) (err error) {
		if s.Files[names[i]].Version != None {
			found[i], err = d.backend.statDir(ctx, names[i])
		}
		return ignoreDenied(err)
	})
	if err != nil {
		return nil, err
	}
	for i, name := range names {
		if found[i].isDir() {
			dirs = append(dirs, name)
		}
	}

	// The list grows during the loop.
	for i := 0; i < len(dirs); i++ {
		entries, err := d.backend.list(ctx, dirs[i])
		if ignoreHidden(err) != nil {
			return nil, err
		}
		for _, e := range entries {
			if e.Mode.IsDir() {
				dirs = append(dirs, e.Path)
			}
		}
	}
	return dirs, nil
}

func ignoreDenied(err error) error {
	if store.IsDenied(err) {
		return nil
	}
	return err
}
