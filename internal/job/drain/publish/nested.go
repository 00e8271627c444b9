package publish

import (
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/store"
)

// A drain owns all that is below its destination, so two drains exclude each other if one's is inside the other's. The
// inner one keeps watch, since a directory has few ancestors and may have many descendants. It evicts the outer
// drains when it arrives. Any lock file that it finds above itself afterwards is a newcomer's, and supersedes it.
// The outer one evicts the inner drains during its restore, which visits all directories anyway.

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

// isOwnDrainLockFile ignores other users, since one of them could otherwise stop all drains below /tmp.
func (it item) isOwnDrainLockFile() bool {
	return it.role == roleLockFile && it.job.isDrain() && !it.foreign
}

// openAncestors sets d.ancestors, and evicts their drains. A successor is superseded by those instead.
func (d *Dest) openAncestors(ctx context.Context, isSuccessor bool) error {
	for _, location := range listAncestors(d.location) {
		// A job needs no rights outside its destination, so it passes over what it cannot read.
		outer, err := newDest(ctx, location, store.Open)
		if err != nil {
			continue
		}

		// Any other fault may pass, so the ancestor stays watched. A lock file that shows up then has not been evicted,
		// and stops this drain like a newcomer's.
		items, err := outer.listItems(ctx)
		if store.IsDenied(err) {
			outer.closeBackends()
			continue
		}
		d.ancestors = append(d.ancestors, outer)

		if !slices.ContainsFunc(items, item.isOwnDrainLockFile) {
			continue
		}
		if isSuccessor {
			return ErrSuperseded
		}
		if _, err := evictAt(ctx, location, jobID.isDrain); err != nil {
			return fmt.Errorf("take over from a drain to an enclosing directory: %w", err)
		}
	}
	return nil
}

// EvictInner reports whether dir, which is below the top, has a work area of its own. If so, it fences the drains to
// dir and completes their commits. Calls may be concurrent.
func (d *Dest) EvictInner(ctx context.Context, dir string) (r Recovery, hasArea bool, err error) {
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

	// One commit can span several inner destinations, whose recoveries would fence each other.
	d.evicting.Lock()
	defer d.evicting.Unlock()

	location := d.location
	location.Path = store.RawString(strings.TrimSuffix(d.location.String(), "/") + "/" + dir)
	inner, err := newDest(ctx, location, store.Open)
	if err != nil {
		return r, true, err
	}
	defer inner.closeBackends()

	// An area without unfinished work is not entered, since it may be another user's.
	isRival := func(job jobID) bool { return job.isDrain() || job == toolJob }
	needsEviction := func(it item) bool { return it.isOwnDrainLockFile() || it.isOpen() && isRival(it.job) }
	items, err := inner.listItems(ctx)
	if err != nil || !slices.ContainsFunc(items, needsEviction) {
		return r, true, err
	}

	// An inner drain that is newer than this one has removed its lock file, and must stay.
	if err := d.CheckOwner(ctx); err != nil {
		return r, true, err
	}
	r, err = evictAt(ctx, location, isRival)
	return r, true, err
}

func ignoreDenied(err error) error {
	if store.IsDenied(err) {
		return nil
	}
	return err
}

// evictAt is evict at another destination.
func evictAt(ctx context.Context, location store.Location, selects func(jobID) bool) (Recovery, error) {
	d, items, err := attach(ctx, location)
	if d == nil {
		return Recovery{}, err
	}

	err = d.wrap(d.evict(ctx, items, selects))
	return d.recovery, errors.Join(err, d.Close(ctx, false))
}

// checkAncestors returns ErrSuperseded if a drain is known to have locked a directory above d.
func (d *Dest) checkAncestors(ctx context.Context) error {
	return forEach(ctx, len(d.ancestors), func(i int) error {
		outer := d.ancestors[i]
		items, _ := outer.backend.listItems(ctx) // a fault out there must not stop this drain
		if slices.ContainsFunc(items, item.isOwnDrainLockFile) {
			return fmt.Errorf("%w (by draining to %s)", ErrSuperseded, outer.location)
		}
		return nil
	})
}
