package publish

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"slices"
	"strings"
	"sync"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// plan is a transaction before it has a record.
type plan struct {
	record
	dest    *Dest
	job     jobID
	sources []*source

	expected map[string]Name // by the path of a step
	found    []*entry        // at the path of each step
	mu       sync.Mutex
	stale    StaleError
}

// source is a file to be published.
type source struct {
	File
	from    string   // the path of its staged file or base, if it has one
	extents []extent // to be written over that
	old     *oldFile // in an undo; from may then be of any type
	data    []byte   // the contents, if it has no from

	steps  []int  // of its names
	origin *entry // what was found at from
	delta  *delta // nil unless the destination has an earlier copy
}

func newSources(job jobID, files []File) []*source {
	var sources []*source
	for _, f := range files {
		s := &source{File: f}
		sources = append(sources, s)

		if !f.Mode.IsRegular() || f.Size == 0 {
			s.data = []byte(f.Target)
			continue
		}

		s.from = f.Base.Path
		if f.Staged != "" {
			s.from = job.stagingDir() + "/" + f.Staged
		}

		for _, p := range f.Patches {
			s.extents = append(s.extents, extent{Off: p.Off, Len: p.Len, Source: job.stagingDir() + "/" + p.Staged})
		}
	}
	return sources
}

// listStaged returns the staged files that f refers to, with their sizes.
func (f *File) listStaged() []Patch {
	if f.Staged != "" {
		return []Patch{{Len: f.Size, Staged: f.Staged}}
	}
	return f.Patches
}

func (f *File) getChanged() posix.Time { return cmp.Or(f.Changed, f.Mtime) }

func (f *File) validate() error {
	if !slices.Contains([]fs.FileMode{0, fs.ModeSymlink, fs.ModeNamedPipe, fs.ModeSocket}, f.Mode.Type()) {
		return errors.New("this type of file cannot be stored")
	}

	hasBase := isPublic(f.Base.Path) || IsStashed(f.Base.Path) && len(f.Patches) == 0
	if f.Staged != "" && (f.Base.Path != "" || len(f.Patches) > 0) ||
		f.Staged == "" && f.Mode.IsRegular() && f.Size != 0 && !hasBase {
		return errors.New("it needs either a staged file or a base")
	}

	var end int64
	for _, p := range f.listStaged() {
		if !isFlat(p.Staged) || p.Off < end || p.Len < 0 || p.Len > f.Size-p.Off {
			return errors.New("it has an invalid staged name or range")
		}
		end = p.Off + p.Len
	}
	return nil
}

func planTransaction(tx Transaction) (*plan, error) {
	d := tx.Dest
	if !keepPattern.MatchString(tx.Keep) {
		return nil, fmt.Errorf("%q cannot be the name of a kept set", tx.Keep)
	}

	p := &plan{dest: d, job: d.lockFile.job}
	p.Keep = tx.Keep
	p.Continues = tx.Keep != "" && tx.Keep == d.lastKeep
	p.isLate = tx.IsLate
	p.sparesNewer = tx.SparesNewer
	p.Exact = p.job.isDrain()
	p.Announced = d.announced
	p.Recopies = slices.Sorted(slices.Values(tx.Recopies))

	for _, f := range tx.Files {
		if len(f.Names) == 0 {
			return nil, errors.New("a file has no name")
		}
		if err := f.validate(); err != nil {
			return nil, fmt.Errorf("%q: %w", f.Names[0].Path, err)
		}

		for _, staged := range f.listStaged() {
			p.Consumed = append(p.Consumed, staged.Staged)
		}
	}

	return p, p.addSteps(newSources(p.job, tx.Files), tx.Dirs, tx.Removals)
}

