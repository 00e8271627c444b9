package stage

import (
	"cmp"
	"errors"
	"path"
	"slices"
	"strings"
	"sync"
	"syscall"
)

// round is what a [Drainer] gives to the export of one directory.
type round struct {
	snapshot *snapshot
	route    route
	pacer    *pacer
	done     map[rawString]uint64 // the digests of the directories after the last pass; nil if that has failed
}

// drainPass is the [outPolicy] of a drain. It works from a snapshot, and also removes and replaces what the job has, as
// far as it owns that.
type drainPass struct {
	*export
	base        *baseline
	nodes       map[rawString]*node  // of the snapshot
	done        map[rawString]uint64 // see round
	interrupted bool                 // see OutOptions

	mu      sync.Mutex
	files   []entry // to remove
	trees   []entry // directories to remove
	notices []string
}

// newDrainPass takes the index of x among the exports.
func newDrainPass(x *export, o OutOptions, index int) *drainPass {
	p := &drainPass{export: x, interrupted: o.Interrupted}
	if x.live = o.live != nil; x.live {
		r := o.live[index]
		x.route, x.pacer = r.route, r.pacer
		p.base, p.nodes, p.done = r.snapshot.base, r.snapshot.nodes, r.done
	}
	return p
}

// loadBaseline also takes the snapshot of the last pass.
func (p *drainPass) loadBaseline(src *tree) (_ *baseline, err error) {
	if p.live {
		return p.base, nil
	} else if p.route.Only != "" {
		return nil, syscall.ENOTDIR
	} else if p.base, err = loadBaseline(p.local.fs.WithContext(p.ctx), "/", nil); err != nil {
		return nil, err
	}
	s, err := takeSnapshot(p.ctx, src, newLocator(p.route), p.base)
	if err != nil {
		return nil, err
	}
	if p.nodes = s.nodes; p.interrupted {
		s.markHalfRemoved()
	}
	return p.base, nil
}

func (p *drainPass) begin() error {
	if p.done != nil {
		return nil
	}
	return repair(p.ctx, p.dst)
}

// list omits what this pass leaves alone.
func (p *drainPass) list(d *outDir, old listing, visit func([]entry)) (isNew bool, _ error) {
	dir := p.nodes[d.Path]
	if isNew = dir.dirty; d.err == nil && dir.err == nil {
		d.err = p.planRemovals(d, old)
	}
	for _, n := range dir.children {
		if digest, ok := p.done[n.Path]; n.waiting || ok && digest == n.digest && !n.dirty {
			isNew = false
		} else {
			visit([]entry{n.entry})
		}
	}
	return isNew, dir.err
}

// planRemovals takes the listing of d at the destination.
func (p *drainPass) planRemovals(d *outDir, old listing) error {
	for name, e := range old.entries {
		if p.nodes[name] != nil || !isChild(d.path(), e.path()) || !p.owns(*e) {
			continue
		} else if !e.Mode.IsDir() && e.Size <= maxCapturedBytes {
			d.withdrawn = append(d.withdrawn, *e)
		}
		if p.nodes[d.Path].frozen {
			continue
		}
		owned, _, err := p.listOwned(*e, e.path())
		if err != nil {
			return err
		}
		sortNewestFirst(owned)
		p.mu.Lock()
		if e.Mode.IsDir() {
			p.trees = append(p.trees, entry{Path: e.Path, Mode: e.Mode, Mtime: owned[0].Mtime})
		} else {
			p.files = append(p.files, *e)
		}
		p.mu.Unlock()
	}
	return nil
}

func (p *drainPass) isUnchanged(_ *outDir, e entry) (unchanged, viaOldLink bool) {
	return !e.Mode.IsDir() && !p.nodes[e.Path].dirty, false
}

func (p *drainPass) planFile(it *item, _ bool) (existed bool) {
	n := p.nodes[it.Path]
	it.err, it.isLog = cmp.Or(it.err, n.err), n.isLog() && (n.open || !mayBeShard(it))
	return false
}

