package publish

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/access"
)

// Kept is a directory that a destination holds beside the results: a set of old versions, or survivors.
type Kept struct {
	ID          string // a [Transaction.Keep], or the name of a directory of survivors
	Path        string // relative to the top
	IsSurvivors bool
	Time        time.Time
	Bytes       int64
	HasReplaced bool // the set's transactions have done more than add files
	IsCorrupt   bool // the set's index is unreadable, so Bytes is unknown and no undo is possible

	item item
}

func (s *set) describe() Kept {
	k := Kept{ID: s.item.id, Path: s.item.dir(), Time: time.Unix(0, parseTime(s.First)), item: s.item}
	k.IsCorrupt = s.isCorrupt
	for _, f := range s.Files {
		k.HasReplaced = k.HasReplaced || f.Appended || f.Copy.Path != ""
		if f.Copy.Path != "" {
			k.Bytes += f.Size
		}
	}
	return k
}

// loadSets returns this user's sets among items, oldest first. One without an index has no transactions.
func (d *Dest) loadSets(ctx context.Context, items []item) (sets []*set, _ error) {
	for _, it := range items {
		if it.role != roleSet || it.foreign {
			continue
		}

		s, err := loadSet(ctx, d.backend, it)
		if errors.Is(err, errCorrupt) || err == nil && s.First == "" {
			s, err = d.examineUnreadable(ctx, it, err != nil)
		}
		if err != nil {
			return nil, err
		}
		d.clock = max(d.clock, parseTime(s.Last))
		sets = append(sets, s)
	}

	slices.SortFunc(sets, func(a, b *set) int { return cmp.Compare(a.First, b.First) })
	return sets, nil
}

// examineUnreadable tells a set whose index is corrupt or empty from one that is half created or half removed, and
// therefore has none.
func (d *Dest) examineUnreadable(ctx context.Context, it item, isCorrupt bool) (*set, error) {
	s := newSet(it)
	index, err := d.backend.stat(ctx, s.locateIndex())
	if index == nil || index.Size > 0 && !isCorrupt {
		return s, err
	}

	// The item was last written by a transaction of the set, so its mtime places the set among the others.
	found, err := d.backend.stat(ctx, it.path())
	s.First = fmt.Sprintf("%016x", cmp.Or(found, index).Mtime)
	s.isCorrupt = true
	return s, err
}

func describeSets(sets []*set) (kept []Kept) {
	for _, s := range sets {
		if s.First != "" {
			kept = append(kept, s.describe())
		}
	}
	return kept
}

// survivorsNote is the file of the work area that tells a directory of survivors from one of the user.
type survivorsNote struct {
	ID    string // of its transaction
	Bytes int64
}

// loadSurvivors returns this user's directories of survivors among items, oldest first.
func (d *Dest) loadSurvivors(ctx context.Context, items []item) (kept []Kept, _ error) {
	for _, it := range items {
		if it.role != roleSurvivors || it.foreign || !strings.HasPrefix(it.id, survivorsPrefix) {
			continue
		}

		var note survivorsNote
		if _, err := load(ctx, d.backend, it.path(), &note); err != nil && !errors.Is(err, errCorrupt) {
			return nil, err
		}
		created := time.Unix(0, parseTime(note.ID))
		kept = append(kept, Kept{ID: it.id, Path: it.id, IsSurvivors: true, Time: created, Bytes: note.Bytes, item: it})
	}

	slices.SortFunc(kept, func(a, b Kept) int { return a.Time.Compare(b.Time) })
	return kept, nil
}

// loadKept returns the sets and survivors of the selected items, unless another process is using them.
func (d *Dest) loadKept(ctx context.Context, selects func(item) bool) ([]*set, []Kept, error) {
	items, err := d.listItems(ctx)
	if err != nil {
		return nil, nil, err
	}

	// The open transaction of another process may be filling its job's set, or be an undo that reads it.
	isBusy := map[jobID]bool{}
	for _, it := range items {
		isBusy[it.job] = isBusy[it.job] || it.isOpen() && it.holder != d.lockFile.id
	}
	items = slices.DeleteFunc(items, func(it item) bool { return isBusy[it.job] || !selects(it) })

	sets, err := d.loadSets(ctx, items)
	if err != nil {
		return nil, nil, err
	}
	survivors, err := d.loadSurvivors(ctx, items)
	return sets, survivors, err
}

// ListOwnKept returns the sets of this job, with those of its predecessors, oldest first.
func (d *Dest) ListOwnKept(ctx context.Context) ([]Kept, error) {
	sets, _, err := d.loadKept(ctx, func(it item) bool {
		return it.job == d.lockFile.job && !strings.HasPrefix(it.id, reversePrefix)
	})
	return describeSets(sets), d.wrap(err)
}

