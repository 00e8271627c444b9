package stage

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/filetree"
)

var errUnlisted = errors.New("the names of its missing files cannot be known")

// outPlan is what a stage-out has to do.
type outPlan struct {
	items  []*item
	dirs   map[string]*outDir // by path in the source
	levels [][]*outDir        // by depth
}

// planner lists both sides of an export, and compares them with the baseline.
type planner struct {
	*export
	options OutOptions
	claims  *sync.Map // the inode of each planned file of all exports, by external path
	limit   filetree.Pool
	group   errgroup.Group

	found sync.Mutex         // guards outPlan and temps
	temps map[string][]entry // of earlier runs, by nameTag
}

func newPlanner(x *export, o OutOptions, claims *sync.Map) *planner {
	p := &planner{export: x, options: o, claims: claims, limit: filetree.NewPool(concurrentDirs)}
	p.temps, p.dirs = map[string][]entry{}, map[string]*outDir{}
	cut := &p.options.Incomplete // for binary search
	cut.Inos, cut.Paths = slices.Sorted(slices.Values(cut.Inos)), slices.Sorted(slices.Values(cut.Paths))
	return p
}

func (p *planner) isIncomplete(it *item) bool {
	cut := &p.options.Incomplete
	_, hasIno := slices.BinarySearch(cut.Inos, uint64(it.id.ino))
	_, hasPath := slices.BinarySearch(cut.Paths, it.source)
	return hasIno || hasPath && it.Mode.IsRegular()
}

// claim reports whether no other file of this pass has the same destination.
func (p *planner) claim(it *item) bool {
	if len(p.peers) == 1 {
		return true
	}
	external, _ := p.locate(it.entry)
	first, _ := p.claims.LoadOrStore(external, it.id)
	return first == it.id
}

func (p *planner) walk(top entry, base *baseline) {
	d := &outDir{entry: top, export: p.export, base: base, err: p.failure, current: ".", final: ".", exists: true}
	d.tracked = p.drain != nil || base.covers(p.externalTop) || base.covers(p.spelledTop)
	p.visitDir(d, 0)
	_ = p.group.Wait() // failures have become items
	p.sweepTemps()
}

func (p *planner) visitDir(d *outDir, depth int) {
	old := listing{entries: map[rawString]*entry{}, temps: map[string][]entry{}}
	if d.exists && d.err == nil {
		d.err = errors.Join(p.dst.list(p.ctx, d.locate(), old.add), d.readDefaultACL())
	}
	if p.drain != nil && d.err == nil {
		d.err = p.planRemovals(d, old)
	}
	var items []*item
	empty := true
	omitted, err := p.listSource(d.path(), func(page []entry) {
		for _, e := range page {
			if e.isSpecial() {
				p.update(func(p *Progress) { p.Special++ })
			} else if !isTemp(e.path()) {
				empty = false
				if it := p.visit(d, e, old, depth); it != nil {
					items = append(items, it)
				}
			}
		}
	})
	_, wasStaged := d.base.find(p.locate(d.entry))
	if p.drain != nil {
		empty, wasStaged = empty && !omitted, !p.drain.nodes[d.Path].dirty
	}
	needsItem := d.current != d.final || d.guarded || p.drain != nil && d.err != nil && len(items) == 0
	if d.listed = err == nil; !d.listed {
		it := newDirItem(d)
		it.err = fmt.Errorf("%w: %s", errUnlisted, describeError(err))
		items = append(items, it)
	} else if d.wanted = empty && !wasStaged && !d.viaOldLink; d.parent != nil && d.wanted || needsItem {
		items = append(items, newDirItem(d))
	}

	p.found.Lock()
	defer p.found.Unlock()
	for len(p.levels) <= depth {
		p.levels = append(p.levels, nil)
	}
	p.items, p.dirs[d.path()], p.levels[depth] = append(p.items, items...), d, append(p.levels[depth], d)
	for tag, temps := range old.temps {
		p.temps[tag] = append(p.temps[tag], temps...)
	}
}

