package round

import (
	"context"
	"maps"
	"slices"

	"github.com/benchfs/benchfs/internal/job/drain/plan"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// protectStubs precedes the commit of p. Afterwards no live stub names a file that it replaces, removes or locks away.
func (e *Engine) protectStubs(ctx context.Context, p *part) error {
	if p.change == nil {
		return nil
	}
	if err := e.loadStubs(ctx); err != nil {
		return err
	}

	// The snapshot has ended, so a file that is gone has no reader left, and its removal costs no copy.
	files, err := e.refreshStubs(ctx, p.listEndangered(e.stubs.published[p.output]))
	if err != nil {
		return err
	}
	from := make([]place, len(files))
	for i, f := range files {
		from[i] = e.locateStub(f.Stub)
	}
	to, err := e.stash(ctx, from)
	if err != nil {
		return err
	}

	stashed := map[string]publish.Name{}
	var lost []wire.StubInfo
	for i, f := range files {
		if to[i].drain == nil {
			lost = append(lost, f)
		} else {
			stashed[from[i].Path] = to[i].Name
		}
	}
	if err := e.redirectLost(ctx, lost); err != nil {
		return err
	}
	p.useStashed(stashed)
	return e.redirect(ctx, files, to)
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

// stash returns a stashed copy of each place, or none if the place is zero or its file is lost.
func (e *Engine) stash(ctx context.Context, from []place) ([]place, error) {
	to := make([]place, len(from))
	for _, o := range e.drains {
		var indexes []int
		var names []publish.Name
		for i, p := range from {
			if p.drain == o {
				indexes = append(indexes, i)
				names = append(names, p.Name)
			}
		}
		if len(names) == 0 {
			continue
		}

		stashed, err := o.dest.Stash(ctx, names)
		if err != nil {
			e.stubs = nil // the next table finds what this has left
			return nil, err
		}
		for k, name := range stashed {
			if name.Path != "" {
				to[indexes[k]] = place{o, name}
				e.stubs.garbage[o][name.Path] = true // until a stub names it
			}
		}
	}
	return to, nil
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
		e.unpark(ctx, maxTidied)
	}
}

// unpark points up to limit displaced stubs to published files, where there are any, and drops the garbage. What fails
// stays stashed until the next call.
func (e *Engine) unpark(ctx context.Context, limit int) {
	// While a commit is pending, the manifests list files that it is about to replace.
	if e.stubs == nil || e.pending != nil {
		return
	}

	// The order of a map is random, so repeated calls get to all.
	var inos []posix.Ino
	for ino := range e.stubs.displaced {
		if len(inos) == limit {
			break
		}
		inos = append(inos, ino)
	}
	files, err := e.refreshStubs(ctx, inos)
	if err == nil && e.redirect(ctx, files, e.findIntactHomes(ctx, files)) == nil {
		e.dropGarbage(ctx)
	}
}

func (e *Engine) findIntactHomes(ctx context.Context, files []wire.StubInfo) []place {
	homes := make([]place, len(files))
	runConcurrently(len(files), func(i int) {
		home := e.findHome(&files[i].Attr)
		if home.drain != nil && home.drain.dest.CheckFile(ctx, home.Name, false) == nil {
			homes[i] = home
		}
	})
	return homes
}

func (e *Engine) dropGarbage(ctx context.Context) {
	for _, o := range e.drains {
		garbage := e.stubs.garbage[o]
		if len(garbage) > 0 && o.dest.DropStashed(ctx, slices.Collect(maps.Keys(garbage))) == nil {
			clear(garbage)
		}
	}
}