func (p *drainPass) planDir(d *outDir, find func(string) *entry) {
	n, old := p.nodes[d.Path], find(d.final)
	d.drain, d.tracked, d.current, d.halfRemoved = p, true, d.final, n.halfRemoved || d.parent.halfRemoved
	switch {
	case old == nil || d.err != nil:
	case !old.Mode.IsDir() && p.owns(*old):
		d.err, old = p.removeFile(*old), nil
	case !old.Mode.IsDir():
		d.err = errNotDir
	case n.replaced || n.isRewritten():
		owned, _, err := p.listOwned(*old, old.path())
		if d.err = err; len(owned) == 0 {
			break
		}
		for below := range n.walk() { // it appears as if it was renamed after its last change
			d.history.renamed = max(d.history.renamed, below.visible+1)
		}
		d.predecessor, d.revealed, old = owned, max(d.revealed, d.history.renamed), nil
	}
	switch d.exists = old != nil && d.err == nil; {
	case d.exists:
		d.oldMode = old.fullMode
	case d.history.renamed == 0 || d.parent.isHidden() && d.history.renamed <= d.parent.revealed:
	case p.isToS3():
		d.guarded = true
	default:
		d.current = newTempPath("", d.entry)
	}
}

// makeWay gives the name to the job's file even in a conflict, since the checkpoints would otherwise stop at this one.
func (p *drainPass) makeWay(it *item) error {
	if err := it.dir.prepare(); err != nil {
		return err
	} else if it.old != nil && it.old.Mode.IsDir() {
		if _, foreign, _ := p.listOwned(*it.old, it.path()); len(foreign) > 0 {
			return errors.New("a directory with files from outside the job is in its place; move that away")
		}
		return p.removeTree(*it.old)
	} else if err := p.removeMarkers(it); err != nil {
		return err
	}
	now, err := it.statDestination()
	if now == nil || now.Mode.IsDir() || !it.contested && !hasChanged(it.old, now) {
		return err
	}
	return p.saveConflict(*now)
}

// removeMarkers precedes the replacement of a file. A job that reuses the names of a checkpoint first removes its
// marker, and that cannot wait for the end of the pass.
func (p *drainPass) removeMarkers(it *item) (err error) {
	if it.old == nil {
		return nil
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	it.dir.withdrawn = slices.DeleteFunc(it.dir.withdrawn, func(e entry) bool {
		if err != nil || e.Mtime < it.old.Mtime || !mayMark(e.name(), it.name()) {
			return false
		}
		err = p.removeFile(e)
		return err == nil
	})
	return err
}

// mayMark reports whether a name can be that of the marker of a file beside it: DONE and .metadata for any, A.done for
// A.shard0, but not step7.done for best.pt.
func mayMark(marker, name string) bool {
	stem := marker[:strings.LastIndexAny(marker, "._-")+1]
	return (len(stem) <= 1 || strings.HasPrefix(name, stem)) && !numberPattern.MatchString(marker[len(stem):])
}

// conclude records the directories that a drain has published. When the job has ended, it gives those that were
// held back a name that [repair] leaves alone.
func (p *drainPass) conclude() (_ []string, err error) {
	for _, d := range slices.Concat(p.levels...) {
		switch unpublished := d.guarded || d.current != d.final; {
		case !d.modified && !d.exists:
		case !d.isHidden():
			p.recordRemoval(d.predecessor...)
			external, internal := p.locate(d.entry)
			p.base.add(newRecord(external, internal, entry{}, d.entry))
		case unpublished && !p.live:
			held := "." + asideHeld.name(d.entry)
			to := path.Join(d.parent.locate(), held)
			_ = p.dst.removeDir(p.ctx, to) // of an earlier attempt, if any
			err = cmp.Or(err, p.dst.moveDir(p.ctx, d.locate(), to))
			d.current = held
		}
	}
	return p.notices, err
}

// prune removes what the job has removed, if all that it has completed before is safe.
func (p *drainPass) prune(complete bool) error {
	if !complete {
		return repair(p.ctx, p.dst)
	}
	defer p.saveBaselines()
	for _, d := range p.dirs {
		if d.garbage != "" {
			if err := p.dst.removeDir(p.ctx, d.garbage); err != nil {
				return err
			}
		}
	}
	if p.interrupted { // possibly while it was removing a checkpoint
		return nil
	}
	err := p.removeFiles(p.files)
	sortNewestFirst(p.trees)
	for _, top := range p.trees {
		if err == nil {
			err = p.removeTree(top)
		}
	}
	return err
}
