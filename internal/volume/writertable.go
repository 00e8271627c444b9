package volume

import (
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// writerTable holds the files that a session has open for writing.
//
// A response can be older than the last report of a writer that has been removed since, and then
// lacks writes that are no longer known here. Callers read clock before they send a request, so that
// such responses can be recognized.
type writerTable struct {
	clock                 atomic.Uint64 // counts removals
	aborts, abortsFlushed atomic.Int64  // failed mutations; those that FlushAborts has waited for

	mu        sync.Mutex
	open      map[posix.Ino]*writer
	removedAt [1024]uint64 // clock after the last removal, by hash of the inode
}

func (t *writerTable) insertLocked(s *sessionState, ino posix.Ino, layout placement.Layout) *writer {
	w := &writer{ino: ino, layout: layout, s: s, born: t.clock.Load()}
	w.ops, w.acquiring, t.open[ino] = semaphore.NewWeighted(allOps), make(chan struct{}, 1), w
	return w
}

// add registers a write handle from the result of an open that was sent at clock start.
func (t *writerTable) add(s *sessionState, res *command.Result, start uint64) *writer {
	t.mu.Lock()
	defer t.mu.Unlock()
	w, outdated := t.findLocked(res.Attr.Ino, start)
	if w == nil {
		w = t.insertLocked(s, res.Attr.Ino, res.Layout)
	}
	w.refs++
	w.setOverQuota(res.OverQuota)
	w.mu.Lock()
	defer w.mu.Unlock()
	w.handles++
	w.replicas = res.Layout.Replicas
	if w.observeLocked(&res.Attr); !outdated {
		w.adoptLocked(res.Grant)
	}
	return w
}

// release drops the references of handles whose close has been committed at the given version.
func (t *writerTable) release(w *writer, closes int, version uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if w.refs -= closes; w.refs == 0 && closes > 0 {
		delete(t.open, w.ino)
		w.s.Cache.Update(w.ino, func(a *posix.Attr) bool { return w.applyClose(a, version) })
		t.removedAt[w.ino%posix.Ino(len(t.removedAt))] = t.clock.Add(1) // last: clock and cache are read without mu
	}
}

// find returns the writer of ino, or nil, and whether an earlier one may have been removed after
// clock start.
func (t *writerTable) find(ino posix.Ino, start uint64) (w *writer, outdated bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.findLocked(ino, start)
}

func (t *writerTable) findLocked(ino posix.Ino, start uint64) (w *writer, outdated bool) {
	w = t.open[ino]
	return w, (w == nil || w.born > start) && t.removedAt[ino%posix.Ino(len(t.removedAt))] > start
}

func (t *writerTable) all() []*writer {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Collect(maps.Values(t.open))
}

// overlay applies the session's unreported state to attributes requested at writers.clock start. If
// it returns false, or countTo is nonzero and blocks matter, they must be fetched once more.
func (s *sessionState) overlay(a *posix.Attr, start uint64) (countTo int64, ok bool) {
	defer s.OverlayAtime(a)
	defer func() { // adds what an earlier session has buffered
		if b := s.v.buffers.Find(a.Ino); b != nil && b.Sink.(*sink).w.Load().s != s {
			a.Size, a.Writing = max(a.Size, b.Visit(nil)), true
		}
	}()
	if !a.Writing {
		return 0, true
	}
	w, outdated := s.writers.find(a.Ino, start)
	if ok = true; w != nil {
		countTo, ok = w.overlay(a)
	}
	return countTo, ok && !outdated
}
