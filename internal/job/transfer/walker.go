package transfer

import (
	"cmp"
	"context"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/dir"
)

const (
	// concurrentDirs is the number of directories that an import lists at a time. It is moderate, since the metadata
	// server of the source has other users too.
	concurrentDirs = 16
	// queueFiles is how far a walk may run ahead of the copy, which makes the totals known early. It bounds the queue
	// to some tens of MB.
	queueFiles = 1 << 18
)

// Policy decides what the entries of a walk need. Calls are concurrent.
type Policy interface {
	// Admit reports whether an entry of the source is to be visited and counted.
	Admit(ctx context.Context, e store.Entry) bool
	// EnterDir prepares the destination of dir, and may change dir. The destination is then listed, unless dir.Old is
	// nil. After an error, nothing below dir is visited.
	EnterDir(ctx context.Context, dir *Dir) error
	// VisitFile passes j to Enqueue or Postpone if it must be copied. old is the entry in its place, or nil.
	VisitFile(ctx context.Context, j *Job, old *store.Entry)
	// VisitExtra handles an entry of the destination that a complete listing of the source lacks.
	VisitExtra(ctx context.Context, old store.Entry)
	// FinishDir is called when everything below dir is done.
	FinishDir(ctx context.Context, dir Dir) error
	// NoteFailure gets each entry that has failed. The walk continues.
	NoteFailure(e store.Entry, err error)
}

// Dir is a directory of the source.
type Dir struct {
	store.Entry
	Old     *store.Entry // what the destination had in its place, or nil
	Created bool         // for a policy's own use
}

// Walker copies one tree into a file system. Its user calls Walk, FinishDirs and Close, in this order. The other
// methods are for the [Policy], and are safe for concurrent use.
type Walker struct {
	Src   store.Store
	Dst   *dir.Tree
	Tally *Tally
	// DryRun keeps the walker itself from removing temporary files. It may be set before Walk.
	DryRun bool

	ctx     context.Context
	copier  *copier
	workers int
	policy  Policy
	limit   filetree.Pool  // of Go
	calls   errgroup.Group // of Go

	mu        sync.Mutex // guards the fields below
	levels    [][]Dir    // by depth
	postponed []*Job
}

func newWalker(ctx context.Context, tally *Tally, limit filetree.Pool) *Walker {
	w := &Walker{Tally: tally, limit: limit}
	w.copier = &copier{owner: w, largeBytes: store.RangeBytes}
	w.ctx, w.copier.abort = context.WithCancelCause(ctx)
	return w
}

// OpenLocal returns a walker that copies in this process, at most jobs files or ranges at a time, until ctx ends.
func OpenLocal(ctx context.Context, src, dst *dir.Tree, jobs int, tally *Tally) *Walker {
	w := newWalker(ctx, tally, filetree.NewPool(jobs))
	w.Src = src
	w.Dst = dst

	// The worker is not watched, since a pipe may stall for any time. A task costs no request, so it needs no batch.
	w.copier.dst = dst
	w.copier.pool = newDirectPool(w.ctx, jobs, directWorker{src, dst})
	w.copier.batchFiles = 1
	return w
}

// OpenImport returns a walker that copies into cluster until ctx ends. It creates the destination directory. The
// workers must be connected to the same cluster; without any that is usable, this process does the copying.
func OpenImport(ctx context.Context, cluster filetree.FS, r Route, workers []Worker, tally *Tally) (*Walker, error) {
	local := &executor{cluster: cluster}
	src, view, err := r.openSource(&local.opener, nil)
	if err != nil {
		return nil, err
	}
	if view != nil {
		view.OnLink = tally.AddLink
		view.OnExclude = tally.AddExclusion
	}

	if err := cluster.WithContext(ctx).MkdirAll(string(r.Dir), 0o755); err != nil {
		return nil, err
	}
	proof, err := src.Identify(ctx)
	if err != nil {
		return nil, err
	}

	w := newWalker(ctx, tally, filetree.NewPool(concurrentDirs))
	w.Src = src
	w.Dst = r.openDestination(cluster.WithContext(w.ctx), nil)
	w.workers = len(workers)

	c := w.copier
	c.Import = &r
	c.dst = w.Dst
	c.batchFiles = batchFiles
	c.pool = newPool(w.ctx, tasksPerWorker, local)
	for _, worker := range workers {
		c.pool.probe(worker, Task{Op: opProbe, sides: c.sides, Proof: proof})
	}

	c.journal = openJournal(cluster.WithContext(w.ctx), w.Dst.Join(store.JournalName(r.Source)))
	return w, nil
}

