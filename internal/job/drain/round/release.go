package round

import (
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/benchfs/benchfs/internal/base/parallel"
	"github.com/benchfs/benchfs/internal/job/drain/plan"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/drain/release"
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
	release.Place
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
		if e.stubs.FindHome(&f.Attr).Drain != nil {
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
	if err := e.stubs.Load(ctx); err != nil {
		return result, err
	}

	// The checks go through a descriptor, but the fetchers find a destination by its path.
	for _, o := range e.drains {
		if o.dest.HasMoved() {
			return result, o.wrapError(errMoved)
		}
	}

	homes := make([]release.Place, len(files))
	errs := make([]error, len(files))
	parallel.ForEach(len(files), concurrentRequests, func(i int) {
		homes[i] = e.stubs.FindHome(&files[i].Attr)
		if homes[i].Drain != nil {
			errs[i] = homes[i].Drain.Dest.CheckFile(ctx, homes[i].Name, true)
		}
	})

	var changes []command.ReleaseFile
	var checkErr error
	for i, home := range homes {
		a := &files[i].Attr
		switch {
		case publish.IsLost(errs[i]), store.IsDenied(errs[i]):
			e.badCopies[a.Ino] = badCopy{home, errs[i]}
		case errs[i] != nil:
			checkErr = home.Drain.WrapError(errs[i])
		case home.Drain != nil:
			e.checkVerifiable(e.findOutput(home), home.Path, home.Sums)
			changes = append(changes, command.ReleaseFile{Ino: a.Ino, DataVersion: a.DataVersion, Stub: home.NewStub()})
		}
	}

	released, err := e.stubs.Release(ctx, changes)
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
		planner := f.Drain.Planner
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

// newStubs must follow the opening of all drains.
func (e *Engine) newStubs() *release.Stubs {
	var drains []*release.Drain
	for _, o := range e.drains {
		o.forStubs = &release.Drain{
			Source: o.source, Location: o.location, Dest: o.dest, Planner: o.planner, WrapError: o.wrapError,
		}
		drains = append(drains, o.forStubs)
	}
	return release.NewStubs(e.volume, drains, e.CheckOwner)
}

// findOutput returns the drain whose destination has p, or nil for the zero place.
func (e *Engine) findOutput(p release.Place) *output {
	for _, o := range e.drains {
		if o.forStubs == p.Drain {
			return o
		}
	}
	return nil
}

// protectStubs precedes the commit of p. Afterwards no live stub names a file that it replaces, removes or locks away.
func (e *Engine) protectStubs(ctx context.Context, p *part) error {
	if p.change == nil {
		return nil
	}
	stashed, err := e.stubs.Protect(ctx, p.forStubs, p.listEndangered)
	p.useStashed(stashed)
	return err
}

// listEndangered goes by paths and not by the manifest, which need not know all that a successor finds.
func (p *part) listEndangered(stubs *plan.PathIndex) []posix.Ino {
	found := map[posix.Ino]bool{}
	for _, name := range p.removals {
		stubs.Collect(name.Path, true, found)
	}
	for _, f := range p.files {
		for _, name := range f.Names {
			stubs.Collect(name.Path, true, found)
		}
	}
	for _, d := range p.change.Dirs {
		stubs.Collect(store.Escape(d.Path), plan.IsLocked(d.Node), found)
	}
	return slices.Sorted(maps.Keys(found))
}

// useStashed takes stashed copies by their published paths. Without it, a commit in S3 would set such a base aside a
// second time, and one in a directory would take the stashed link for the owner's, and copy the file for a new mode.
func (p *part) useStashed(stashed map[string]publish.Name) {
	for _, f := range p.files {
		name, ok := stashed[f.Base.Path]
		if ok && p.spec.IsS3() {
			f.Base = name
		} else if ok {
			f.HasStashedLink = true
		}
	}
}

// maxTidied is how many stashed files [Engine.Tidy] looks at. It is about one request to the leader.
const maxTidied = 1024

// Tidy drops stashed files that are no longer needed, as each commit does too. The last close of a deleted file starts
// no round, so it should be called now and then. That may be at any time, and a failure costs only space.
func (e *Engine) Tidy(ctx context.Context) {
	if !e.turn.TryAcquire(1) {
		return
	}
	defer e.turn.Release(1)

	// An open round may read any file that was stashed at its snapshot.
	if !e.hasRound.Load() && !e.isFinishing {
		e.unstash(ctx, maxTidied)
	}
}

func (e *Engine) unstash(ctx context.Context, limit int) {
	// While a commit is pending, the manifests list files that it is about to replace.
	if e.pending == nil {
		e.stubs.Unstash(ctx, limit)
	}
}
