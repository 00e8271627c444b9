package round

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/cespare/xxhash/v2"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/base/parallel"
	"github.com/benchfs/benchfs/internal/job/drain/plan"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/model/blocksum"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
)

// nameStaged returns the name of a range of f in the staging directory. The birth time distinguishes clusters.
//
// A broken snapshot can yield wrong bytes, but only for a file that has been overwritten or removed since. No later
// round asks for that data version, so what such a snapshot has staged need not be discarded.
func (f *file) nameStaged(off, length int64) string {
	a := &f.node.Attr
	name := fmt.Sprintf("%x-%x-%x-%x-%x", uint64(a.Ino), uint64(a.Btime), a.DataVersion, off, length)
	if f.drained == nil {
		// A plain stage-out makes a separate file for each path of an inode.
		name += fmt.Sprintf("-%x", xxhash.Sum64String(f.Names[0].Path))
	}
	return name
}

// prepare decides which bytes have to be copied, and finds the files that are known to be beyond reach.
func (r *Round) prepare(ctx context.Context) error {
	// Until it is narrowed, the snapshot makes the nodes keep all that any program overwrites. So this comes before the
	// requests to the destinations, which may be slow.
	r.holds.reads = map[posix.Ino]int{}
	for _, p := range r.parts {
		for _, f := range p.files {
			if f.needsData() {
				r.holds.reads[f.node.Attr.Ino] = 0
			}
		}
	}
	if len(r.holds.reads) == 0 {
		r.endSnapshot(ctx)
	} else if err := r.snapshot.Narrow(ctx, slices.Sorted(maps.Keys(r.holds.reads))); err != nil {
		return err
	}

	for _, p := range r.parts {
		if err := r.preparePart(ctx, p); err != nil {
			return p.wrapError(err)
		}
	}

	// Files that are staged already, or cannot be, need not be held any longer.
	var unread []posix.Ino
	for ino, reads := range r.holds.reads {
		if reads == 0 {
			unread = append(unread, ino)
		}
	}
	r.release(ctx, unread)
	r.isPrepared = true
	return nil
}

// release ignores a failure, which only leaves the files held until the snapshot ends.
func (r *Round) release(ctx context.Context, inos []posix.Ino) {
	if len(inos) > 0 {
		_ = r.snapshot.Release(ctx, inos)
	}
}

// preparePart lists the copies that p needs, given what earlier rounds have staged. A file that cannot be copied gets
// an error of its own, so that the others can still be saved.
func (r *Round) preparePart(ctx context.Context, p *part) error {
	if err := r.engine.planReleased(ctx, p); err != nil {
		return err
	}
	if err := p.dest.RepairStagingDir(ctx); err != nil {
		return err
	}
	staged, err := p.dest.ListStaged(ctx)
	if err != nil {
		return err
	}

	p.dirs = slices.DeleteFunc(p.dirs, func(d publish.Dir) bool {
		err := p.checkName(d.Path)
		if err != nil {
			p.problems = append(p.problems, problem{d.Path, err})
		}
		return err != nil
	})
	parallel.ForEach(len(p.files), concurrentRequests, func(i int) {
		p.files[i].err = r.chooseSource(ctx, p, p.files[i], staged)
	})
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}

	for _, f := range p.files {
		if errors.Is(f.err, snapshot.ErrBroken) {
			return f.err
		}
		r.addItems(p, f, staged)
	}
	r.planSums(p)

	// addItems has taken out each name that this round reuses, so only the others will be deleted.
	p.garbage = slices.Collect(maps.Keys(staged))
	return nil
}

// maxRestoredPath is in bytes. A restore addresses BenchFS by absolute paths, which must stay below posix.PathMax even
// with a temporary name of 65 bytes as their last component.
const maxRestoredPath = 4000

var errUnrestorable = fmt.Errorf("its path in BenchFS has over %d bytes, so no job could restore it", maxRestoredPath)

// checkName returns why a path must not be published, or nil.
func (o *output) checkName(name string) error {
	// A directory could store such a path, but every later job would then fail to start.
	if o.spec.Drain && len(o.spec.Path)+len("/")+len(name) > maxRestoredPath {
		return errUnrestorable
	}
	return o.dest.CheckName(name)
}