// Close ends the transfer. It returns nil unless that was canceled, or has lost all its workers.
func (w *Walker) Close() error {
	err := context.Cause(w.ctx)

	// The journal stays for as long as another run has something to do.
	if j := w.copier.journal; j != nil {
		_ = j.file.Close()
		if err == nil && w.Tally.Get().Failed == 0 {
			w.Dst.Discard(store.Entry{}, j.name)
		}
	}

	w.copier.pool.stop()
	w.copier.abort(nil)
	return err
}

// Walk visits top, which may be a file, and all below it, and copies files while it finds more. old is what the
// destination has in its place, or nil. Walk returns when all jobs are done.
func (w *Walker) Walk(p Policy, top store.Entry, old *store.Entry) {
	w.policy = p

	// cp walks each of its arguments, and must not allocate long queues for every single file.
	capacity := 1
	if top.Mode.IsDir() {
		capacity = queueFiles
	}
	w.copier.start(w.ctx, capacity, w.workers)

	w.visit(top, 0, listing{entries: map[string]*store.Entry{top.Path: old}})
	w.Wait()
	for _, j := range w.postponed {
		w.Enqueue(j)
	}
	w.copier.flush()

	if _, dropped := w.copier.pool.stop(); len(dropped) > 0 {
		w.Tally.Update(func(p *Progress) {
			p.LostWorkers = int64(len(dropped))
			p.WorkerError = dropped[0].Error()
		})
	}
}

// FinishDirs passes each directory that was entered to the policy.
func (w *Walker) FinishDirs() {
	// It works upwards, since a directory's final mode may deny access to what is below it.
	for _, level := range slices.Backward(w.levels) {
		for _, dir := range level {
			w.Go(dir.Entry, func() error { return w.policy.FinishDir(w.ctx, dir) })
		}
		w.Wait()
	}
}

// Enqueue copies a file.
func (w *Walker) Enqueue(j *Job) { w.copier.enqueue(j) }

// Postpone copies a file after all that are passed to Enqueue.
func (w *Walker) Postpone(j *Job) {
	w.mu.Lock()
	defer w.mu.Unlock()

	w.postponed = append(w.postponed, j)
}

// HasEqualContents reports whether both sides of a regular file can be read up to e.Size, and have the same bytes.
func (w *Walker) HasEqualContents(e store.Entry) bool {
	e.Stream = false
	f := largeFile{copier: w.copier, job: &Job{File: e}}
	return f.compareSums(w.ctx, newParts(store.SplitEvenly(e.Size)))
}

// Go calls f, concurrently if the limit allows, and records its error as a failure of e. It does nothing once the
// transfer is canceled.
func (w *Walker) Go(e store.Entry, f func() error) {
	if w.ctx.Err() != nil {
		return
	}

	w.limit.Go(&w.calls, func() error {
		if err := f(); err != nil && w.ctx.Err() == nil {
			w.Fail(e, err)
		}
		return nil
	})
}

// Wait waits for the calls of Go. The policy must not call it.
func (w *Walker) Wait() { _ = w.calls.Wait() } // failures have been recorded

// Fail counts the failure of an entry, and passes it to the policy.
func (w *Walker) Fail(e store.Entry, err error) {
	w.policy.NoteFailure(e, err)
	w.Tally.Update(func(p *Progress) { p.Failed++ })
}

// listing is what a directory of the destination held before the transfer. Only one goroutine uses it.
type listing struct {
	entries   map[string]*store.Entry // by path; those that the walk has not found in the source yet
	leftovers store.Leftovers
}

