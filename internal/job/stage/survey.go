package stage

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"path"
	"slices"
	"sync"

	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/transfer"
)

// drainedDir is a directory at a drain's destination. Paths are those that the job sees.
type drainedDir struct {
	store.Entry
	files   []store.Entry // all entries but directories
	subdirs []*drainedDir

	isClosed bool // its mode or an ancestor's keeps its owner from opening its files
	isReal   bool // it is known not to be a deleted prefix
}

// survey lists the whole destination, reconciles that with the manifest, and returns the directories by depth.
func (r *restorer) survey(ctx context.Context) [][]*drainedDir {
	top := &drainedDir{Entry: store.NewImpliedDir(".")}
	levels := walkLevels(top, func(level []*drainedDir) { r.visitDirs(ctx, level, r.surveyDir) })
	if r.stored == nil && r.failures.err() == nil {
		r.addUnlisted(ctx, slices.Concat(levels...))
		levels = walkLevels(top, func([]*drainedDir) {})
	}
	r.visitFiles(ctx, slices.Concat(levels...), r.lacksTarget, r.readTarget)
	if r.failures.err() != nil || ctx.Err() != nil {
		return nil
	}

	r.entries = manifest.Manifest{}
	dirs := map[string]*drainedDir{}
	r.prune(top)
	for _, dir := range slices.Concat(walkLevels(top, func([]*drainedDir) {})...) {
		dirs[dir.Path] = dir
		r.reconcile(&dir.Entry)
		for i := range dir.files {
			r.reconcile(&dir.files[i])
		}
	}

	hidden, missing := r.options.Manifest.ListUnlisted(func(stored string) bool {
		_, isListed := r.entries[store.Unescape(stored)]
		return isListed || r.isLeftOut(store.Unescape(stored))
	})
	for _, stored := range hidden {
		dir := &drainedDir{Entry: store.NewImpliedDir(store.Unescape(stored))}
		if parent := dirs[path.Dir(dir.Path)]; parent != nil && r.stored == nil {
			parent.subdirs = append(parent.subdirs, dir)
			dirs[dir.Path] = dir
			r.reconcile(&dir.Entry)
		}
	}
	if len(missing) > 0 && r.options.Missing != nil {
		r.options.Missing(missing)
	}
	return walkLevels(top, func([]*drainedDir) {})
}

// walkLevels returns the directories by depth. visit gets each level, and may add its subdirectories.
func walkLevels(top *drainedDir, visit func([]*drainedDir)) (levels [][]*drainedDir) {
	for level := []*drainedDir{top}; len(level) > 0; {
		levels = append(levels, level)
		visit(level)

		var next []*drainedDir
		for _, dir := range level {
			next = append(next, dir.subdirs...)
		}
		level = next
	}
	return levels
}

var (
	errVanished   = errors.New("removed during the restore")
	errUnreadable = errors.New("you may not read it")
)

// leaveOut names a listed path that the job will not see. It gets no entry in the manifest, so no drain removes it.
func (r *restorer) leaveOut(name string, reason error) {
	r.leftOut.Store(name, true)
	r.tally.AddOmission(name, reason)
}

func (r *restorer) isLeftOut(name string) bool {
	for ; name != "."; name = path.Dir(name) {
		if _, ok := r.leftOut.Load(name); ok {
			return true
		}
	}
	return false
}

// prune drops what is left out below dir, and the prefixes without any object, which some servers keep listing.
func (r *restorer) prune(dir *drainedDir) {
	dir.files = slices.DeleteFunc(dir.files, func(e store.Entry) bool { return e.IsSymlink() && r.isLeftOut(e.Path) })
	dir.subdirs = slices.DeleteFunc(dir.subdirs, func(sub *drainedDir) bool {
		r.prune(sub)
		return r.isLeftOut(sub.Path) || !sub.isReal && len(sub.files)+len(sub.subdirs) == 0
	})
}

