package stage

import (
	"cmp"
	"fmt"
	"path"
	"slices"
	"strings"
	"sync"

	"github.com/cespare/xxhash/v2"

	"github.com/benchfs/benchfs/internal/job/filetree"
)

// drainPass is what an export needs if it belongs to a drain. It then works from a snapshot, and also removes and
// replaces what the job has, as far as the baseline shows that to be the drain's own.
type drainPass struct {
	*snapshot

	// These are set only while the job runs.
	route *route
	pacer *pacer
	done  map[rawString]uint64 // the digests of the directories after the last pass; nil if that has failed

	mu      sync.Mutex
	files   []entry // to remove
	trees   []entry // directories to remove as a whole
	notices []string
}

func (p *drainPass) isLive() bool { return p != nil && p.route != nil }

// list is like [source.list], and omits what this pass leaves alone.
func (p *drainPass) list(dir string, visit func([]entry)) (omitted bool, _ error) {
	d := p.nodes[rawString(dir)]
	for _, n := range d.children {
		if digest, ok := p.done[n.Path]; n.waiting || ok && digest == n.digest && !n.dirty {
			omitted = true
		} else {
			visit([]entry{n.entry})
		}
	}
	return omitted, d.err
}

// owns reports whether an entry of the destination is as this file system has left or found it.
func (x *export) owns(old entry) bool {
	r, ok := x.drain.base.findPair(x.locate(old))
	if old.Mode.IsDir() {
		return ok && r.ours == 0
	}
	return ok && r.theirs == xxhash.Sum64String(old.Version)
}

// listOwned returns those of old and the entries below it that the drain owns, and whether that is all of them.
func (x *export) listOwned(old entry) (owned []entry, all bool, err error) {
	if all = x.owns(old); !all {
		return nil, false, nil
	}
	var children []entry
	if owned = []entry{old}; old.Mode.IsDir() {
		err = x.dst.list(x.ctx, old.path(), func(page []entry) { children = append(children, page...) })
	}
	for _, e := range children {
		if !isChild(old.path(), e.path()) {
			all = false
			continue
		}
		below, whole, belowErr := x.listOwned(e)
		owned, all, err = append(owned, below...), all && whole, cmp.Or(err, belowErr)
	}
	return owned, all && err == nil, err
}

func (x *export) recordRemoval(entries ...entry) {
	for _, e := range entries {
		external, internal := x.locate(e)
		r := newRecord(external, internal, e, e)
		r.theirs, r.ours = 0, removedState
		x.drain.base.add(r)
	}
}

// planRemovals takes the listing of d at the destination.
func (x *export) planRemovals(d *outDir, old listing) error {
	p := x.drain
	if p.nodes[d.Path].err != nil {
		return nil
	}
	for name, e := range old.entries {
		if p.nodes[name] != nil || !isChild(d.path(), e.path()) {
			continue
		} else if !e.Mode.IsDir() && e.Size <= maxCapturedBytes && x.owns(*e) {
			d.withdrawn = append(d.withdrawn, *e)
		}
		if p.nodes[d.Path].frozen {
			continue
		}
		owned, all, err := x.listOwned(*e)
		if err != nil {
			return err
		}
		p.mu.Lock()
		if all && e.Mode.IsDir() {
			sortNewestFirst(owned)
			p.trees = append(p.trees, entry{Path: e.Path, Mode: e.Mode, Mtime: owned[0].Mtime})
		} else {
			p.files = append(p.files, slices.DeleteFunc(owned, func(e entry) bool { return e.Mode.IsDir() })...)
		}
		p.mu.Unlock()
	}
	return nil
}

