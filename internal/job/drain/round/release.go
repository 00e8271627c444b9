package round

import (
	"context"
	"errors"
	"slices"

	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/stub"
)

// Releasable is a resident file whose data a commit has published.
type Releasable struct {
	Attr   posix.Attr // as of the listing
	Layout placement.Layout
}

// Released is the outcome of [Engine.Release].
type Released struct {
	Files int
	Bytes int64 // the sum of their sizes
}

// badCopy is a copy that has turned out to be unfit for a stub.
type badCopy struct {
	place
	err error
}

// canRelease is false while a commit is pending, since that will change files without looking at the stubs again.
func (e *Engine) canRelease() bool { return e.pending == nil && !e.isFinishing && len(e.drains) > 0 }

// ListReleasable returns the files in no particular order. Its cost is proportional to all drained files. It may be
// called at any time, and waits for a snapshot or commit in progress.
func (e *Engine) ListReleasable(ctx context.Context) (releasable []Releasable, _ error) {
	if err := e.turn.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer e.turn.Release(1)
	if !e.canRelease() {
		return nil, nil
	}

	// The tree does not know what has been fetched since the last snapshot.
	var inos []posix.Ino
	for _, o := range e.drains {
		inos = slices.AppendSeq(inos, o.planner.ListOriginals())
	}
	slices.Sort(inos)
	files, err := stub.Find(ctx, e.volume, slices.Compact(inos))
	if err != nil {
		return nil, err
	}

	for _, f := range files {
		n := e.tree.Find(f.Attr.Ino)
		if n == nil || f.Attr.Nlink == 0 || f.Attr.Released || f.Attr.Size == 0 || e.badCopies[f.Attr.Ino].err != nil {
			continue
		}
		if e.findHome(&f.Attr).drain != nil {
			releasable = append(releasable, Releasable{Attr: f.Attr, Layout: n.Layout})
		}
	}
	return releasable, nil
}

// Release drops the data of files from the nodes. It skips those that have changed or are in use, and those whose
// copies the owner has changed or removed; the next round makes the latter again.
// It may be called whenever [Engine.ListReleasable] may.
func (e *Engine) Release(ctx context.Context, files []Releasable) (result Released, _ error) {
	if err := e.turn.Acquire(ctx, 1); err != nil {
		return result, err
	}
	defer e.turn.Release(1)
	if !e.canRelease() {
		return result, nil
	}

	// A newer job may be about to replace the copies, and knows nothing of this cluster's stubs.
	if err := e.CheckOwner(ctx); err != nil {
		return result, err
	}
	if err := e.loadStubs(ctx); err != nil {
		return result, err
	}

	// The checks go through a descriptor, but the fetchers find a destination by its path.
	for _, o := range e.drains {
		if o.dest.HasMoved() {
			return result, o.wrapError(errMoved)
		}
	}

	homes := make([]place, len(files))
	errs := make([]error, len(files))
	runConcurrently(len(files), func(i int) {
		homes[i] = e.findHome(&files[i].Attr)
		if homes[i].drain != nil {
			errs[i] = homes[i].drain.dest.CheckFile(ctx, homes[i].Name, true)
		}
	})

	var inos []posix.Ino
	var changes []command.ReleaseFile
	var checkErr error
	for i, home := range homes {
		a := &files[i].Attr
		switch {
		case publish.IsLost(errs[i]), store.IsDenied(errs[i]):
			e.badCopies[a.Ino] = badCopy{home, errs[i]}
		case errs[i] != nil:
			checkErr = home.drain.wrapError(errs[i])
		case home.drain != nil:
			e.checkVerifiable(home.drain, home.Path, home.Sums)
			inos = append(inos, a.Ino)
			changes = append(changes, command.ReleaseFile{Ino: a.Ino, DataVersion: a.DataVersion, Stub: home.newStub()})
		}
	}

	_, err := stub.Release(ctx, e.volume, changes)
	released, err := e.concludeChange(ctx, inos, err)
	for _, f := range released {
		result.Files++
		result.Bytes += f.Attr.Size
	}
	return result, errors.Join(err, checkErr)
}

// applyBadCopies tells the manifests what Release has found. That could not change them under the plan of an open
// round.
func (e *Engine) applyBadCopies() {
	for _, f := range e.badCopies {
		planner := f.drain.planner
		name := store.Unescape(f.Path)
		if c := planner.Find(name); c == nil || c.Version != f.Version {
			continue // that round has replaced it
		}

		// An edit keeps its name for as long as the job leaves the file alone, which therefore stays resident.
		planner.Distrust(name)
		if errors.Is(f.err, publish.ErrRemoved) {
			planner.Invalidate(name)
		}
	}
	clear(e.badCopies)
}