// chooseSource decides whether f is staged in full or as patches, if it needs data at all.
func (r *Round) chooseSource(ctx context.Context, p *part, f *file, staged map[string]int64) error {
	for _, name := range f.Names {
		if err := p.checkName(name.Path); err != nil {
			return err
		}
	}
	if !f.needsData() {
		return nil
	}

	f.Staged = f.nameStaged(0, f.Size)
	held := r.snapshot.File(&f.node.Inode)
	err := snapshot.CheckAvailable(ctx, r.engine.volume, held)
	if err == nil && f.drained != nil && plan.IsLarge(f.node) && !f.node.Attr.Released {
		err = r.findPatches(ctx, p, f)
	}

	// What an earlier round has staged is safe, even if its node has died since.
	if staged[f.Staged] == f.Size {
		f.isUnavailable = err != nil
		return nil
	}
	return err
}

// findPatches reduces a large file to its changed chunks, if the destination has an earlier version of it.
func (r *Round) findPatches(ctx context.Context, p *part, f *file) error {
	chunks, err := snapshot.ListVersions(ctx, r.engine.volume, r.snapshot.File(&f.node.Inode))
	if err != nil {
		return err
	}

	// A failure only makes all fetched chunks count as changed.
	if a := &f.node.Attr; a.HasXattrs {
		if note, err := r.engine.volume.ReadFetchNote(ctx, a.Ino); err == nil {
			f.drained.UseFetched(&note.Attr, note.Chunks)
		}
	}

	f.drained.FindPatches(chunks, p.dest.PatchAlignment(f.Size))
	if f.drained.Base != nil {
		f.Staged = ""
		f.isPatched = true
		f.Base = publish.ConvertName(*f.drained.Base)
	}
	for _, patch := range f.drained.Patches {
		name := f.nameStaged(patch.Off, patch.Len)
		f.Patches = append(f.Patches, publish.Patch{Off: patch.Off, Len: patch.Len, Staged: name})
	}
	return nil
}

// addItems plans the copies that f needs, and takes the names that it reuses out of staged.
func (r *Round) addItems(p *part, f *file, staged map[string]int64) {
	p.countTotal(f.Size)
	if f.err != nil {
		return
	}

	var items []transfer.Item
	if f.Staged != "" {
		items = []transfer.Item{{Name: f.Staged, Len: f.Size, Mode: f.Mode, Mtime: f.Mtime}}
	}
	for _, patch := range f.Patches {
		items = append(items, transfer.Item{Name: patch.Staged, Off: patch.Off, Len: patch.Len, Mode: 0o600})
	}

	var bytes int64
	for _, item := range items {
		if staged[item.Name] == item.Len {
			delete(staged, item.Name)
			continue
		}

		item.File = r.snapshot.File(&f.node.Inode)
		item.Compare = f.existing
		p.items = append(p.items, item)
		p.owners = append(p.owners, f)
		f.copies++
		r.holds.reads[item.File.Ino]++
		bytes += item.Len
	}

	r.remaining.Add(bytes)
	p.tally.AddBytes(f.Size-bytes, true)
	if f.copies == 0 {
		p.tally.AddFile(f.Size > 0 || f.isEqual)
	}
}

func (o *output) countTotal(size int64) {
	o.tally.Update(func(p *transfer.Progress) {
		p.TotalFiles++
		p.TotalBytes += size
	})
}

// Stage copies the round's data to the destinations, without changing what they show. It leaves it to [Round.Commit] to
// report the files that it could not copy. After an error, such as [snapshot.ErrBroken] or [ErrRetry], the round can
// only be closed.
func (r *Round) Stage(ctx context.Context) error {
	if r.isStaged {
		return nil
	}

	// The workers would wait for lost nodes until their own timeouts.
	copying, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	usable := r.engine.options.Usable
	unregister := context.AfterFunc(usable, func() { cancel(context.Cause(usable)) })
	defer unregister()

	group, groupCtx := errgroup.WithContext(copying)
	for _, p := range r.parts {
		group.Go(func() error { return p.wrapError(r.stagePart(groupCtx, p)) })
	}
	if err := group.Wait(); err != nil {
		return err
	}

	// The copies and the versions of chunks count only if the snapshot has lasted until now. From here on it is not
	// needed, however long the caller waits with the commit.
	if !r.isClosed {
		if err := r.snapshot.Check(ctx); err != nil {
			return err
		}
	}
	r.endSnapshot(ctx)

	e := r.engine
	if err := e.turn.Acquire(ctx, 1); err != nil {
		return err
	}
	defer e.turn.Release(1)

	for _, p := range r.parts {
		if p.makeRoom(ctx) || e.hasNewLoss(ctx, p) {
			return ErrRetry
		}
	}
	r.isStaged = true
	return nil
}

