package round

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

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/syncstate"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// merge plans a plain stage-out, by walking its source and its destination together. It removes nothing. Where the
// destination is within the source of a stage-in, it is tracked: the merge base then shows which side has changed a
// file. What must not replace the destination's version is relocated to a name beside it.
type merge struct {
	*part
	last        *lastRound
	source      *source
	assignments *assignments
	store       store.Store // nil if the destination cannot be opened
	external    string      // its top, as merge bases have it
	pool        filetree.Pool
	group       errgroup.Group

	mu      sync.Mutex // guards the part's lists and the fields below
	visited []*mergedDir
	saved   []*file // relocated files that an earlier run has already saved
}

// mergedDir is a directory of the source, and its counterpart at the destination.
type mergedDir struct {
	sourceEntry
	parent     *mergedDir
	base       *syncstate.MergeBase // the nearest
	at         string               // its path at the destination
	relocation error                // why that is not its own, or nil
	exists     bool
	isTracked  bool
	viaOldLink bool // see merge.isUnchanged
	isNeeded   bool // it must exist afterwards; guarded by merge.mu
}

// assignments has the paths at the destinations that plain stage-outs have planned so far, and the tops of the drains.
type assignments struct {
	isShared bool     // there is more than one output
	inos     sync.Map // by external path; 0 for a directory that stage-outs can share
}

// assign returns the inode that gets a path, and whether it had it before.
func (c *assignments) assign(external string, ino posix.Ino) (owner posix.Ino, wasTaken bool) {
	if !c.isShared {
		return ino, false
	}
	first, wasTaken := c.inos.LoadOrStore(external, ino)
	return first.(posix.Ino), wasTaken
}

// planMerge fills in the part of a plain stage-out.
func (l *lastRound) planMerge(ctx context.Context, p *part, s *source, assignments *assignments) error {
	if pathErr, ok := errors.AsType[*fs.PathError](s.err); ok {
		return p.wrapSourceError(pathErr.Err)
	} else if s.err != nil {
		return p.wrapSourceError(s.err)
	}
	base, err := syncstate.LoadWithAncestors(l.fsys.WithContext(ctx), s.dir)
	if err != nil {
		return fmt.Errorf("%w: %w", errUnlisted, err)
	}

	m := &merge{part: p, last: l, source: s, assignments: assignments, pool: filetree.NewPool(concurrentRequests)}
	p.merge = m
	p.tally.Update(func(progress *transfer.Progress) { *progress = s.counts.Get() })
	openErr := l.openDestination(ctx, p.output, false)
	if openErr == nil {
		m.store, openErr = store.Open(p.location)
	}
	if openErr == nil {
		defer m.store.Close()
		m.external = p.location.RealPath()
	}

	// The source is walked even without a destination, in order to name what is missing. If a symlink on the way to the
	// destination has been redirected since the stage-in, only the spelled path shows that its files are the owner's.
	top := &mergedDir{sourceEntry: sourceEntry{path: ".", node: s.top}, base: base, at: ".", exists: openErr == nil}
	top.isTracked = base.Covers(m.external) || base.Covers(path.Clean(p.spec.External))
	m.group.Go(func() error { return m.visitDir(ctx, top) })
	err = m.group.Wait()
	m.collect()

	if err = cmp.Or(openErr, err); err == nil {
		return nil
	}

	// The cause is not wrapped, because a missing destination must not be mistaken for a missing source.
	if ctx.Err() == nil {
		err = errors.New(store.DescribeError(err))
	}
	for _, f := range p.files {
		f.err = err
	}
	p.result.Missing = p.listMissing()

	// The list has no directories, and an interrupted walk has not even seen all files.
	p.addNotice("nothing was published to " + filetree.Quote(p.spec.External))
	return err
}

// locate returns the paths of an entry as merge bases have them.
func (m *merge) locate(entry sourceEntry) (external, internal string) {
	return path.Join(m.external, store.Escape(entry.path)), path.Join(m.source.dir, entry.path)
}

