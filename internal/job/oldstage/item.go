package oldstage

import (
	"cmp"
	"context"
	"fmt"
	"path"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// item is a name that stage-out has to publish: a file, or a directory that is empty or was renamed.
type item struct {
	entry
	export     *export
	dir        *outDir          // the parent
	self       *outDir          // nil for a file
	source     string           // absolute path in BenchFS
	old        *entry           // what the destination had in its place, or nil
	saved      [asideCount]bool // an earlier run has left it under that name
	leftover   string           // see job.leftover
	tracked    bool             // the destination is within a source of stage-in
	contested  bool             // both sides have changed, possibly in the same way
	collides   bool             // another export has a file with the same destination
	isLog      bool             // that is still open, and so outside the order
	optional   bool             // if it is missing, that holds back no other
	incomplete bool             // see [Incomplete]

	completed posix.Time // see findCompletion
	visible   posix.Time // when it also had its whole path
	origin    posix.Time // in a drain; see node
	// destroys is set in a drain if the item ends an older checkpoint, and is not known to be a complete one. It is
	// when the job began the item, by which time it must have had another.
	destroys    posix.Time
	premature   bool    // that other checkpoint may be missing from this pass
	predecessor []entry // see outDir
	index       int     // in the order of publication
	needs       int     // all items up to this index must be ready before it is published

	// The fields below belong to the copy until it closes ready, and then to the publisher.
	ready     chan struct{}
	aside     aside
	copy      *job // finished but not published, or nil
	skipped   bool // the destination already had it
	published bool
	version   string // at the destination, if it is published and tracked
	err       error
}

func newItem(dir *outDir, e entry) *item {
	it := &item{entry: e, export: dir.export, dir: dir, err: dir.err, ready: make(chan struct{})}
	_, it.source = dir.export.locate(e)
	it.completed = findCompletion(e, dir.entry)
	it.visible = max(it.completed, dir.revealed)
	return it
}

func newDirItem(d *outDir) *item {
	it := newItem(cmp.Or(d.parent, d), d.entry)
	it.self, it.err, it.tracked, d.item = d, d.err, d.tracked, it
	if d.drain != nil {
		d.drain.planItem(it)
	}
	return it
}

// locate returns the present path at the destination.
func (it *item) locate() string {
	if it.self != nil {
		return it.self.locate()
	}
	return path.Join(it.dir.locate(), it.aside.name(it.entry))
}

// newCutRecord returns the record which says that the file is incomplete in its present state.
func (it *item) newCutRecord() record {
	return newRecord(incompletePath+it.source, "", entry{}, it.entry)
}

func (it *item) fail(err error) {
	it.err = err
	it.addGap()
}

// addGap tells all exports that the item is missing, except those that make their own copy of it.
func (it *item) addGap() {
	for _, x := range it.export.peers {
		if !it.optional && (x == it.export || !filetree.Contains(x.spec.Path, it.source)) {
			x.gaps.add(it)
		}
	}
}

// resolveConflict is prepare for a contested file. Equal contents are no conflict: an interrupted run leaves those.
func (it *item) resolveConflict() {
	if it.saved[asideConflict] {
		it.aside = asideConflict
	} else if it.skipped, it.err = it.equalsOld(); it.err != nil {
		it.fail(it.err)
	} else if !it.skipped && !it.export.spec.Drain { // see drainPass.makeWay
		it.aside = asideConflict
	}
	it.prepare()
}

func (it *item) equalsOld() (bool, error) {
	x, e, old := it.export, it.entry, *it.old
	if old.Mode.IsDir() || !x.isToS3() && old.Mode.Type() != e.Mode.Type() || !e.isSymlink() && old.Size != e.Size {
		return false, nil
	}
	if e.As = old.Path; x.isLarge(e) {
		f := largeFile{transfer: &x.transfer, job: &job{file: e, etag: old.Version}, spans: splitEvenly(e.Size)}
		return f.hasEqualContents(x.ctx), nil
	}
	want := x.local.readOnline(x.ctx, x.route, e, func(ctx context.Context, src *tree) outcome {
		return runPiece(ctx, Task{Op: opSumSource, Route: x.route}, src, nil, piece{File: e, Span: span{0, e.Size}})
	})
	have, err := sumSource(x.ctx, x.dst, &old, span{0, old.Size}, x.isToS3())
	return err == nil && have == want.Sum, want.err()
}

// prepare starts all that can be done before the file's turn, and arranges for ready to be closed.
func (it *item) prepare() {
	x := it.export
	if it.skipped = it.skipped || it.saved[it.aside]; it.skipped {
		x.addBytes(it.Size, true)
	}
	if it.err == nil && x.live && it.isHeld() {
		it.fail(errHeld)
	}
	if it.err != nil || it.skipped || x.isToS3() && !x.isLarge(it.entry) { // a small object appears with its upload
		close(it.ready)
		return
	}
	it.startCopy(it.ready)
}

// isHeld reports whether the file, or a directory with which it would appear, must not get its name.
func (it *item) isHeld() bool {
	for d := it.dir; d.isHidden(); d = d.parent {
		if d.item != nil && it.export.gaps.holdsBack(d.item) {
			return true
		}
	}
	return it.export.gaps.holdsBack(it)
}

// startCopy queues the file, and closes done when it has been copied, unless the export is aborted.
func (it *item) startCopy(done chan<- struct{}) {
	x, j := it.export, &job{file: it.entry, leftover: it.leftover}
	j.file.As, it.leftover = rawString(it.locate()), ""
	if it.old == nil || it.old.Mode != it.Mode {
		j.file.Mode = it.dir.inherit(it.Mode)
	}
	j.compare = it.aside == asideNone && it.old != nil && x.mayBeEqual(it.entry, *it.old) && it.findOwnMarker() == nil
	if j.compare && x.isToS3() {
		j.etag = it.old.Version
	}
	j.done = func(o outcome, err error) {
		if err != nil {
			it.fail(err)
		} else if it.skipped = o.Skipped; !o.Skipped {
			it.copy = j
		}
		close(done)
	}
	if !x.isLarge(it.entry) && !x.isToS3() { // see commitFile
		x.pacer.wait(x.ctx, it.Size)
	}
	x.enqueue(j)
}

// await reports whether c has been closed and the export continues.
func (it *item) await(c <-chan struct{}) bool {
	select {
	case <-c:
	case <-it.export.ctx.Done():
	}
	return it.export.ctx.Err() == nil
}

func (it *item) discardCopy() {
	if it.copy != nil {
		it.export.dst.discard(it.copy.file, it.copy.upload.temp)
		it.copy = nil
	}
}

// conclude adds the item to r or to the baseline, once nothing else uses it.
func (it *item) conclude(r *OutResult) {
	x, at := it.export, it.locate()
	if it.err != nil || !x.isLarge(it.entry) { // the next run resumes a large file
		it.discardCopy()
	}
	if it.published {
		x.dst.discard(it.entry, it.leftover)
	}
	m := Missing{Path: x.formatPath(it.path()), SavedAs: x.formatPath(at)}
	switch {
	case !it.published:
		r.Missing = append(r.Missing, Missing{Path: m.Path, Err: cmp.Or(it.err, errInterrupted)})
	case it.incomplete: // an offline file may only seem to have a writer, so that is recorded no earlier
		it.dir.base.add(it.newCutRecord())
		m.Err = errIncomplete
	case it.collides:
		m.Err = errCollision
	case it.aside == asideHeld || it.dir.isHidden():
		m.Err = errHeld
	case at != it.path() && (it.dir.behindLink || it.old != nil && it.old.isSymlink() && !it.isSymlink()):
		m.Err = errBehindLink
	case at != it.path():
		const format = "conflict: %s was changed on both sides; the version from BenchFS is saved as %s"
		x.update(func(p *Progress) { p.Conflicts++ })
		r.Notices = append(r.Notices, fmt.Sprintf(format, filetree.Quote(m.Path), filetree.Quote(m.SavedAs)))
	case it.tracked:
		external, internal := x.locate(it.entry)
		it.dir.base.add(newRecord(external, internal, entry{Version: it.version}, it.entry))
	}
	if m.Err != nil {
		if r.Missing = append(r.Missing, m); it.self == nil {
			x.update(func(p *Progress) { p.Files-- })
		}
	}
}
