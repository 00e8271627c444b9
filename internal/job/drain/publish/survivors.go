package publish

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// MissingList is the file in a directory of survivors that has a line for each path that is missing there. Underscores
// are appended if a survivor has this name.
const MissingList = "benchfs-missing.txt"

const survivorsPrefix = "benchfs-partial-"

// Missing is a file that is not among the survivors.
type Missing struct {
	Path   string
	Reason string
}

// announcement lists what a last round is about to stage.
type announcement struct {
	Files []File
	Dirs  []Dir
}

// Announce tells a recovery where staged files belong, so that it can save the complete ones as survivors. It stands
// until the next [Commit] or [Dest.SaveSurvivors].
func (d *Dest) Announce(ctx context.Context, files []File, dirs []Dir) error {
	if err := d.CheckOwner(ctx); err != nil {
		return err
	}

	d.announced = true // a write that fails may take effect
	return d.explain(ctx, save(ctx, d.backend, d.lockFile.job.announcement(), announcement{files, dirs}))
}

// SaveSurvivors publishes files under a new directory in the top, whose name it returns, and changes nothing else.
// Those whose data or name is unusable are added to missing. The staged files remain. Errors are those of [Commit].
func (d *Dest) SaveSurvivors(ctx context.Context, files []File, dirs []Dir, missing []Missing) (string, error) {
	return d.saveSurvivors(ctx, d.lockFile.job, announcement{files, dirs}, missing)
}

// saveAnnounced saves the survivors of another job, if it has announced and staged any.
func (d *Dest) saveAnnounced(ctx context.Context, job jobID) error {
	var a announcement
	found, err := load(ctx, d.backend, job.announcement(), &a)
	if err != nil || !found {
		return err
	}

	staged, err := listStaged(ctx, d.backend, job)
	if err != nil {
		return err
	}
	if len(staged) == 0 {
		return d.backend.discard(ctx, job.announcement())
	}

	dir, err := d.saveSurvivors(ctx, job, a, nil)
	if store.IsFull(err) && !d.isPending() && d.lockFile.job.isDrain() {
		// The staged files may be what fills the disk, and would keep all later jobs from starting.
		d.warn("the destination is full; removed an earlier job's unpublished files to make room for new results")
		return d.backend.discard(ctx, job.announcement())
	}
	if err != nil {
		return fmt.Errorf("save what an earlier job had copied: %w", err)
	}

	d.recovery.Saved = append(d.recovery.Saved, dir)
	return nil
}

func newTimeTag() string {
	return fmt.Sprintf("%s-%06x", time.Now().UTC().Format("20060102T150405Z"), rand.N(1<<24))
}

func (d *Dest) saveSurvivors(ctx context.Context, job jobID, a announcement, missing []Missing) (string, error) {
	top := survivorsPrefix + newTimeTag()
	unusable := map[string]bool{}
	a.Dirs = slices.Concat(a.Dirs, d.listUnchangedParents(ctx, a))

	// Each attempt has fewer sources than the one before.
	for {
		p, err := d.planSurvivors(job, top, a, slices.Clone(missing), unusable)
		if err != nil {
			return "", d.wrap(err)
		}

		_, err = commitPlans(ctx, p)
		if err == nil {
			return top, nil
		}

		// The directory exists now, or will after a recovery, and nothing else would tell the user its name.
		if d.isPending() {
			return "", fmt.Errorf("fill %s: %w", top, err)
		}

		// A staged file takes no further space in a directory, but a patched one takes a whole copy of its base. That
		// must cost neither the other survivors, nor all later jobs their start.
		if store.IsFull(err) && p.excludePatched(unusable) {
			continue
		}

		stale, ok := errors.AsType[*StaleError](err)
		if !ok {
			return "", err
		}
		for _, name := range stale.Bases {
			unusable[name] = true
		}
		for _, name := range stale.Staged {
			unusable[job.stagingDir()+"/"+name] = true
		}
	}
}

// excludePatched adds the bases that p cannot use as they are to unusable, and reports whether there are any.
func (p *plan) excludePatched(unusable map[string]bool) (found bool) {
	for _, s := range p.sources {
		if s.origin == nil || s.Staged != "" {
			continue
		}

		if len(s.extents) > 0 || s.origin.attrs() != (attrs{Mode: s.Mode, Mtime: s.Mtime, Size: s.Size}) {
			unusable[s.from] = true
			found = true
		}
	}
	return found
}

// listUnchangedParents returns the ancestors that a does not list, as the destination has them. With the default mode,
// their copies would show the files of a private directory to other users.
func (d *Dest) listUnchangedParents(ctx context.Context, a announcement) (parents []Dir) {
	if d.location.IsS3() {
		return nil
	}

	all := dirSet{}
	for _, dir := range a.Dirs {
		all.add(dir.Path, true).Listed = true
	}
	for _, f := range a.Files {
		for _, name := range f.Names {
			all.add(path.Dir(name.Path), true)
		}
	}

	for name, dir := range all {
		if dir.Listed || !isPublic(name) {
			continue
		}

		// If it cannot be reached, the mode of an ancestor protects it.
		if found, _ := d.backend.statDir(ctx, name); found.isDir() {
			parents = append(parents, Dir{Path: name, Mode: found.Mode | 0o700, Mtime: found.Mtime})
		}
	}
	return parents
}

func (d *Dest) planSurvivors(
	job jobID, top string, a announcement, missing []Missing, unusable map[string]bool,
) (*plan, error) {
	explained := map[string]bool{}
	for _, m := range missing {
		explained[m.Path] = true
	}

	taken := map[string]bool{}
	admit := func(name string, problem error) bool {
		first, _, _ := strings.Cut(name, "/")
		taken[first] = true

		if problem == nil {
			problem = d.CheckName(top + "/" + name)
		}
		if problem != nil && !explained[name] {
			missing = append(missing, Missing{Path: name, Reason: problem.Error()})
		}
		return problem == nil
	}

	var sources []*source
	for _, s := range newSources(job, a.Files) {
		problem := s.validate()
		if unusable[s.from] || slices.ContainsFunc(s.extents, func(x extent) bool { return unusable[x.Source] }) {
			problem = errors.New("it was not copied")
		}

		var names []Name
		for _, name := range s.Names {
			if admit(name.Path, problem) {
				names = append(names, Name{Path: path.Join(top, name.Path)})
			}
		}

		if len(names) > 0 {
			s.Names = names
			sources = append(sources, s)
		}
	}

	var dirs []Dir
	for _, dir := range a.Dirs {
		if dir.Path != "." && admit(dir.Path, nil) {
			dir.Path = path.Join(top, dir.Path)
			dirs = append(dirs, dir)
		}
	}

	listName := MissingList
	for taken[listName] {
		listName += "_"
	}

	p := &plan{dest: d, job: job}
	p.Exact = job.isDrain()
	p.Announced = true
	p.Survivors = top
	for _, s := range sources {
		p.SurvivingBytes += s.Size
	}
	return p, p.addSteps(append(sources, newMissingList(path.Join(top, listName), missing)), dirs, nil)
}

func newMissingList(name string, missing []Missing) *source {
	slices.SortStableFunc(missing, func(a, b Missing) int { return cmp.Compare(a.Path, b.Path) })

	s := &source{Names: []Name{{Path: name}}, Mode: 0o666 &^ readUmask(), Mtime: posix.TimeOf(time.Now())}
	for _, m := range missing {
		s.data = fmt.Appendf(s.data, "%s: %s\n", filetree.Quote(m.Path), m.Reason)
	}

	s.Size = int64(len(s.data))
	return s
}
