package attach

import (
	"context"
	"errors"
	"sync"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/heap"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/job/attach/spool"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/rpc/wire"
)

// scans holds the directories that a fetcher is reading, and the paged ones that it has read. Those are never evicted,
// since a single page would then cost another scan.
type scans struct {
	byPath sync.Map // of *scan
	file   spool.File
}

type scan struct {
	done chan struct{} // closed once the fields below are set
	dir  *spool.Dir
	err  error
}

// list returns a listing or a page. The caller must not hold a slot, which a scan that it waits for may need.
func (f *Fetcher) list(ctx context.Context, b *wire.Blob) (l wire.SourceListing, err error) {
	found, isShared := f.scans.byPath.LoadOrStore(b.Path, &scan{done: make(chan struct{})})
	s := found.(*scan)
	if !isShared {
		s.dir, s.err = f.scanDir(ctx, b.Path)
		if s.err != nil || !s.dir.IsPaged() {
			f.scans.byPath.Delete(b.Path)
		}
		close(s.done)
	}
	if err := wait.Closed(ctx, s.done); err != nil {
		return l, err
	}
	if s.err != nil {
		return l, s.err
	}

	if b.Kind == wire.BlobListing {
		l = s.dir.Listing()
		l.Lister = f.lister
		return l, nil
	}
	l.Entries, err = s.dir.ReadRange(b.From, b.To)
	if errors.Is(err, spool.ErrRange) {
		return l, store.ErrChanged // the range was one page in an earlier scan
	}
	if err != nil {
		f.scans.byPath.CompareAndDelete(b.Path, s) // the next attempt scans again
	}
	return l, err
}

// scanDir reads a whole directory from the source.
func (f *Fetcher) scanDir(ctx context.Context, dir string) (*spool.Dir, error) {
	var sorter spool.Sorter
	defer sorter.Close()
	r := &request{fetcher: f, name: dir}
	if err := r.begin(ctx); err != nil {
		return nil, err
	}

	// If a long scan started over after each failure, it might never end on a source that throttles.
	delays := backoff.Exponential{Min: pollInterval, Max: impairedFor / 2}
	failures := 0
	retry := func(err error) bool {
		failure := f.classify(dir, err)
		if !sorter.IsPaged() || !failure.isTemporary || ctx.Err() != nil {
			return false
		}
		failures++
		if failures >= maxAttempts {
			f.health.noteOutage(dir, failure.text)
		}
		r.end()
		return delays.Wait(ctx) && r.begin(ctx) == nil
	}

	err := f.source.Scan(ctx, dir, retry, func(page []wire.SourceEntry) {
		failures = 0
		delays.Reset()
		sorter.Add(page)
		heap.NoteBurst()
		r.record(0)
		r.noteProgress()

		// A long scan queues again after each page, so that reads get their turn even if there is only one slot.
		if sorter.IsPaged() {
			f.health.noteSuccess(dir)
			r.end()
			_ = r.begin(ctx) // it fails only if ctx has ended, which ends the scan too
		}
	})
	r.end()
	if err != nil {
		return nil, err
	}
	f.health.noteSuccess(dir)
	return sorter.Finish(ctx, &f.scans.file)
}