// Drop deletes a set of this job, if it exists.
func (d *Dest) Drop(ctx context.Context, id string) error {
	return d.wrap(d.removeKept(ctx, item{role: roleSet, job: d.lockFile.job, id: id}))
}

// removeKept deletes a set or a directory of survivors.
func (d *Dest) removeKept(ctx context.Context, it item) error {
	// A job that has been fenced must not delete what its successor has just kept. Without a lock file, the caller
	// is the user's command or a job that is only starting, and neither has a successor.
	if d.hasLockFile() {
		if err := checkItem(ctx, d.backend, d.lockFile); err != nil {
			return err
		}
	}

	// The index goes first, so that no undo finds a set with some of its files missing.
	if it.role == roleSet {
		if err := d.backend.discard(ctx, newSet(it).locateIndex()); err != nil {
			return err
		}
	}

	// The item goes last. Without it, the next job would restore the remaining survivors as results.
	if err := d.backend.destroy(ctx, it); err != nil {
		return err
	}
	return d.backend.discard(ctx, it.path())
}

// mayRemove keeps a plain stage-out from removing what belongs to a drain, which may be running.
func (d *Dest) mayRemove(it item) bool { return !it.job.isDrain() || !d.lockFile.job.isStageOut() }

// Expire removes the sets that [rankSets] does not keep, and all but the newest survivors of drains. If the job has
// succeeded and published something, all sets go that existed when it opened the destination.
func (d *Dest) Expire(ctx context.Context, succeeded bool) error {
	sets, survivors, err := d.loadKept(ctx, d.mayRemove)
	if err != nil {
		return d.wrap(err)
	}

	ranked := rankSets(sets)
	for _, s := range sets {
		isEarlier := slices.ContainsFunc(d.recovery.Kept, func(k Kept) bool { return k.item == s.item })
		isOwn := s.item.job == d.lockFile.job // the job may print the command that undoes it
		isWanted := (isOwn || slices.Contains(ranked, s)) && !(succeeded && isEarlier)

		// The tasks of a job array share a destination, and the end of one says nothing about the files of another.
		if s.First != "" && isWanted || s.item.job.isStageOut() && d.hasReplacement(ctx, s) {
			continue
		}
		if err := d.removeKept(ctx, s.item); err != nil {
			return d.wrap(err)
		}
		if k := s.describe(); k.Bytes > 0 || k.IsCorrupt {
			d.warn("the old versions that were kept as " + k.ID + " have expired and are removed")
		}
	}

	// The next drain does the lost work again. No job replaces the survivors of a plain stage-out.
	survivors = slices.DeleteFunc(survivors, func(k Kept) bool { return !k.item.job.isDrain() })
	for _, k := range survivors[:max(len(survivors)-maxSurvivors, 0)] {
		if err := d.removeKept(ctx, k.item); err != nil {
			return d.wrap(err)
		}
		d.warn(fmt.Sprintf("removed %s; only the newest %d directories of survivors are kept", k.Path, maxSurvivors))
	}
	return nil
}

// hasReplacement reports whether the destination may still show a file whose old version is in s.
func (d *Dest) hasReplacement(ctx context.Context, s *set) bool {
	for name, f := range s.Files {
		if f.Copy.Path == "" {
			continue
		}
		if found, err := d.backend.stat(ctx, name); err != nil || found.hasVersion(f.Now) {
			return true
		}
	}
	return false
}

// MakeRoom is for a full destination. It removes survivors and old versions until it has freed the given bytes, or at
// least one directory, and warns of each. It reports whether it has removed any.
func (d *Dest) MakeRoom(ctx context.Context, bytes int64) bool {
	return d.makeRoom(ctx, demand{bytes: bytes})
}

// MakeRoomForFiles is MakeRoom for files that did not fit, and whose data has the given size. If they would not fit
// anyway, it spares the sets that are the most likely to have a good checkpoint.
func (d *Dest) MakeRoomForFiles(ctx context.Context, size int64) bool {
	// Some space was left, and a set that goes needlessly may have the last good checkpoint. A retry asks again.
	return d.makeRoom(ctx, demand{bytes: size / 2, shortfall: d.measureShortfall(size)})
}

// MakeRoom is [Dest.MakeRoomForFiles] for the commit that e has refused. It removes one directory at a time.
func (e *FullError) MakeRoom(ctx context.Context) bool {
	need := demand{bytes: 1}
	if reserve, ok := errors.AsType[*reserveError](e); ok {
		need.shortfall = e.Dest.measureShortfall(reserve.bytes)
	}
	return e.Dest.makeRoom(ctx, need)
}

