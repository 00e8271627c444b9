package oldstage

import (
	"errors"
	"fmt"
	"path"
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
	d.tracked = p.spec.Drain || base.covers(p.externalTop) || base.covers(p.spelledTop)
	p.visitDir(d, 0)
	_ = p.group.Wait() // failures have become items
	p.sweepTemps()
}

func (p *planner) visitDir(d *outDir, depth int) {
	old := listing{entries: map[rawString]*entry{}, temps: map[string][]entry{}}
	if d.exists && d.err == nil {
		d.err = errors.Join(p.dst.list(p.ctx, d.locate(), old.add), d.readDefaultACL())
	}
	var items []*item
	empty := true
	isNew, err := p.policy.list(d, old, func(page []entry) {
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
	needsItem := d.current != d.final || d.guarded || p.spec.Drain && d.err != nil && len(items) == 0
	if d.listed = err == nil; !d.listed {
		it := newDirItem(d)
		it.err = fmt.Errorf("%w: %s", errUnlisted, describeError(err))
		items = append(items, it)
	} else if d.wanted = empty && isNew; d.parent != nil && d.wanted || needsItem {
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

// visit handles an entry of d, and returns the item of a file that needs one.
func (p *planner) visit(d *outDir, e entry, old listing, depth int) *item {
	find := func(name string) *entry { return old.entries[rawString(path.Join(d.locate(), name))] }
	unchanged, viaOldLink := p.policy.isUnchanged(d, e)
	if e.Mode.IsDir() {
		if !unchanged {
			p.limit.Go(&p.group, func() error {
				sub := &outDir{entry: e, export: p.export, parent: d, base: d.base, err: d.err, acl: d.acl}
				sub.final, sub.revealed, sub.viaOldLink = e.name(), max(d.revealed, e.history.renamed), viaOldLink
				p.policy.planDir(sub, find)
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
	existed := p.policy.planFile(it, wasStaged)
	known, _ := d.base.findHashed(cut.external, cut.internal)
	if p.isIncomplete(it) {
		d.base.add(cut) // before any copying, in case this run is killed
		known = cut
	}
	switch {
	case known == cut || it.incomplete || p.options.Incomplete.Open && e.writing && e.Mode.IsRegular():
		if it.incomplete = true; existed || !logPattern.MatchString(e.name()) {
			it.aside = asideIncomplete
		}
	case !p.claim(it):
		it.aside, it.collides = asideConflict, true
	case it.old == nil && existed: // deleted there, and changed here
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
