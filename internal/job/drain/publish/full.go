package publish

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/benchfs/benchfs/internal/job/store"
)

// openMakingRoom is open for a destination that may have no room even for a lock file.
func (d *Dest) openMakingRoom(ctx context.Context, o Options) error {
	err := d.open(ctx, o)
	if d.lacksRoom(err) && o.Exclusive && d.removeStagedOfRivals(ctx) {
		err = d.open(ctx, o)
	}

	// d itself would take the absence of its lock file for a takeover, and remove nothing.
	unlocked := &Dest{backend: d.backend, location: d.location, warn: d.warn, lockFile: item{job: newJobID(o)}}
	for d.lacksRoom(err) && unlocked.MakeRoom(ctx, 1) {
		err = d.open(ctx, o)
	}
	if !d.lacksRoom(err) {
		return err
	}

	for _, it := range d.listUncommitted(ctx) {
		err = fmt.Errorf("%w; %s has a job's unpublished files, which you can remove if you no longer need that job",
			err, it.path())
	}
	return err
}

// lacksRoom reports whether space at d would help an open that has failed. That also writes to the other destinations
// of a commit that it recovers, and to those around d.
func (d *Dest) lacksRoom(err error) bool {
	if full, ok := errors.AsType[*FullError](err); ok && full.Dest != d {
		return false
	}
	return store.IsFull(err) && !d.isPending()
}

// listUncommitted returns this user's staging directories that have files, unless a commit may need those. It leaves
// out what it cannot examine.
func (d *Dest) listUncommitted(ctx context.Context) (dirs []item) {
	items, err := d.listItems(ctx)
	if err != nil {
		return nil
	}

	for _, it := range items {
		isCommitting := slices.ContainsFunc(items, func(tx item) bool { return tx.job == it.job && tx.isOpen() })
		if it.role != roleStaging || it.foreign || isCommitting {
			continue
		}
		if entries, _ := d.backend.list(ctx, it.dir()); len(entries) > 0 {
			dirs = append(dirs, it)
		}
	}
	return dirs
}

// removeStagedOfRivals does the part of a drain's takeover that frees space without needing any. It reports whether it
// has removed files.
func (d *Dest) removeStagedOfRivals(ctx context.Context) (hasRemoved bool) {
	isRival := func(job jobID) bool { return job.isDrain() && job != d.lockFile.job }
	dirs := slices.DeleteFunc(d.listUncommitted(ctx), func(it item) bool { return !isRival(it.job) })
	items, err := d.listItems(ctx)
	owner := findOwner(items)
	if err != nil || len(dirs) == 0 || owner.id > d.lockFile.id {
		return false
	}

	// A rival may be alive. As in evict, it either misses its lock file, or the next listing has its transaction.
	if d.removeLockFiles(ctx, items, isRival) != nil {
		return false
	}
	if isRival(owner.job) {
		d.recovery.TakenFrom = d.describeJob(ctx, owner.job)
	}

	for _, it := range d.listUncommitted(ctx) {
		if slices.Contains(dirs, it) && d.backend.destroy(ctx, it) == nil {
			d.warn("the destination is full; removed an earlier job's unpublished files to make room for new results")
			hasRemoved = true
		}
	}
	return hasRemoved
}