// listing is what a directory of the destination has, by path.
type listing map[string]*store.Entry

func (m *merge) visitDir(ctx context.Context, d *mergedDir) error {
	old := listing{}
	var listErr error
	if d.exists {
		listErr = m.store.List(ctx, d.at, func(page []store.Entry) {
			for _, entry := range page {
				// In S3, some programs mark a directory with an empty object of the same name.
				if old[entry.Path] == nil || entry.Mode.IsDir() {
					old[entry.Path] = &entry
				}
			}
		})
	}

	for entry := range m.source.list(d.path, d.node) {
		mode := entry.node.Attr.Mode
		isUnchanged, viaOldLink := m.isUnchanged(d, entry)
		switch {
		case mode.IsDir() && isUnchanged:
		case mode.IsDir():
			m.pool.Go(&m.group, func() error { return m.planDir(ctx, d, entry, old, viaOldLink) })
		case !mode.IsRegular() && !mode.IsSymlink():
			m.tally.Update(func(p *transfer.Progress) { p.Special++ })
		case isUnchanged:
			m.countSkipped(newFile(entry.node))
		default:
			m.pool.Go(&m.group, func() error {
				m.planFile(ctx, d, entry, old, viaOldLink)
				return nil
			})
		}
	}

	// Without the listing nothing can be decided here. The files are still staged, and end up among the survivors.
	if listErr != nil {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.problems = append(m.problems, problem{d.at, listErr})
		m.last.round.mayRecover = true
	}
	return ctx.Err()
}

func (m *merge) countSkipped(f *file) {
	m.countTotal(f.Size)
	m.tally.AddBytes(f.Size, true)
	m.tally.AddFile(true)
}

// isUnchanged reports whether an entry of d needs no copy, and whether it is in place of or below a symlink that was
// staged in. The destination has that link too, so only what the job has changed behind it is of interest.
func (m *merge) isUnchanged(d *mergedDir, entry sourceEntry) (isUnchanged, viaOldLink bool) {
	state := syncstate.HashState(&entry.node.Attr)
	record, _ := d.base.Find(m.locate(entry))
	if record.Ours == state {
		return true, false
	}

	isOldLink := entry.link != nil && record.Ours == syncstate.HashState(&entry.link.Attr)
	savesTarget := func(o *output) bool { return filetree.Contains(o.spec.Path, entry.resolved) }
	if isOldLink && slices.ContainsFunc(m.last.outputs, savesTarget) {
		return true, true
	}

	viaOldLink = d.viaOldLink || isOldLink
	return viaOldLink && d.base.HasState(state), viaOldLink
}

// locateChild returns the path that an entry of d has at the destination, unless it is relocated itself.
func (d *mergedDir) locateChild(entry sourceEntry) string {
	return path.Join(d.at, path.Base(store.Escape(entry.path)))
}

func (m *merge) planDir(ctx context.Context, parent *mergedDir, entry sourceEntry, old listing, viaOldLink bool) error {
	external, internal := m.locate(entry)
	d := &mergedDir{
		sourceEntry: entry, parent: parent, base: parent.base, at: parent.locateChild(entry),
		relocation: parent.relocation, viaOldLink: viaOldLink,
	}
	if entry.node.Attr.HasXattrs {
		var err error
		d.base, err = syncstate.Load(m.last.fsys.WithContext(ctx), internal, parent.base)
		if err != nil {
			return err
		}
	}
	record, wasStaged := d.base.Find(external, internal)
	d.isTracked = parent.isTracked || wasStaged

	var relocation error
	owner, _ := m.assignments.assign(path.Join(m.external, d.at), 0)
	switch theirs := old[d.at]; {
	case owner == entry.node.Attr.Ino: // a drain takes this directory to this very place
		return nil
	case owner != 0:
		relocation = errCollision
	case theirs == nil || theirs.Mode.IsDir() || m.spec.IsS3() && theirs.Size == 0:
	case !d.isTracked:
		relocation = store.ErrNotDir
	case theirs.IsSymlink():
		relocation = errBehindLink
	default:
		relocation = errConflict
	}
	if relocation != nil {
		d.relocation = relocation
		d.at = nameRelocated(d.at, entry)
	}
	d.exists = old[d.at] != nil

	// A directory that was staged in, and that its owner has removed since, comes back only for a changed file.
	m.mu.Lock()
	m.visited = append(m.visited, d)
	if (!wasStaged || record.Ours != 0) && !viaOldLink {
		d.markNeeded()
	}
	m.mu.Unlock()
	return m.visitDir(ctx, d)
}

