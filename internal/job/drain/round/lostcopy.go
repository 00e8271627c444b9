package round

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/benchfs/benchfs/internal/job/drain/plan"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// planReleased finds sources for the released files of p, and leaves out those whose only copy the owner has changed
// or removed. No later round could bring them back, so refusing this one would only cost the job's newer results.
func (e *Engine) planReleased(ctx context.Context, p *part) error {
	lost := e.findLost(ctx, p.files)
	if err := e.rescue(ctx, lost); err != nil {
		return err
	}

	omitted := map[*plan.File]bool{}
	var kept []*file
	for _, f := range p.files {
		at := e.locateStub(f.node.Stub)
		if cause := lost[f.node.Attr.Ino]; cause != nil {
			omitted[f.drained] = true
			where := ", " + at.drain.quotePath(at.Path) + ","
			if at.drain == p.output && len(f.Names) == 1 && at.Path == f.Names[0].Path {
				where = " was at the destination, and" // the message starts with that path
			}
			e.noteLost(p, f, fmt.Errorf("its only copy%s %w", where, cause))
			continue
		}

		// The manifest knows no copy of a file that comes back into the directory, for example.
		if f.needsData() && at.drain == p.output && !p.stale[at.Path] {
			f.Base = at.Name
		}
		kept = append(kept, f)
	}
	p.files = kept

	if p.change != nil && len(omitted) > 0 {
		for _, name := range p.planner.Omit(p.change, omitted) {
			p.removals = append(p.removals, convertName(name))
		}
	}
	return nil
}

// findLost returns what has happened to the copies of those files that were released at the snapshot. A copy that
// cannot be examined is not lost, and fails the round later.
func (e *Engine) findLost(ctx context.Context, files []*file) map[posix.Ino]error {
	errs := make([]error, len(files))
	runConcurrently(len(files), func(i int) {
		if at := e.locateStub(files[i].node.Stub); at.drain != nil {
			errs[i] = at.drain.dest.CheckFile(ctx, at.Name, false)
		}
	})

	lost := map[posix.Ino]error{}
	for i, err := range errs {
		if publish.IsLost(err) {
			lost[files[i].node.Attr.Ino] = err
		}
	}
	return lost
}

// hasNewLoss reports whether a copy has been lost while p was reading it. The next round can leave that file out.
func (e *Engine) hasNewLoss(ctx context.Context, p *part) bool {
	failed := slices.DeleteFunc(slices.Clone(p.owners), func(f *file) bool { return f.err == nil })
	return len(e.findLost(ctx, failed)) > 0
}

// rescue redirects the stubs of lost files of which another hard link has a copy. It returns ErrRetry if that, or a
// fetch since the snapshot, has saved any.
func (e *Engine) rescue(ctx context.Context, lost map[posix.Ino]error) error {
	if len(lost) == 0 {
		return nil
	}

	// A job that takes the destination removes the stashed files.
	if err := e.CheckOwner(ctx); err != nil {
		return err
	}
	if err := e.loadStubs(ctx); err != nil {
		return err
	}
	files, err := e.refreshStubs(ctx, slices.Sorted(maps.Keys(lost)))
	if err != nil {
		return err
	}

	spares, err := e.stashSpares(ctx, files)
	if err != nil {
		return err
	}
	if len(files) == len(lost) && !slices.ContainsFunc(spares, func(p place) bool { return p.drain != nil }) {
		return ctx.Err()
	}
	return cmp.Or(e.redirect(ctx, files, spares), ErrRetry)
}

// stashSpares returns another copy of each file whose stub names a lost one, or no place. The copies are stashed, since
// the next commit may remove them.
func (e *Engine) stashSpares(ctx context.Context, files []wire.StubInfo) ([]place, error) {
	spares := make([]place, len(files))
	runConcurrently(len(files), func(i int) { spares[i] = e.findIntactCopy(ctx, &files[i].Attr) })
	return e.stash(ctx, spares)
}

// redirectLost precedes a commit that changes the paths at which the copies of these files have been lost.
func (e *Engine) redirectLost(ctx context.Context, files []wire.StubInfo) error {
	// Another hard link is now the only copy, and the same commit may remove that.
	places, err := e.stashSpares(ctx, files)
	if err != nil {
		return err
	}

	// The next file at the old path may have the same size and mtime, and would then be read in place of the lost one.
	for i, f := range files {
		if places[i].drain == nil {
			places[i] = e.locateStub(f.Stub)
			places[i].Version = lostVersion
			places[i].Sums = ""
		}
	}
	return e.redirect(ctx, files, places)
}

// findIntactCopy returns a published file with the data of an inode that is not known to be lost, if there is one.
func (e *Engine) findIntactCopy(ctx context.Context, a *posix.Attr) place {
	for _, o := range e.drains {
		for _, c := range o.planner.ListCopies(a) {
			if name := convertName(c); !publish.IsLost(o.dest.CheckFile(ctx, name, false)) {
				return place{o, name}
			}
		}
	}
	return place{}
}

// lostFile is a name that a round has left out.
type lostFile struct {
	state manifest.State
	cause error
}

func (e *Engine) noteLost(p *part, f *file, cause error) {
	for _, name := range f.Names {
		p.lost[name.Path] = lostFile{manifest.HashState(&f.node.Attr), cause}
		if p.spec.Drain {
			missing := Missing{Path: p.formatPath(name.Path), Err: cause}
			e.warnOnce(fmt.Sprint(f.node.Attr.Ino, missing.Path), "lost: "+missing.String())
		}
	}
}

// reportLost fails the job for each lost file that it still has, unless that is just as it was restored.
func (l *lastRound) reportLost(p *part) {
	for _, name := range slices.Sorted(maps.Keys(p.lost)) {
		if f := p.lost[name]; p.restored[name] != f.state {
			p.result.Missing = append(p.result.Missing, Missing{Path: p.formatPath(name), Err: f.cause})
		}
	}
}