// addSteps lists the steps and the directories. It does no I/O.
func (p *plan) addSteps(sources []*source, dirs []Dir, removals []Name) error {
	// Names appear in the order in which the job has changed the files, so a reader finds data before its marker.
	slices.SortStableFunc(sources, func(a, b *source) int { return cmp.Compare(a.getChanged(), b.getChanged()) })
	p.sources = sources

	all := dirSet{}
	named := map[string]bool{}
	p.expected = map[string]Name{}
	for _, s := range sources {
		for _, name := range s.Names {
			if named[name.Path] {
				return fmt.Errorf("%q is the name of two files", name.Path)
			}
			named[name.Path] = true
			p.expected[name.Path] = name

			s.steps = append(s.steps, len(p.Steps))
			p.Steps = append(p.Steps, step{Path: name.Path, Old: name.Version, changed: s.getChanged()})
			all.add(path.Dir(name.Path), true).Changes = true
		}

		// The directory of a base may have to be unlocked, even if nothing in it changes.
		if isPublic(s.from) {
			all.add(path.Dir(s.from), false)
		}
	}

	for _, dir := range dirs {
		d := all.add(dir.Path, true)
		d.Listed = true
		d.isNew = dir.IsNew
		d.New = attrs{Mode: dir.Mode | fs.ModeDir, Mtime: dir.Mtime}
	}

	// Removals come last, since they give way to whatever the new state needs at the same path.
	for _, name := range removals {
		all.add(path.Dir(name.Path), false).Changes = true

		// A path has one step at most. A second would take the work of the first for an edit by the owner.
		if name.Version == Directory {
			d := all.add(name.Path, false)
			d.Remove = !d.Create
		} else if !named[name.Path] {
			named[name.Path] = true
			p.expected[name.Path] = name
			p.Steps = append(p.Steps, step{Path: name.Path, Old: name.Version, Remove: true})
		}
	}

	for _, d := range all {
		p.Dirs = append(p.Dirs, *d)
	}
	slices.SortFunc(p.Dirs, func(a, b dirStep) int {
		return cmp.Or(cmp.Compare(measureDepth(a.Path), measureDepth(b.Path)), cmp.Compare(a.Path, b.Path))
	})

	p.Entries = listEntries(sources, dirs)
	return p.checkNames(all)
}

func (p *plan) checkNames(dirs dirSet) error {
	// After the record, a name that cannot be stored would make this commit and each recovery fail.
	for _, s := range p.Steps {
		if s.Remove {
			continue
		}
		if err := p.dest.CheckName(s.Path); err != nil {
			return fmt.Errorf("%q: %w", s.Path, err)
		}
		if d := dirs[s.Path]; d != nil && d.Create {
			return fmt.Errorf("%q is both a file and a directory", s.Path)
		}
	}

	for _, d := range p.Dirs {
		if err := p.dest.CheckName(d.Path); err != nil && d.Create {
			return fmt.Errorf("%q: %w", d.Path, err)
		}
	}

	if !p.isValid() {
		return errors.New("a path to be removed is not within the destination")
	}
	return nil
}

type dirSet map[string]*dirStep

// add adds a directory with its ancestors.
func (s dirSet) add(name string, create bool) *dirStep {
	d := s[name]
	if d != nil && (d.Create || !create) {
		return d
	}

	if d == nil {
		d = &dirStep{Path: name}
		s[name] = d
	}
	d.Create = create

	s.add(path.Dir(name), create)
	return d
}

func measureDepth(name string) int {
	if name == "." {
		return 0
	}
	return 1 + strings.Count(name, "/")
}

// splitLevels divides r.Dirs by depth. The directories of one level can be handled in parallel.
func (r *record) splitLevels() (levels [][]dirStep) {
	start := 0
	for i := range r.Dirs {
		if i+1 == len(r.Dirs) || measureDepth(r.Dirs[i+1].Path) != measureDepth(r.Dirs[i].Path) {
			levels = append(levels, r.Dirs[start:i+1])
			start = i + 1
		}
	}
	return levels
}

