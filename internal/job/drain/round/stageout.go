package round

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"slices"
	"sync"

	"github.com/benchfs/benchfs/internal/job/drain/plan"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// stageOut is what the part of a stage-out needs after it has been planned.
type stageOut struct {
	source     *source
	seed       *stage.Seed
	placements []*plan.Placement

	isLate      bool // see publish.Transaction
	sparesNewer bool // likewise
}

// claims has the inode that gets each external path; see [plan.StageOut.Claim].
type claims map[string]posix.Ino

// planStageOut fills in the part of a stage-out. It does the I/O for [plan.StageOut], which makes the decisions.
func (l *lastRound) planStageOut(ctx context.Context, p *part, s *source, claimed claims) error {
	if pathErr, ok := errors.AsType[*fs.PathError](s.err); ok {
		return p.wrapSourceError(pathErr.Err)
	} else if s.err != nil {
		return p.wrapSourceError(s.err)
	}
	seed := stage.NewSeed(l.fsys.WithContext(ctx))
	for _, dir := range s.listSeedDirs() {
		if err := seed.Load(dir); err != nil {
			return fmt.Errorf("%w: %w", errUnlisted, err)
		}
	}

	// Outside a job, a user has asked for this copy just now, and it replaces newer files as cp does. A job's results
	// can be delayed for so long that another run has published its own.
	p.stageOut = &stageOut{source: s, seed: seed, isLate: l.Salvaged, sparesNewer: l.options.Job != ""}

	// The plan is made even without a destination, in order to name what is missing.
	err := l.openDestination(ctx, p.output, false)
	external := p.spec.External
	if err == nil {
		external = p.location.RealPath()
	}
	planner := l.newStageOutPlanner(p, external, claimed)
	special := planner.Compare()

	var found map[string]*store.Entry
	if err == nil {
		// With an incomplete listing, an obstacle could be overlooked. The files are still staged, but end up among
		// the survivors.
		var listErr error
		found, listErr = p.listNeeded(ctx, planner)
		if listErr != nil {
			failed, _ := errors.AsType[listError](listErr)
			p.problems = append(p.problems, problem{cmp.Or(failed.dir, "."), listErr})
			l.round.mayRecover = true
		}
	}
	p.stageOut.placements = planner.Place(found)
	p.addPlacements()
	p.countUnchanged(special)

	// The cause is not wrapped, because a missing destination must not be mistaken for a missing source.
	if ctx.Err() != nil {
		err = ctx.Err()
	} else if err != nil {
		err = errors.New(store.DescribeError(err))
	} else {
		return nil
	}
	for _, f := range p.files {
		f.err = err
	}
	p.result.Missing = p.listMissing()
	p.addNotice("nothing was published to " + p.quotePath(".")) // the list has no directories
	return err
}

// newStageOutPlanner returns the planner for p, whose destination has the real path external.
func (l *lastRound) newStageOutPlanner(p *part, external string, claimed claims) *plan.StageOut {
	s := p.stageOut.source
	seed := p.stageOut.seed
	planner := &plan.StageOut{
		Top: s.top, Only: s.only, Links: map[string]*plan.Node{}, Seeded: map[string]plan.Copy{},
		StagedLinks: map[string]bool{}, WasStaged: seed.HasState, Unstorable: p.unstorable,
	}

	// If a symlink on the way to the destination has been redirected since the stage-in, only the spelled path shows
	// that its files are the owner's.
	planner.IsInside = seed.Covers(external) || seed.Covers(p.spec.External)
	for name, e := range seed.Select(external, s.dir) {
		if own := store.Unescape(name); store.Escape(own) == name {
			planner.Seeded[own] = plan.Copy{IsDir: e.Mode.IsDir(), Version: e.Version, State: e.Origin.State}
		}
	}

	for name, link := range s.links {
		// A link that the destination has too need not be followed if some output saves its target anyway.
		isStaged := link.resolved != "" && planner.Seeded[name].State == manifest.HashState(&link.original.Attr)
		savesTarget := func(o *output) bool { return filetree.Contains(o.spec.Path, link.resolved) }
		if !isStaged || !slices.ContainsFunc(l.outputs, savesTarget) {
			planner.Links[name] = link.copied
			planner.StagedLinks[name] = isStaged
		}
	}

	planner.Claim = func(name string, ino posix.Ino) (posix.Ino, bool) {
		name = path.Join(external, store.Escape(name))
		if owner, wasTaken := claimed[name]; wasTaken {
			return owner, true
		}
		claimed[name] = ino
		return ino, false
	}
	return planner
}