func (p *planner) listSource(dir string, visit func([]entry)) (omitted bool, _ error) {
	if p.drain != nil {
		return p.drain.list(dir, visit)
	}
	return false, p.src.list(p.ctx, dir, visit)
}

// visit handles an entry of d, and returns the item of a file that needs one.
func (p *planner) visit(d *outDir, e entry, old listing, depth int) *item {
	find := func(name string) *entry { return old.entries[rawString(path.Join(d.locate(), name))] }
	unchanged, viaOldLink := p.isUnchanged(d, e)
	if e.Mode.IsDir() {
		if !unchanged {
			p.limit.Go(&p.group, func() error {
				sub := p.planDir(d, e, find)
				sub.viaOldLink = viaOldLink
				p.visitDir(sub, depth+1)
				return nil
			})
		}
		return nil
	}
	p.update(func(p *Progress) { p.TotalFiles, p.TotalBytes = p.TotalFiles+1, p.TotalBytes+e.Size })
	if unchanged {
		p.addBytes(e.Size, true)
		p.addFile(outcome{Skipped: true})
		return nil
	}
	return p.planFile(d, e, find, viaOldLink)
}

// isUnchanged reports whether e needs no copy, and whether the view shows it in place of or below a symlink that
// was staged in. The destination has that link too, so only what the job has changed behind it is of interest.
func (p *planner) isUnchanged(d *outDir, e entry) (unchanged, viaOldLink bool) {
	if p.drain != nil {
		return !e.Mode.IsDir() && !p.drain.nodes[e.Path].dirty, false
	}
	external, internal := p.locate(e)
	r, _ := d.base.find(external, internal)
	if r.ours == hashState(e) {
		return true, false
	}
	if viaOldLink = d.viaOldLink; !viaOldLink && r.ours != 0 {
		link, err := p.local.fs.WithContext(p.ctx).Lstat(internal)
		if viaOldLink = err == nil && r.ours == hashState(p.src.(*tree).newEntry("", link)); viaOldLink &&
			p.isExportedElsewhere(internal) {
			return true, true
		}
	}
	return viaOldLink && !e.Mode.IsDir() && d.base.hasState(e), viaOldLink
}

// isExportedElsewhere reports whether the target of a symlink is within the source of some export.
func (p *planner) isExportedElsewhere(link string) bool {
	target, err := p.src.(*tree).fs.(*view).links.resolvePath(link)
	return err == nil &&
		slices.ContainsFunc(p.peers, func(x *export) bool { return filetree.Contains(x.spec.Path, target) })
}

// planDir decides where a directory goes. find looks up a name in the destination of its parent.
func (p *planner) planDir(parent *outDir, e entry, find func(string) *entry) *outDir {
	d := &outDir{entry: e, export: p.export, parent: parent, base: parent.base, err: parent.err, acl: parent.acl}
	d.final, d.revealed = e.name(), max(parent.revealed, e.history.renamed)
	if p.drain != nil {
		p.planDrainedDir(d, find(d.final))
		return d
	}
	external, internal := p.locate(e)
	if e.hasXattrs {
		if base, err := loadBaseline(p.local.fs.WithContext(p.ctx), internal, d.base); err != nil {
			d.err = err
		} else {
			d.base = base
		}
	}
	_, wasStaged := d.base.find(external, internal)
	d.tracked = parent.tracked || wasStaged
	old := find(d.final)
	d.behindLink = parent.behindLink || old != nil && old.isSymlink()
	if old != nil && !old.Mode.IsDir() && d.tracked {
		d.final = asideConflict.name(e)
		old = find(d.final)
	}
	if d.current = d.final; old == nil && e.history.renamed != 0 && !p.isToS3() {
		d.current = "." + asideHeld.name(e) // the dot hides it from a search for checkpoint-*
		old = find(d.current)
	}
	if d.exists = old != nil && old.Mode.IsDir(); d.exists {
		d.oldMode = old.fullMode
	} else if old != nil && !p.isToS3() {
		d.err = errNotDir
	}
	return d
}