// reconcile gives a listed entry the attributes that the job is to see, and adds it to r.entries.
func (r *restorer) reconcile(e *store.Entry) {
	entry := manifest.Entry{
		Path: store.Escape(e.Path), Mode: e.SafeMode(), Mtime: e.Mtime, Size: e.Size, Target: e.Target,
		LinkGroup: e.LinkGroup, Version: e.Version,
	}

	// A listing of S3 has taken the attributes of files from the manifest already.
	switch old := r.options.Manifest[entry.Path]; {
	case r.stored != nil:
		entry = manifest.Reconcile(old, entry)
	case e.Implied && old.Mode.IsDir():
		entry.Mode = old.Mode
		entry.Mtime = old.Mtime
		if old.Version == manifest.NoMarker {
			entry.Version = old.Version
		}
		e.Implied = false
	case old.Version == e.Version:
		entry.Sums = old.Sums
	}

	r.entries[e.Path] = entry
	e.Mode = entry.Mode
	e.Mtime = entry.Mtime
	e.LinkGroup = entry.LinkGroup
}

func (r *restorer) surveyDir(ctx context.Context, dir *drainedDir) error {
	entries, err := r.readDir(ctx, dir)

	// Few directories are the destination of another drain, so the others pay no request for that possibility. Such a
	// drain may have been publishing, which can also have failed the listing. So it is repeated after the recovery.
	isArea := func(e store.Entry) bool { return e.Name() == store.WorkDir }
	if dir.Path != "." && r.options.TakeOver != nil && (err != nil || slices.ContainsFunc(entries, isArea)) {
		hasArea, takeErr := r.options.TakeOver(ctx, store.Escape(dir.Path))
		if takeErr != nil {
			return takeErr
		}
		if hasArea {
			entries, err = r.readDir(ctx, dir)
			entries = slices.DeleteFunc(entries, isArea)
			dir.isReal = true
		}
	}

	// The job could not use such a directory without BenchFS either. The user's own have been unlocked.
	isSubdir := dir.Path != "." && r.stored != nil
	switch {
	case isSubdir && store.IsDenied(err):
		r.leaveOut(dir.Path, errUnreadable)
		return nil
	case isSubdir && store.IsMissing(err):
		r.leaveOut(dir.Path, errVanished)
		return nil
	case err != nil:
		return err
	}

	dir.isClosed = dir.isClosed || dir.Mode&0o100 == 0
	dir.files = entries[:0]
	for _, e := range entries {
		switch err := store.CheckListed(dir.Path, e); {
		case err != nil:
			r.failures.add(e.Path, err)
		case !admit(ctx, &r.route, r.src, e, &r.tally):
		case e.Mode.IsDir():
			dir.subdirs = append(dir.subdirs, &drainedDir{Entry: e, isClosed: dir.isClosed})
		default:
			dir.files = append(dir.files, e)
			r.tally.Update(func(p *transfer.Progress) {
				p.TotalFiles++
				p.TotalBytes += e.Size
			})
		}
	}
	return nil
}

// readDir returns the entries of a directory, and sets its own attributes.
func (r *restorer) readDir(ctx context.Context, dir *drainedDir) (entries []store.Entry, _ error) {
	if r.stored == nil {
		return r.readPrefix(ctx, dir)
	}

	// The mode is taken before it is changed for the listing.
	now, err := r.src.StatDir(ctx, dir.Path)
	if err != nil {
		return nil, err
	}
	if !now.Mode.IsDir() {
		return nil, fs.ErrNotExist
	}
	dir.Entry = now
	dir.isReal = true
	if err := r.unlock(now); err != nil {
		return nil, err
	}

	// Others may add and remove files meanwhile. A listing still has each name that exists throughout, as those of
	// earlier jobs do.
	err = r.src.List(ctx, dir.Path, func(page []store.Entry) { entries = append(entries, page...) })
	return entries, err
}

// readPrefix is readDir for S3, where the marker and the listing share a round trip.
func (r *restorer) readPrefix(ctx context.Context, dir *drainedDir) (entries []store.Entry, _ error) {
	var marker store.Entry
	var markerErr error
	var reading sync.WaitGroup
	reading.Go(func() { marker, markerErr = r.src.StatDir(ctx, dir.Path) })
	listErr := r.src.List(ctx, dir.Path, func(page []store.Entry) { entries = append(entries, page...) })
	reading.Wait()

	// A prefix that the owner has filled has no marker, and keeps the default attributes.
	if markerErr == nil {
		dir.Entry = marker
		dir.isReal = true
	} else if store.IsMissing(markerErr) {
		markerErr = nil
	}
	return entries, cmp.Or(listErr, markerErr)
}

// unlock makes an entry of a directory's tree readable until the restore ends.
func (r *restorer) unlock(e store.Entry) error {
	e.Path = store.Escape(e.Path)
	return r.stored.Unlock(e)
}