// measureShortfall returns by how many bytes size is known to exceed the free space.
func (d *Dest) measureShortfall(size int64) int64 {
	// A quota may allow less than the file system has free, but never more. A bucket does not tell.
	var st unix.Statfs_t
	tr, isTree := d.backend.(*tree)
	if !isTree || unix.Fstatfs(int(tr.top.Fd()), &st) != nil || st.Blocks == 0 {
		return 0
	}
	return size - int64(min(st.Bfree*uint64(st.Bsize), uint64(size)))
}

// demand is a request for room.
type demand struct {
	bytes     int64 // to free in this attempt
	shortfall int64 // freeing less than this in total is known not to help
	forSet    item  // if the room is for a set, that stays, and so do the guarded ones
}

func (d *Dest) makeRoom(ctx context.Context, need demand) (hasRemoved bool) {
	sets, victims, err := d.loadKept(ctx, func(it item) bool { return d.mayRemove(it) && it != need.forSet })
	if err != nil {
		return false // the caller reports the lack of space
	}

	// An undo also reads the sets of later jobs, and no recovery could complete it without them.
	if d.mayBeUndoing(ctx) {
		sets = nil
	}

	isHopeless := !mayFree(append(describeSets(sets), victims...), need.shortfall)

	// No job writes the survivors of a plain stage-out again, so they are not given up on the off chance.
	if isHopeless {
		victims = slices.DeleteFunc(victims, func(k Kept) bool { return !k.item.job.isDrain() })
	}

	// Survivors go first, since they are only a part of a state.
	for _, s := range orderRemovals(sets, isHopeless || need.forSet != item{}) {
		victims = append(victims, s.describe())
	}

	for _, k := range victims {
		what := "the old versions that were kept as " + k.ID
		if k.IsSurvivors {
			what = "the survivors in " + k.Path
		}

		err := d.removeKept(ctx, k.item)
		if errors.Is(err, ErrSuperseded) || ctx.Err() != nil {
			break // no other removal could succeed
		}
		if err != nil {
			// A part may be gone, and with its index a set can no longer be undone. The rest must not block all other
			// removals, since it may stay for good, as when a reader on NFS keeps one of its files open.
			d.warn("the destination is full; tried to remove " + what + ", which may be incomplete now: " +
				store.DescribeError(err))
			continue
		}
		d.warn("the destination is full; removed " + what + " to make room for new results")

		hasRemoved = true
		need.bytes -= k.Bytes
		if need.bytes <= 0 {
			break
		}
	}
	return hasRemoved
}

// mayMakeRoom reports whether err is a lack of space for new results. An undo needs the old versions, and survivors are
// worth less than those.
func (r *record) mayMakeRoom(err error) bool {
	return store.IsFull(err) && !r.Undoes && r.Survivors == ""
}

// ListKept returns this user's sets at a location and then the survivors, each oldest first. It changes nothing.
func ListKept(ctx context.Context, location store.Location) ([]Kept, error) {
	d, err := newDest(ctx, location, access.Open)
	if err != nil {
		return nil, err
	}
	defer d.backend.close()

	items, err := d.listItems(ctx)
	if err != nil {
		return nil, err
	}

	// A file server may map this user to another. Only a lock file would tell which, and the disk may be full. So all
	// that is readable counts.
	for i := range items {
		if items[i].foreign {
			_, err := load(ctx, d.backend, items[i].path(), new(bool))
			items[i].foreign = store.IsDenied(err)
		}
	}

	sets, err := d.loadSets(ctx, items)
	if err != nil {
		return nil, err
	}
	survivors, err := d.loadSurvivors(ctx, items)
	survivors = slices.DeleteFunc(survivors, func(k Kept) bool {
		found, err := d.backend.statDir(ctx, k.Path)
		return err == nil && found == nil
	})
	return append(describeSets(sets), survivors...), err
}

// RemoveKept deletes results of [ListKept]. It disturbs no running job, and needs no free space.
func RemoveKept(ctx context.Context, location store.Location, kept []Kept) error {
	// An interrupted undo reads from the sets, and no recovery could complete it without them.
	if isPending, err := IsPending(ctx, location); err != nil {
		return err
	} else if isPending {
		return errors.New("results are being published there; try again, or run 'benchfs drain recover' after a kill")
	}

	d, err := newDest(ctx, location, access.Open)
	if err != nil {
		return err
	}
	defer d.backend.close()

	for _, k := range kept {
		if err := d.removeKept(ctx, k.item); err != nil {
			return err
		}
	}
	return d.backend.leave(ctx)
}