// planFile decides where a file goes. find looks up a name in the destination of d.
func (p *planner) planFile(d *outDir, e entry, find func(string) *entry, viaOldLink bool) *item {
	it := newItem(d, e)
	it.old = find(e.name())
	for _, a := range []aside{asideConflict, asideHeld, asideIncomplete} {
		it.saved[a] = d.exists && find(a.name(e)) != nil
	}
	cut := it.newCutRecord()
	r, wasStaged := d.base.find(p.locate(e))
	it.tracked = d.tracked || wasStaged
	if p.drain != nil {
		n := p.drain.nodes[e.Path]
		it.err, it.isLog, wasStaged = cmp.Or(it.err, n.err), n.isLog() && (n.open || !mayBeShard(it)), false
	}
	known, _ := d.base.findHashed(cut.external, cut.internal)
	if p.isIncomplete(it) {
		d.base.add(cut) // before any copying, in case this run is killed
		known = cut
	}
	switch {
	case known == cut || p.options.Incomplete.Open && e.writing && e.Mode.IsRegular():
		if it.incomplete = true; it.old != nil && p.drain == nil || wasStaged || !logPattern.MatchString(e.name()) {
			it.aside = asideIncomplete
		}
	case !p.claim(it):
		it.aside, it.collides = asideConflict, true
	case it.old == nil && wasStaged: // deleted there, and changed here
		it.aside = asideConflict
	case it.old == nil:
	case viaOldLink && it.old.isSymlink(): // the job has not replaced the link
		it.aside = asideConflict
	case it.tracked && r.theirs != xxhash.Sum64String(it.old.Version),
		!it.tracked && p.options.Resumed && it.old.Mtime > max(e.ctime, e.Mtime),
		it.saved[asideConflict]:
		it.contested = true
	case !p.mayBeEqual(e, *it.old):
		d.replacements = append(d.replacements, it)
	}
	return it
}

// sweepTemps gives each large file a temporary file to resume from, and removes those that are of no use.
func (p *planner) sweepTemps() {
	if len(p.temps) == 0 || p.isToS3() {
		return
	}
	for _, it := range p.items {
		flat := flatten(it.entry)
		for _, temp := range p.temps[nameTag(flat.name())] {
			if it.leftover == "" && p.canResume(flat, temp) {
				it.leftover = temp.path()
			} else {
				p.dst.discard(temp, temp.path())
			}
		}
		delete(p.temps, nameTag(flat.name()))
	}
	for _, temps := range p.temps {
		for _, temp := range temps {
			if time.Since(temp.ctime.Time()) > abandonedAfter {
				p.dst.discard(temp, temp.path())
			}
		}
	}
}

// flatten makes the whole path of e its name, for a temporary file that may be in any directory above it.
func flatten(e entry) entry {
	e.Path = rawString(strings.ReplaceAll(e.path(), "/", "\x00"))
	return e
}

// aside is a reason to save a file under another name.
type aside uint8

const (
	asideNone aside = iota
	asideConflict
	asideHeld
	asideIncomplete
	asideCount
)

var asidePattern = regexp.MustCompile(`\.benchfs-(conflict|held|incomplete)-[0-9a-f]{8}$`)

// name is the same for as long as e does not change, so a repeated stage-out adds no second copy, and another job
// does not replace this one.
func (a aside) name(e entry) string {
	const maxStem = 200 // leaves room within NAME_MAX
	name := e.name()
	if a == asideNone {
		return name
	}
	id := fmt.Append(nil, name, e.id.ino, int64(e.history.written))
	if e.Mode.Type() != fs.ModeDir {
		id = fmt.Append(id, hashState(e))
	}
	if len(name) > maxStem {
		name = strings.ToValidUTF8(name[:maxStem], "")
	}
	word := [...]string{asideConflict: "conflict", asideHeld: "held", asideIncomplete: "incomplete"}[a]
	return fmt.Sprintf("%s.benchfs-%s-%08x", name, word, uint32(xxhash.Sum64(id)))
}
