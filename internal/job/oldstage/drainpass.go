package oldstage

import (
	"cmp"
	"path"
	"slices"
	"sync"
	"syscall"

	"github.com/benchfs/benchfs/internal/job/filetree"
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
	listed      *snapshot
	done        map[rawString]uint64 // see round
	interrupted bool                 // see OutOptions

	mu      sync.Mutex // also guards export.notices
	files   []entry    // to remove
	trees   []entry    // directories to remove
	garbage []entry    // that has been replaced

	unlocking sync.Mutex // see remove
}

// newDrainPass takes the index of x among the exports.
func newDrainPass(x *export, o OutOptions, index int) *drainPass {
	p := &drainPass{export: x, interrupted: o.Interrupted}
	if x.live = o.live != nil; x.live {
		r := o.live[index]
		x.route, x.pacer = r.route, r.pacer
		p.listed, p.done = r.snapshot, r.done
	}
	return p
}

// loadBaseline also takes the snapshot of the last pass.
func (p *drainPass) loadBaseline(src *tree) (*baseline, error) {
	if p.live {
		return p.listed.base, nil
	} else if p.route.Only != "" {
		return nil, syscall.ENOTDIR
	}
	base, err := loadBaseline(p.local.fs.WithContext(p.ctx), "/", nil)
	if err != nil {
		return nil, err
	}
	if p.listed, err = takeSnapshot(p.ctx, src, newLocator(p.route), base); err != nil {
		return nil, err
	} else if p.interrupted {
		p.listed.markHalfRemoved()
	}
	p.listed.hoistTrajectories()
	return base, nil
}

func (p *drainPass) begin() error {
	if p.done != nil {
		return nil
	}
	return repair(p.ctx, p.dst)
}

// list omits what this pass leaves alone.
func (p *drainPass) list(d *outDir, old listing, visit func([]entry)) (isNew bool, _ error) {
	dir := p.listed.nodes[d.Path]
	isNew = dir.dirty || p.isToS3() && len(old.entries) > 0 // a prefix would vanish with its last object
	if d.err == nil && dir.err == nil {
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
	d.withdrawn = p.listWithdrawn(old)
	for name, e := range old.entries {
		if p.listed.nodes[name] != nil || !isChild(d.path(), e.path()) || !p.owns(*e) {
			continue
		}
		external, _ := p.locate(*e)
		contains := func(name string) bool { return filetree.Contains(external, name) }
		if p.listed.nodes[d.Path].frozen || slices.ContainsFunc(p.listed.needed, contains) {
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
	return !e.Mode.IsDir() && !p.listed.nodes[e.Path].dirty, false
}

func (p *drainPass) planFile(it *item, _ bool) (existed bool) {
	n := p.listed.nodes[it.Path]
	it.err, it.isLog = cmp.Or(it.err, n.err), n.isLog() && (n.open || !mayBeShard(it))
	if n.precedes != 0 {
		it.visible = min(it.visible, n.precedes-1)
	}
	it.incomplete = p.interrupted && !n.mayBeLog() && it.isCutShort() && !p.listed.hasNewNameAfter(n.visible)
	if it.incomplete && p.live {
		it.err = cmp.Or(it.err, errIncomplete)
	}
	p.planItem(it)
	return false
}

// isCutShort reports whether a file was overwritten in place, and has not regained its size. The death of a writer
// closes its files, so nothing else tells. Complete saves differ by a few bytes.
func (it *item) isCutShort() bool {
	const maxPlotBytes = 1 << 20 // a wrong guess holds back the checkpoint beside it
	isLarger := func(old entry) bool {
		return old.Path == it.Path && it.Size < old.Size-old.Size>>10 && (it.Size == 0 || old.Size > maxPlotBytes)
	}
	return it.generation != 0 && it.history.renamed == 0 &&
		(it.old != nil && isLarger(*it.old) || slices.ContainsFunc(it.dir.predecessor, isLarger))
}

func (p *drainPass) planItem(it *item) {
	n := p.listed.nodes[it.Path]
	it.optional = it.isLog && n.precedes == 0 || it.err == errSuperseded
	switch it.origin = n.origin; {
	case it.self != nil && it.self.refilled:
		it.destroys = max(n.visible, 1)
	case len(it.findMarkers()) > 0:
		it.destroys = it.origin
	}
	it.premature = p.listed.moved != 0 && p.listed.moved < it.destroys
}

func (p *drainPass) planDir(d *outDir, find func(string) *entry) {
	n, old := p.listed.nodes[d.Path], find(d.final)
	d.drain, d.tracked, d.current, d.halfRemoved = p, true, d.final, n.halfRemoved || d.parent.halfRemoved
	switch {
	case n.superseded:
		d.err = errSuperseded
	case d.err != nil:
	case old == nil:
		d.numbered = n.isOneSave() && !d.parent.isHidden()
	case !old.Mode.IsDir() && !p.owns(*old):
		d.err = errNotDir
	case !old.Mode.IsDir() || n.replaced || n.isRewritten():
		owned, _, err := p.listOwned(*old, old.path())
		if d.err = err; len(owned) == 0 {
			break
		}
		for below := range n.walk() { // it appears as if it was renamed after its last change
			d.history.renamed = max(d.history.renamed, below.visible+1)
		}
		d.refilled = n.replaced && d.history.renamed > n.history.renamed+1
		d.predecessor, d.revealed, old = owned, max(d.revealed, d.history.renamed), nil
	}
	switch d.exists = old != nil && d.err == nil; {
	case d.exists:
		d.oldMode = old.fullMode
	case d.history.renamed == 0 && !d.numbered || d.parent.isHidden() && d.history.renamed <= d.parent.revealed:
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
		return p.retireDir(it)
	} else if err := it.removeMarkers(); err != nil {
		return err
	}
	now, err := it.statDestination()
	if now == nil || now.Mode.IsDir() || p.owns(*now) {
		return err
	}
	return p.saveConflict(*now)
}

// conclude records the directories that a drain has published. When the job has ended, it gives those that were
// held back a name that [repair] leaves alone.
func (p *drainPass) conclude() (err error) {
	for _, d := range slices.Concat(p.levels...) {
		switch unpublished := d.guarded || d.current != d.final; {
		case !d.modified && !d.exists:
		case !d.isHidden():
			p.recordRemoval(d.predecessor...)
			external, internal := p.locate(d.entry)
			p.listed.base.add(newRecord(external, internal, entry{}, d.entry))
		case unpublished && !p.live:
			held := "." + asideHeld.name(d.entry)
			to := path.Join(d.parent.locate(), held)
			_ = p.dst.removeDir(p.ctx, to) // of an earlier attempt, if any
			err = cmp.Or(err, p.dst.moveDir(p.ctx, d.locate(), to))
			d.current = held
		}
	}
	for _, it := range p.items {
		if it.published {
			p.recordRemoval(it.predecessor...)
		}
	}
	return err
}

// prune removes what the job has removed, if all that it has completed before is safe.
func (p *drainPass) prune(complete bool) error {
	if !complete {
		return repair(p.ctx, p.dst)
	}
	defer p.saveBaselines()
	for _, e := range p.garbage {
		if err := p.remove(e); err != nil {
			return wrapRemoveError(e, err)
		}
	}
	if p.interrupted && !p.live { // possibly while it was removing a checkpoint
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