func (l listing) add(page []store.Entry) {
	for _, e := range page {
		l.entries[e.Path] = &e
		l.leftovers.Add(e)
	}
}

// visit handles an entry, and takes its counterpart out of old.
func (w *Walker) visit(e store.Entry, depth int, old listing) {
	existing := old.entries[e.Path]
	delete(old.entries, e.Path)
	if w.ctx.Err() != nil || !w.policy.Admit(w.ctx, e) {
		return
	}

	if e.Mode.IsDir() {
		w.Go(e, func() error { return w.visitDir(Dir{Entry: e, Old: existing}, depth) })
		return
	}

	w.Tally.Update(func(p *Progress) {
		p.TotalFiles++
		p.TotalBytes += e.Size
	})
	w.policy.VisitFile(w.ctx, &Job{File: e, Leftover: w.chooseLeftover(e, old)}, existing)
}

func (w *Walker) visitDir(dir Dir, depth int) error {
	if err := w.policy.EnterDir(w.ctx, &dir); err != nil {
		return err
	}

	// The destination is listed before any copy into it starts, so all temporary files in it are from other runs.
	old := listing{entries: map[string]*store.Entry{}, leftovers: store.Leftovers{}}
	if dir.Old != nil {
		if err := w.Dst.List(w.ctx, dir.Path, old.add); err != nil {
			return err
		}
	}

	// It is finished even if its listing fails, since it may have been made writable, and may have some new files.
	w.addDir(dir, depth)
	err := w.Src.List(w.ctx, dir.Path, func(page []store.Entry) {
		// Files of similar sizes share a batch, so that one of them does not hold up the slot.
		slices.SortStableFunc(page, func(a, b store.Entry) int { return cmp.Compare(a.Size, b.Size) })
		for _, e := range page {
			if err := store.CheckListed(dir.Path, e); err != nil {
				w.Fail(e, err)
			} else {
				w.visit(e, depth+1, old)
			}
		}
	})
	// After a partial listing, the policy would delete files that the source still has.
	if err != nil {
		return err
	}
	for _, e := range old.entries {
		w.policy.VisitExtra(w.ctx, *e)
	}
	return nil
}

func (w *Walker) addDir(dir Dir, depth int) {
	w.mu.Lock()
	defer w.mu.Unlock()

	for len(w.levels) <= depth {
		w.levels = append(w.levels, nil)
	}
	w.levels[depth] = append(w.levels[depth], dir)
}

// chooseLeftover returns a temporary file from which the copy of e can resume, if any, and removes its others.
func (w *Walker) chooseLeftover(e store.Entry, old listing) (leftover string) {
	for _, temp := range old.leftovers.Take(e) {
		// If the source has that name too, this is a finished copy of a temporary file there.
		if _, err := w.Src.Stat(w.ctx, temp.Path); err == nil {
			continue
		}

		delete(old.entries, temp.Path)
		if leftover == "" && w.copier.isLarge(e) && store.CanResume(e, temp) {
			leftover = w.Dst.Join(temp.Path)
		} else if !w.DryRun {
			w.Dst.Discard(e, w.Dst.Join(temp.Path))
		}
	}
	return leftover
}

// The remaining methods implement [coordinator].

func (w *Walker) split(ctx context.Context, j *Job) ([]part, error) {
	spans, err := w.Src.Split(ctx, &j.File)
	return newParts(spans), err
}

func (w *Walker) checkSource(ctx context.Context, j *Job) error {
	if w.copier.Import == nil { // cp accepts a source that changes
		return nil
	}
	return w.Src.CheckUnchanged(ctx, new(j.File))
}

func (w *Walker) advance(_ *Job, bytes int64, skipped bool) { w.Tally.AddBytes(bytes, skipped) }

func (w *Walker) finish(j *Job, r store.Receipt, err error) {
	if err != nil {
		w.Fail(j.File, err)
		return
	}

	w.Tally.AddFile(r.Skipped)
	if r.Unverified {
		w.Tally.Update(func(p *Progress) { p.Unverified++ })
	}
}
