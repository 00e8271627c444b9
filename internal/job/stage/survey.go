package stage

import (
	"cmp"
	"context"
	"slices"
	"sync"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/transfer"
)

// drainedDir is a directory at a drain's destination. Paths are those that the job sees.
type drainedDir struct {
	store.Entry
	files   []store.Entry // all entries but directories
	subdirs []*drainedDir

	isClosed bool // its mode or an ancestor's keeps its owner from opening its files
}

// survey lists the whole destination, and returns its directories by depth.
func (r *restorer) survey(ctx context.Context) (levels [][]*drainedDir) {
	for level := []*drainedDir{{Entry: store.NewImpliedDir(".")}}; len(level) > 0; {
		levels = append(levels, level)
		r.visitDirs(ctx, level, r.surveyDir)

		var next []*drainedDir
		for _, dir := range level {
			next = append(next, dir.subdirs...)
		}
		level = next
	}
	return levels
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
		}
	}
	if err != nil {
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
		return nil, store.ErrChanged
	}
	dir.Entry = now
	if err := r.unlock(now); err != nil {
		return nil, err
	}

	if err := r.src.List(ctx, dir.Path, func(page []store.Entry) { entries = append(entries, page...) }); err != nil {
		return nil, err
	}
	return entries, r.src.CheckUnchanged(ctx, &now)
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