// makeRoom lets old versions and survivors give way to the files that did not fit, and reports whether any have.
func (p *part) makeRoom(ctx context.Context) bool {
	var bytes, holes int64
	for i, f := range p.owners {
		if store.IsFull(f.err) {
			bytes += p.items[i].Len
			holes += p.holes[i]
		}
	}
	return bytes > 0 && p.dest.MakeRoomForFiles(ctx, bytes-holes)
}

// measureHoles returns how many bytes of an item are known to be in holes. The snapshot must still hold its file.
func (r *Round) measureHoles(ctx context.Context, item transfer.Item) (bytes int64) {
	reader := snapshot.Open(r.engine.volume, item.File)
	for off, end := item.Off, item.Off+item.Len; off < end; {
		data, err := reader.SeekData(ctx, off)
		if err != nil {
			break
		}
		bytes += min(data, end) - off

		off, err = reader.SeekHole(ctx, data)
		if err != nil {
			break
		}
	}
	return bytes
}

var errMoved = errors.New("the destination has been moved or replaced while in use; move it back")

// stagePart copies the items of p. It returns only the errors that end the whole round, and notes others in the files.
func (r *Round) stagePart(ctx context.Context, p *part) error {
	// The garbage goes first, because the destination may lack the space for both. Some credentials cannot delete.
	_ = p.dest.Discard(ctx, p.garbage)

	p.holes = make([]int64, len(p.items))
	err := p.exporter.Export(ctx, p.items, r.newObserver(ctx, p))
	if err == nil {
		r.finishSums(ctx, p)
	}
	if ctx.Err() != nil {
		return context.Cause(ctx)
	} else if errors.Is(err, snapshot.ErrBroken) {
		return err
	}

	// The workers find the destination by its path, and can only say that something there is missing.
	hasFailed := err != nil || slices.ContainsFunc(p.owners, func(f *file) bool { return f.err != nil })
	if hasFailed && p.dest.HasMoved() {
		for _, f := range p.owners {
			f.err = errMoved
		}
	}

	// A destination that has failed as a whole must not keep the others from staging their survivors.
	for _, f := range p.owners {
		f.err = cmp.Or(f.err, err)
	}

	// To the workers, a job that has taken the destination looks like a staging directory that has vanished.
	if hasFailed {
		if err := p.dest.CheckOwner(ctx); errors.Is(err, publish.ErrSuperseded) {
			return err
		}
	}
	return nil
}

// newObserver returns the callbacks for the copies of p.
func (r *Round) newObserver(ctx context.Context, p *part) transfer.Observer {
	var mu sync.Mutex // guards the files, of which several patches may finish at once
	var summed func(int, blocksum.Sums)
	if p.spec.Drain {
		summed = func(i int, sums blocksum.Sums) {
			mu.Lock()
			defer mu.Unlock()
			p.stagedSums[p.owners[i].identifyRange(p.items[i].Off, p.items[i].Len)] = sums
		}
	}

	return transfer.Observer{
		Summed: summed,
		Advanced: func(_ int, bytes int64, skipped bool) {
			r.remaining.Add(-bytes)
			p.tally.AddBytes(bytes, skipped)
			if p.spec.Drain && !skipped {
				r.engine.copied.Add(max(bytes, 0))
			}
		},
		Done: func(i int, equal bool, err error) {
			// Holes need no space in a directory. If they counted, old versions could seem too small to be of any help.
			if store.IsFull(err) && !p.spec.IsS3() {
				p.holes[i] = r.measureHoles(ctx, p.items[i])
			}

			f := p.owners[i]
			mu.Lock()
			f.err = cmp.Or(f.err, err)
			f.copies--
			if equal {
				f.isEqual = true
			}
			if f.copies == 0 && f.err == nil {
				p.tally.AddFile(equal)
			}
			mu.Unlock()

			r.release(ctx, r.holds.finishRead(f.node.Attr.Ino, f.Size))
		},
	}
}
