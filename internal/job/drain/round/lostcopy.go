package round

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/benchfs/benchfs/internal/base/parallel"
	"github.com/benchfs/benchfs/internal/job/drain/plan"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// planReleased finds sources for the released files of p, and leaves out those whose only copy the owner has changed
// or removed. No later round could bring them back, so refusing this one would only cost the job's newer results.
func (e *Engine) planReleased(ctx context.Context, p *part) error {
	lost := e.findLost(ctx, p.files)
	if err := e.stubs.Rescue(ctx, lost); err != nil {
		return err
	}

	omitted := map[*plan.File]bool{}
	var kept []*file
	for _, f := range p.files {
		at := e.stubs.Locate(f.node.Stub)
		if cause := lost[f.node.Attr.Ino]; cause != nil {
			omitted[f.drained] = true
			where := ", " + e.findOutput(at).quotePath(at.Path) + ","
			if e.findOutput(at) == p.output && len(f.Names) == 1 && at.Path == f.Names[0].Path {
				where = " was at the destination, and" // the message starts with that path
			}
			e.noteLost(p, f, fmt.Errorf("its only copy%s %w", where, cause))
			continue
		}

		// The manifest knows no copy of a file that comes back into the directory, for example.
		if f.needsData() && e.findOutput(at) == p.output && !p.stale[at.Path] {
			f.Base = at.Name
		}
		kept = append(kept, f)
	}
	p.files = kept

	if p.change != nil && len(omitted) > 0 {
		for _, name := range p.planner.Omit(p.change, omitted) {
			p.removals = append(p.removals, publish.ConvertName(name))
		}
	}
	return nil
}

// findLost returns what has happened to the copies of those files that were released at the snapshot. A copy that
// cannot be examined is not lost, and fails the round later.
func (e *Engine) findLost(ctx context.Context, files []*file) map[posix.Ino]error {
	errs := make([]error, len(files))
	parallel.ForEach(len(files), concurrentRequests, func(i int) {
		if at := e.stubs.Locate(files[i].node.Stub); at.Drain != nil {
			errs[i] = at.Drain.Dest.CheckFile(ctx, at.Name, false)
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