// listNeeded returns what the destination has at the paths that a stage-out changes. It lists no other directories.
func (p *part) listNeeded(ctx context.Context, planner *plan.StageOut) (map[string]*store.Entry, error) {
	var mu sync.Mutex // guards found
	found := map[string]*store.Entry{}
	err := walkDestination(ctx, p.output, func(dst store.Store, entry store.Entry) (bool, error) {
		name := store.Unescape(entry.Path)
		n := planner.Needs(name)
		if n == nil {
			return false, nil
		}

		isObject := p.spec.IsS3() && !entry.Mode.IsDir()
		if isObject && n.Attr.Mode.IsDir() && entry.Size == 0 {
			return false, nil // some programs mark a directory with an empty object of the same name
		}

		// A listing of S3 has neither types nor mtimes, which are needed for a file that may be equal. A failure here
		// only means that it counts as different.
		if isObject && entry.Size == n.Attr.Size {
			if complete, err := dst.Stat(ctx, entry.Path); err == nil && complete.Version == entry.Version {
				entry = complete
			}
		}
		if entry.IsSymlink() && n.Target != "" {
			if target, err := store.ReadAll(ctx, dst, entry.Path); err == nil {
				entry.Target = string(target)
			}
		}

		// In S3, a name can be both an object and a prefix.
		mu.Lock()
		defer mu.Unlock()
		if found[name] == nil || entry.Mode.IsDir() {
			found[name] = &entry
		}
		return entry.Mode.IsDir() && n.Attr.Mode.IsDir(), nil
	})
	return found, err
}

// addPlacements turns the plan of a stage-out into files and directories to publish.
func (p *part) addPlacements() {
	for _, placed := range p.stageOut.placements {
		name := publish.Name{Path: store.Escape(placed.At), Version: placed.Replaces}
		if placed.Node.Attr.Mode.IsDir() {
			// A tracked directory that exists is the owner's, and so is its mtime.
			if placed.Found == nil || !placed.IsTracked {
				p.dirs = append(p.dirs, newDir(name.Path, placed.Node))
			}
			continue
		}

		if placed.ReplacesAny {
			name.Version = publish.Any
		}
		f := newFile(placed.Node)
		f.Names = []publish.Name{name}
		if placed.MayBeEqual() && !p.stale[name.Path] {
			f.existing = placed.Found
			f.isEqual = f.Size == 0 // the workers compare the others
		}
		p.files = append(p.files, f)
	}

	// Older files are copied first, so that what a killed run leaves is more likely to be of use together.
	slices.SortStableFunc(p.files, func(a, b *file) int { return cmp.Compare(a.Changed, b.Changed) })
}

// countUnchanged starts the progress of a stage-out with the files that its plan does not have.
func (p *part) countUnchanged(special int) {
	counts := p.stageOut.source.counts.Get()
	counts.Special = int64(special)
	for _, f := range p.files {
		counts.TotalFiles--
		counts.TotalBytes -= f.Size
	}
	counts.Files = counts.TotalFiles
	counts.SkippedFiles = counts.TotalFiles
	counts.Bytes = counts.TotalBytes
	counts.SkippedBytes = counts.TotalBytes
	p.tally.Update(func(progress *transfer.Progress) { *progress = counts })
}

// recordStageOut follows the commit of a stage-out. It reports what has met an obstacle, and adds the rest to the seed,
// so that the next stage-out does not take it for edits at the destination.
func (p *part) recordStageOut(result publish.Result) {
	equal := map[string]string{} // versions by path
	for _, f := range p.files {
		if _, isNeeded := f.describe(); !isNeeded {
			equal[f.existing.Path] = f.existing.Version
		}
	}

	s := p.stageOut
	external := p.location.RealPath()
	for _, placed := range s.placements {
		a := &placed.Node.Attr
		at := store.Escape(placed.At)
		version := cmp.Or(result.Versions[at], equal[at])
		if placed.IsTracked && (a.Mode.IsDir() || version != "") {
			s.seed.Add(path.Join(external, at), path.Join(s.source.dir, placed.Path), version, a)
		}

		// A directory with entries is reported through those.
		if placed.Obstacle == nil || a.Mode.IsDir() && a.Size > 0 {
			continue
		}
		missing := Missing{p.formatPath(store.Escape(placed.Path)), placed.Obstacle, p.formatPath(at)}
		p.result.Missing = append(p.result.Missing, missing)
		if !a.Mode.IsDir() {
			p.tally.Update(func(progress *transfer.Progress) { progress.Files-- })
		}
	}

	// If this fails or is not reached, the next stage-out compares contents, and at worst sees a conflict.
	if err := s.seed.Save(); err != nil {
		p.tally.Update(func(progress *transfer.Progress) { progress.SeedError = store.DescribeError(err) })
	}
}