func (d *mergedDir) markNeeded() {
	for ; d != nil && !d.isNeeded; d = d.parent {
		d.isNeeded = true
	}
}

// collect ends the walk.
func (m *merge) collect() {
	for _, d := range m.visited {
		// A tracked directory that exists is the owner's, and so is its mtime.
		if d.isNeeded && (!d.exists || !d.isTracked) {
			m.dirs = append(m.dirs, newDir(d.at, d.node))
		}
	}
	slices.SortFunc(m.dirs, func(a, b publish.Dir) int { return strings.Compare(a.Path, b.Path) })

	// Older files are copied first, so that what a killed run leaves is more likely to be of use together.
	slices.SortFunc(m.files, func(a, b *file) int {
		return cmp.Or(cmp.Compare(a.Changed, b.Changed), strings.Compare(a.merged.path, b.merged.path))
	})
	for _, f := range m.saved {
		m.reportRelocation(f.merged.sourceEntry, f.merged.relocated, f.merged.relocation)
	}
}

// recordCommit reports the conflicts, and makes what was published the common ancestor for the next stage-out.
func (m *merge) recordCommit(ctx context.Context, result publish.Result) {
	for _, c := range result.Conflicts {
		if c.SavedAs != "" {
			m.reportConflict(c)
		}
	}

	bases := map[*syncstate.MergeBase]bool{}
	for _, f := range m.files {
		g := f.merged
		placed, isPublished := f.place()
		version := result.Versions[g.at.Path]
		if !isPublished {
			version = g.twin.Version
		}

		switch at := placed.Names[0].Path; {
		case at != g.at.Path:
			m.reportRelocation(g.sourceEntry, at, g.relocation)
		case g.dir.relocation != nil:
			m.reportRelocation(g.sourceEntry, at, g.dir.relocation)
		case g.isTracked && version != "":
			external, internal := m.locate(g.sourceEntry)
			g.dir.base.AddFile(external, internal, version, syncstate.HashState(&f.node.Attr))
			bases[g.dir.base] = true
		}
	}
	for _, d := range m.visited {
		if d.isNeeded && d.relocation != nil && d.node.Attr.Size == 0 {
			m.reportRelocation(d.sourceEntry, d.at, d.relocation)
		} else if d.isNeeded && d.relocation == nil && d.isTracked {
			d.base.AddDir(m.locate(d.sourceEntry))
			bases[d.base] = true
		}
	}

	// If this fails or is not reached, the next stage-out compares contents, and at worst sees a conflict.
	for base := range bases {
		if err := base.Save(m.last.fsys.WithContext(ctx)); err != nil {
			m.tally.Update(func(p *transfer.Progress) { p.MergeBaseError = store.DescribeError(err) })
		}
	}
}

func (m *merge) reportConflict(c publish.Conflict) {
	m.tally.Update(func(p *transfer.Progress) { p.Conflicts++ })
	m.addNotice(m.describeConflict(c))
}

// reportRelocation fails the stage-out for any reason but a conflict.
func (m *merge) reportRelocation(entry sourceEntry, savedAs string, why error) {
	name := store.Escape(entry.path)
	if why == errConflict {
		m.reportConflict(publish.Conflict{Path: name, SavedAs: savedAs})
		return
	}

	m.result.Missing = append(m.result.Missing, Missing{m.formatPath(name), why, m.formatPath(savedAs)})
	if !entry.node.Attr.Mode.IsDir() {
		m.tally.Update(func(p *transfer.Progress) { p.Files-- })
	}
}
