package round

import (
	"errors"
	"fmt"
	"io/fs"
	"path"
	"slices"

	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/transfer"
)

// planDrain fills in the part of a drain.
func (e *Engine) planDrain(p *part) (err error) {
	p.change, err = p.planner.Plan()
	if err != nil {
		return p.wrapSourceError(err)
	}

	// Only paths of the manifest are removed, each with the version that the job knows. So files that others have
	// added are never listed here, and publishing recognizes those that they have edited.
	for _, name := range p.change.Removals {
		p.removals = append(p.removals, publish.ConvertName(name))
	}
	for _, d := range p.change.Dirs {
		dir := newDir(store.Escape(d.Path), d.Node)
		dir.Origin = p.newOrigin(&d.Node.Attr)
		dir.IsNew = p.planner.Find(d.Path) == nil
		p.dirs = append(p.dirs, dir)
	}
	for _, drained := range p.change.Files {
		f := newFile(drained.Node)
		f.drained = drained
		for _, name := range drained.Names {
			f.Names = append(f.Names, publish.ConvertName(name))
		}
		if drained.Base != nil && f.Size > 0 {
			f.Base = publish.ConvertName(*drained.Base)
		}
		f.Earlier = store.Escape(drained.FindEarlier())
		if f.Target != "" {
			e.checkLink(p.output, path.Join(p.spec.Path, drained.Names[0].Path), f.Target)
		}
		p.files = append(p.files, f)
	}

	if names := p.change.Unstorable; len(names) > 0 {
		e.warnOnce("unstorable", "files of a type that the destination cannot store are not drained, such as "+
			p.quotePath(names[0]))
	}
	if devices := p.change.Devices; len(devices) > 0 {
		e.warnOnce("device", "device files are not drained, such as "+p.quotePath(devices[0]))
	}
	return nil
}

func (o *output) wrapSourceError(err error) error {
	// The salvage command that follows has the same path, and would fail in the same way.
	if errors.Is(err, fs.ErrNotExist) && !o.spec.Drain && o.spec.Job != nil {
		err = fmt.Errorf("%w; to salvage the results, change that path to where the command wrote them, or to /", err)
	}
	return fmt.Errorf("open %s in BenchFS: %w", filetree.Quote(o.spec.Path), err)
}

// checkLink warns if a symlink, with this absolute path in BenchFS, leads to a part of BenchFS that no drain saves.
func (e *Engine) checkLink(o *output, link, target string) {
	for _, mount := range o.listMounts() {
		resolved := path.Clean(target)
		if !path.IsAbs(target) {
			resolved = path.Join(mount, path.Dir(link), target)
		}

		isDrained := slices.ContainsFunc(e.drains, func(other *output) bool {
			return filetree.Contains(path.Join(mount, other.spec.Path), resolved)
		})
		if filetree.Contains(mount, resolved) && !isDrained {
			e.warnOnce("link", fmt.Sprintf("the symbolic link %s is drained, but its target %s is not; "+
				"to save the target, drain it too", filetree.Quote(link), filetree.Quote(resolved)))
		}
	}
}

func (e *Engine) recordCommit(p *part, result publish.Result) {
	p.planner.Commit(p.change, func(path string) string { return result.Versions[store.Escape(path)] })
	e.recordConflicts(p.output, result)
}

// recordConflicts reports the versions that a commit has kept, and plans again the files that it could not publish.
func (e *Engine) recordConflicts(o *output, result publish.Result) {
	for _, c := range result.Conflicts {
		if c.SavedAs != "" {
			o.tally.Update(func(p *transfer.Progress) { p.Conflicts++ })
			e.options.Warn(o.describeConflict(c))
		} else if o.planner != nil {
			o.planner.Invalidate(store.Unescape(c.Path))
		}
	}
}