// planDrainedDir decides how d gets to the destination, which has old in its place unless that is nil.
func (x *export) planDrainedDir(d *outDir, old *entry) {
	n := x.drain.nodes[d.Path]
	d.tracked, d.current, d.halfRemoved = true, d.final, n.halfRemoved || d.parent.halfRemoved
	switch {
	case old == nil || d.err != nil:
	case !old.Mode.IsDir() && x.owns(*old):
		d.err, old = x.removeOwned([]entry{*old}), nil
	case !old.Mode.IsDir():
		d.err = errNotDir
	case n.replaced || n.isRewritten():
		owned, all, err := x.listOwned(*old)
		if d.err = err; !all {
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
	case x.isToS3():
		d.guarded = true
	default:
		d.current = newTempPath("", d.entry)
	}
}

// makeWay deals with what a file of a drain cannot simply replace.
func (x *export) makeWay(it *item) error {
	if it.old == nil || it.aside != asideNone {
		return nil
	} else if it.old.Mode.IsDir() {
		if owned, all, _ := x.listOwned(*it.old); all { // otherwise the publication fails
			return x.removeOwned(owned)
		}
		return nil
	} else if err := x.removeMarkers(it); err != nil || !it.displaces {
		return err
	}
	saved := path.Join(it.dir.locate(), asideConflict.name(*it.old))
	if err := x.dst.saveFile(x.ctx, *it.old, saved); err != nil {
		return err
	}
	x.drain.mu.Lock()
	defer x.drain.mu.Unlock()
	const format = "conflict: %s was also changed outside the job; that version is saved as %s"
	x.drain.notices = append(x.drain.notices,
		fmt.Sprintf(format, filetree.Quote(x.formatPath(it.path())), filetree.Quote(x.formatPath(saved))))
	return nil
}

// removeMarkers precedes the replacement of a file. A job that reuses the names of a checkpoint first removes its
// marker, and that cannot wait for the end of the pass.
func (x *export) removeMarkers(it *item) (err error) {
	x.drain.mu.Lock()
	defer x.drain.mu.Unlock()
	it.dir.withdrawn = slices.DeleteFunc(it.dir.withdrawn, func(e entry) bool {
		if err != nil || e.Mtime < it.old.Mtime || !mayMark(e.name(), it.name()) {
			return false
		}
		err = x.removeOwned([]entry{e})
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

// removeOwned removes a complete result of listOwned.
func (x *export) removeOwned(owned []entry) error {
	remove := x.dst.removeFile
	if owned[0].Mode.IsDir() {
		remove = x.dst.removeDir
	}
	if err := remove(x.ctx, owned[0].path()); err != nil {
		return fmt.Errorf("remove %s: %s", filetree.Quote(owned[0].path()), describeError(err))
	}
	x.recordRemoval(owned...)
	return nil
}

// concludeDirs records the directories that a drain has published. When the job has ended, it gives those that were
// held back a name that [repair] leaves alone.
func (x *export) concludeDirs() (err error) {
	for _, d := range slices.Concat(x.levels...) {
		switch unpublished := d.guarded || d.current != d.final; {
		case !d.modified && !d.exists:
		case !d.isHidden():
			x.recordRemoval(d.predecessor...)
			external, internal := x.locate(d.entry)
			x.drain.base.add(newRecord(external, internal, entry{}, d.entry))
		case unpublished && !x.drain.isLive():
			held := "." + asideHeld.name(d.entry)
			to := path.Join(d.parent.locate(), held)
			_ = x.dst.removeDir(x.ctx, to) // of an earlier attempt, if any
			err = cmp.Or(err, x.dst.moveDir(x.ctx, d.locate(), to))
			d.current = held
		}
	}
	return err
}

// prune follows a pass. If all that the job has completed before is safe, it removes what the job has removed.
func (x *export) prune(complete, interrupted bool) error {
	if !complete {
		return repair(x.ctx, x.dst)
	}
	defer x.saveBaselines()
	for _, d := range x.dirs {
		if d.garbage != "" {
			if err := x.dst.removeDir(x.ctx, d.garbage); err != nil {
				return err
			}
		}
	}
	if interrupted { // possibly while it was removing a checkpoint
		return nil
	}
	sortNewestFirst(x.drain.files)
	sortNewestFirst(x.drain.trees)
	err := visitInOrder(x.drain.files, func(e entry) error {
		if now, err := x.dst.stat(x.ctx, e); isMissing(err) || err == nil && now.Version != e.Version {
			return nil // the listing may be hours old
		}
		return x.removeOwned([]entry{e})
	})
	for _, top := range x.drain.trees {
		if err != nil {
			break
		} else if owned, all, _ := x.listOwned(top); all {
			err = x.removeOwned(owned)
		}
	}
	return err
}