// inspectDirs notes what the destination has, and decides which attributes to set.
func (t *txn) inspectDirs(ctx context.Context) error {
	// It goes level by level, since a directory cannot be examined until its parent is searchable.
	for _, level := range t.splitLevels() {
		err := forEach(ctx, len(level), func(i int) error {
			d := &level[i]
			if d.Path != "." && !t.findParent(d.Path).Existed {
				return nil
			}

			found, err := t.statDir(ctx, d.Path)
			if found.isDir() && d.isNew && t.tree != nil {
				err = t.tree.checkNotPrivate(found)
			}
			if found.isDir() {
				d.Existed = true
				d.Old = found.attrs()
			}
			return err
		})
		if err != nil {
			return err
		}

		if t.tree == nil {
			continue
		}
		if err := t.tree.enterDirs(ctx, t, level); err != nil {
			return err
		}
	}

	// The steps will change mtimes, and a recovery could no longer find the old ones. So a drain records them also for
	// directories that it only passes through.
	for i := range t.Dirs {
		d := &t.Dirs[i]
		d.SetMode = d.Listed && (t.Exact || !d.Existed)
		d.SetMtime = d.Listed && d.Path != "." || t.Exact && d.Existed
		if !d.Listed {
			d.New = d.Old
		}

		if d.Create && !d.Existed {
			t.findParent(d.Path).Changes = true
		}
	}
	return nil
}

// inspectSteps turns what the caller expects into stable versions, before prepare changes ctimes by making links.
func (t *txn) inspectSteps(ctx context.Context, p *plan) error {
	p.found = make([]*entry, len(t.Steps))

	return forEach(ctx, len(t.Steps), func(i int) (err error) {
		s := &t.Steps[i]
		if t.Keep != "" {
			s.OldSums = p.expected[s.Path].Sums
		}
		s.Any = s.Old == Any

		if t.findParent(s.Path).Existed {
			p.found[i], err = t.stat(ctx, s.Path)
		}

		if err != nil {
			return err
		}

		// An unexpected file is not a conflict yet. The step decides that, since the path can change until then.
		found := p.found[i]
		s.wasFree = found == nil
		isExpected, err := t.dest.isExpected(ctx, found, p.expected[s.Path])
		switch {
		case isExpected, found.isFile() && s.Any && !t.isSpared(s, found):
			s.Old = found.version
			s.OldMode = found.Mode
		case s.Any:
			s.Old = None
		}
		return err
	})
}

// inspectSources finds the staged files and the bases, and notes those that are not as the caller says.
func (t *txn) inspectSources(ctx context.Context, p *plan) error {
	return forEach(ctx, len(p.sources), func(i int) (err error) {
		s := p.sources[i]
		if s.from == "" {
			return nil
		}

		s.origin, err = t.stat(ctx, s.from)
		if err != nil {
			return err
		}

		isBase, err := t.dest.isExpected(ctx, s.origin, s.Base)
		if err != nil {
			return err
		}
		if isBase {
			s.Base.Version = s.origin.version
		}

		// This is no error yet, so that the caller learns of all stale sources at once, and needs only one more
		// attempt.
		if !s.isUsable() {
			p.addStale(s.from)
		}

		for _, x := range s.extents {
			found, err := t.stat(ctx, x.Source)
			if err != nil {
				return err
			}

			if found == nil || !found.Mode.IsRegular() || found.Size != x.Len {
				p.addStale(x.Source)
			}
		}
		return nil
	})
}

func (s *source) isUsable() bool {
	switch {
	case s.old != nil:
		return s.origin.hasVersion(s.Base.Version)
	case s.origin == nil || !s.origin.Mode.IsRegular():
		return false
	case s.Staged == "":
		return s.origin.hasVersion(s.Base.Version)
	}

	// A staged file with another link has been saved as a survivor, where the owner may have edited it.
	return s.origin.Size == s.Size && (s.origin.links <= 1 || s.origin.Mtime.Time().Unix() == s.Mtime.Time().Unix())
}

func (p *plan) addStale(name string) {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.stale.Dest = p.dest
	if path.Dir(name) == p.job.stagingDir() {
		p.stale.Staged = append(p.stale.Staged, path.Base(name))
	} else {
		p.stale.Bases = append(p.stale.Bases, name)
	}
}

func (p *plan) checkStale() error {
	if p.stale.Dest != nil {
		return &p.stale
	}
	return nil
}
