package volume

import (
	"context"
	"maps"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"
	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/session"
	"github.com/benchfs/benchfs/rpc/wire"
)

// idleWriterTime is how long a delegation must be unused for another client's stat to end it. Files
// that are merely kept open then cost no further recalls.
const idleWriterTime = time.Second

// grantWait bounds how long a recall waits for the grant that it has overtaken. The request in
// flight may be another one, which the leader has queued behind the recall.
const grantWait = 100 * time.Millisecond

// writerEnv is what the writers of one session share.
type writerEnv struct {
	*services
	s        *session.Session
	aborts   atomic.Int64                                                // failed mutations
	reported func(w *writer, closes int, version uint64)                 // called after each commit of a report
	reopen   func(context.Context, posix.Ino, *writer) (*binding, error) // in a later session
}

// writer is a session's write delegation on one file, and the attributes that the session owns under
// it. It lives from the first open for writing until the last close has been committed.
type writer struct {
	*writerEnv
	ino       posix.Ino
	layout    placement.Layout    // at the first open
	born      uint64              // writerTable.clock at creation
	refs      int                 // handles whose close is not committed; guarded by writerTable.mu
	ops       *semaphore.Weighted // an append takes all of it, other mutations one unit
	acquiring chan struct{}       // semaphore: one AcquireWrite at a time

	createEpoch placement.Epoch // of the cluster map at an async create, or 0
	flushing    atomic.Bool     // see mutation.limitOverwrites
	hasReaders  atomic.Bool     // another client has wanted the file since the last close
	overQuota   atomic.Bool     // the file must not grow

	mu         sync.Mutex
	grant      command.Grant // the latest; usable if its ID exceeds returned
	returned   uint64        // grants up to this ID must not be used for new mutations
	released   uint64        // the return of the grants up to this ID is committed
	abandoned  uint64        // mutations under grants up to this ID can no longer be reported
	aborted    bool          // a mutation failed, so this generation must not be used again
	active     int           // mutations in progress
	changed    chan struct{} // if not nil, closed when active reaches 0 or the grant changes
	split      *splitAppend  // nil unless the last append may continue
	appendRest int64         // bytes that may follow the append in progress
	lastUsed   time.Time     // of the last write or grant
	alone      int           // appends in a row between which nobody else has appended
	contested  time.Time     // when another client was last seen to append
	handles    int           // open handles, and calls that are using one
	closes     uint32        // closed handles not yet reported
	right      bufferRight
	buffered   int64 // highest offset written to the buffer under this grant

	// The result of all completed mutations in the grant's generation.
	size, end    int64 // known file size; highest offset written
	committed    int64 // file size known to the leader
	blocks       blockCounter
	unsynced     unsyncedWrites
	mtime        posix.Time // 0 if the times were set explicitly since
	writeVersion uint64     // version at the last mutation
	unreported   bool       // some are in no report yet
	cleanAt      uint64     // first inode version that includes them; math.MaxUint64 until committed

	version uint64     // latest inode version seen
	ctime   posix.Time // latest ctime seen
}

// adoptLocked installs g if it is newer than the current grant.
func (w *writer) adoptLocked(g command.Grant) {
	if g.ID <= w.grant.ID {
		return
	}
	if g.Generation != w.grant.Generation {
		w.size = 0
		w.end = 0
		w.mtime = 0
		w.cleanAt = 0
		w.unreported = false
		w.aborted = false
		w.committed = 0
		w.unsynced.reset()
	}
	if g.Since != w.grant.Since {
		w.blocks = newBlockCounter(w.layout, g)
		w.buffered = 0
		w.right.reset(g)
	}
	w.committed = max(w.committed, g.Size)
	if g.AppendOnly {
		w.contested = time.Now()
		w.alone = 0
	}
	w.grant = g
	w.size = max(w.size, g.Size)
	w.lastUsed = time.Now()
	w.notifyLocked()
}

// eofLocked returns the file size including buffered writes.
func (w *writer) eofLocked() int64 { return max(w.size, w.buffered) }

// touchLocked sets the times for a write that completes now.
func (w *writer) touchLocked() {
	w.lastUsed = time.Now()
	w.writeVersion = w.version
	w.mtime = max(posix.TimeOf(w.lastUsed), w.ctime+1, w.mtime) // in case this clock is slow
}

func (w *writer) observeLocked(a *posix.Attr) {
	w.version = max(w.version, a.Version)
	w.ctime = max(w.ctime, a.Ctime)
}

func (w *writer) notifyLocked() {
	if w.changed != nil {
		close(w.changed)
		w.changed = nil
	}
}

// drain waits until no mutation is in progress, or a usable grant newer than id has arrived.
func (w *writer) drain(ctx context.Context, id uint64) error {
	for {
		w.mu.Lock()
		if w.active == 0 || w.grant.ID > id && !w.aborted {
			w.mu.Unlock()
			return nil
		}
		if w.changed == nil {
			w.changed = make(chan struct{})
		}
		changed := w.changed
		w.mu.Unlock()
		if err := wait.Closed(ctx, changed); err != nil {
			return err
		}
	}
}

// serveRecall commits the completed mutations and, if r demands it, returns the delegation. A report
// alone waits for buffered writes, but not for those in progress, which may be stuck on a dead node.
func (w *writer) serveRecall(ctx context.Context, r *wire.Revocation) error {
	if r.Lost {
		if err := w.abandon(ctx, r.Grant, false); err != nil {
			return err
		}
		return w.flushForRecall(ctx, true) // resumes under a new delegation, which the leader recalls next
	}
	reportOnly := !r.Take.Has(wire.CapWrite)
	if reportOnly {
		w.hasReaders.Store(true)
	}
	if err := w.flushForRecall(ctx, reportOnly); err != nil {
		return err
	}
	w.mu.Lock()
	unknown := r.Grant > w.grant.ID
	idle := !unknown && w.active == 0 && time.Since(w.lastUsed) > idleWriterTime
	w.mu.Unlock()
	if reportOnly && !idle {
		return w.flush(ctx)
	}
	if unknown { // the grant is on its way: let the mutation that requested it run first
		select {
		case w.acquiring <- struct{}{}:
			<-w.acquiring
		case <-time.After(grantWait):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	w.stopMutations(r.Grant, !idle)
	if !reportOnly {
		if err := w.drain(ctx, r.Grant); err != nil {
			return err
		}
	}
	return w.s.Queue.Report(ctx, w)
}

// publish returns the delegation when a descriptor is closed, because another client is about to read the file. That
// saves it a recall, and lets it cache the file. A failure costs only that.
func (w *writer) publish(ctx context.Context) {
	defer w.suspendBuffering(false)()
	ctx, cancel := context.WithTimeout(ctx, session.ProbeTimeout)
	defer cancel()
	w.hasReaders.Store(false)
	err := w.flushForRecall(ctx, false)
	if err == nil && w.tryReturn() {
		err = w.s.Queue.Report(ctx, w)
	}
	if err != nil {
		w.Cluster.Log.Debug("write delegation not returned at close; the next reader recalls it",
			zap.Uint64("ino", uint64(w.ino)), zap.Error(err))
	}
}

// mustPublish reports whether publish would pay off. w may be nil.
func (w *writer) mustPublish() bool { return w != nil && w.hasReaders.Load() && !w.isClean() }

// flush returns once the size and times of all completed mutations are committed.
func (w *writer) flush(ctx context.Context) error {
	if w.isClean() {
		return nil
	}
	return w.s.Queue.Report(ctx, w)
}

// commitGrowth is like flush, but does nothing if only the times have changed. If this client dies,
// size recovery takes them from the chunks. It also commits the last close, without which the file would then pass
// for incomplete.
func (w *writer) commitGrowth(ctx context.Context) error {
	w.mu.Lock()
	closed := w.handles == 0
	lazy := w.end <= w.committed && !w.mayHaveLostLocked(0)
	w.mu.Unlock()
	if closed {
		return w.s.Queue.Report(ctx, w)
	}
	if lazy {
		return nil
	}
	return w.flush(ctx)
}

func (w *writer) isClean() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.cleanAt != math.MaxUint64
}

// TakeReport returns the state to commit.
func (w *writer) TakeReport() command.WriteReport {
	w.mu.Lock()
	defer w.mu.Unlock()
	r := command.WriteReport{Ino: w.ino, Generation: w.grant.Generation, Closes: w.closes, Abandon: w.abandoned}
	r.Unsynced, r.Overwrites = w.unsynced.take()
	if w.unreported {
		r.Modified = true
		r.End = w.end
		r.Blocks = w.blocks.total()
		r.Mtime = w.mtime
		r.Version = w.writeVersion
	}
	if w.handles == 0 {
		w.returned = max(w.returned, w.grant.ID)
	} else if r.Closes > 0 {
		r.Closes-- // the last close would end the delegation under a call that still uses it
	}
	if w.active == 0 {
		r.Return = w.returned
		r.Abort = w.aborted
	}
	w.unreported = false
	w.closes -= r.Closes
	return r
}

// FinishReport records that r was committed at the given version.
func (w *writer) FinishReport(r *command.WriteReport, version uint64) {
	w.mu.Lock()
	w.released = max(w.released, r.Return)
	if r.Generation == w.grant.Generation {
		w.committed = max(w.committed, r.End)
	}
	if r.Modified && !w.unreported && r.Generation == w.grant.Generation {
		w.cleanAt = version
		w.unsynced.reset()
	}
	w.mu.Unlock()
	if r.Abort || r.Abandon != 0 { // the generation may have changed
		w.s.Cache.Invalidate(w.ino, "")
	}
	w.reported(w, int(r.Closes), version)
}

// applyClose turns cached attributes into those that the file has after its last close was committed at
// the given version. It returns false if they cannot be predicted.
func (w *writer) applyClose(a *posix.Attr, version uint64) bool {
	countTo, _ := w.overlay(a)
	w.mu.Lock()
	defer w.mu.Unlock()
	if countTo > 0 || !w.grant.Exclusive || a.Generation != w.grant.Generation || a.Version >= version ||
		w.cleanAt == math.MaxUint64 {
		return false
	}
	a.Writing = false
	a.Version = version
	a.DataVersion = max(a.DataVersion, w.cleanAt)
	return true
}

// retain keeps the file open during a call. It returns false if all handles are closed.
func (w *writer) retain() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.handles == 0 {
		return false
	}
	w.handles++
	return true
}

// put undoes retain, and queues a report if that closes the file.
func (w *writer) put() {
	if w.release(0) {
		w.queueClose()
	}
}

// queueClose queues the report of a close. A mount defers it if nobody can be waiting for it.
func (w *writer) queueClose() {
	w.mu.Lock()
	idle := w.grant.ID <= w.released && w.cleanAt != math.MaxUint64
	w.mu.Unlock()
	if idle && w.s.IsCaching() {
		w.s.Queue.AddDeferred(w)
	} else {
		w.s.Queue.Add(w)
	}
}

// release undoes retain, or an open if closes is 1. It reports whether a report is due.
func (w *writer) release(closes uint32) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.handles--
	if w.handles == 0 {
		w.endSplitLocked()
	}
	w.closes += closes
	return closes > 0 || w.handles == 0
}

// overlay adds the mutations and buffered writes that a does not include yet. It returns false if a
// predates the current generation. countTo is nonzero if the targets must count the blocks up to that
// offset.
func (w *writer) overlay(a *posix.Attr) (countTo int64, ok bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.observeLocked(a)
	defer w.overlayBufferLocked(a)
	if a.Generation != w.grant.Generation || a.Version >= w.cleanAt {
		return 0, a.Generation >= w.grant.Generation
	}
	a.Size = max(a.Size, w.end)
	if w.mtime != 0 {
		a.UpdateMtime(w.mtime)
	}
	if blocks := w.blocks.total(); blocks > 0 {
		a.Blocks = blocks
	} else if blocks < 0 {
		countTo = a.Size
	}
	return countTo, true
}

// recordSetMtime keeps earlier writes from overriding an mtime that this client has set.
func (w *writer) recordSetMtime(a *posix.Attr) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.writeVersion < a.Version {
		w.mtime = 0
	}
	w.observeLocked(a)
}

// nextChangeTime returns now, or a later time if a write has used that. w may be nil.
func (w *writer) nextChangeTime(now posix.Time) posix.Time {
	if w == nil {
		return now
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	return max(now, w.mtime+1)
}

// recordAsyncSetAttr is like recordSetMtime for a change that is queued ahead of the next report.
func (w *writer) recordAsyncSetAttr(c *command.SetAttr, t posix.Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.ctime = max(w.ctime, t)
	if c.Mask&(command.SetMtime|command.SetMtimeNow) != 0 {
		w.mtime = 0
	}
}

// writerTable holds the files that a session has open for writing.
//
// A response can be older than the last report of a writer that has been removed since, and then
// lacks writes that are no longer known here. Callers read clock before they send a request, so that
// such responses can be recognized.
type writerTable struct {
	env           *writerEnv
	clock         atomic.Uint64 // counts removals
	abortsFlushed atomic.Int64  // those of env.aborts that FlushAborts has waited for

	mu        sync.Mutex
	open      map[posix.Ino]*writer
	removedAt [1024]uint64 // clock after the last removal, by hash of the inode
}

func (t *writerTable) insertLocked(ino posix.Ino, layout placement.Layout) *writer {
	w := &writer{writerEnv: t.env, ino: ino, layout: layout, born: t.clock.Load()}
	w.ops, w.acquiring, t.open[ino] = semaphore.NewWeighted(allOps), make(chan struct{}, 1), w
	return w
}

// add registers a write handle from the result of an open that was sent at clock start.
func (t *writerTable) add(res *command.Result, start uint64) *writer {
	t.mu.Lock()
	defer t.mu.Unlock()
	w, outdated := t.findLocked(res.Attr.Ino, start)
	if w == nil {
		w = t.insertLocked(res.Attr.Ino, res.Layout)
	}
	w.refs++
	w.setOverQuota(res.OverQuota)
	w.mu.Lock()
	defer w.mu.Unlock()
	w.handles++
	w.observeLocked(&res.Attr)
	if !outdated {
		w.adoptLocked(res.Grant)
	}
	return w
}

// release drops the references of handles whose close has been committed at the given version.
func (t *writerTable) release(w *writer, closes int, version uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	w.refs -= closes
	if w.refs == 0 && closes > 0 {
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
		if b := s.buffers.Find(a.Ino); b != nil && b.Sink.(*sink).w.Load().s != s.Session {
			a.Size = max(a.Size, b.Visit(nil))
			a.Writing = true
		}
	}()
	if !a.Writing {
		return 0, true
	}
	w, outdated := s.writers.find(a.Ino, start)
	ok = true
	if w != nil {
		countTo, ok = w.overlay(a)
	}
	return countTo, ok && !outdated
}

// tryReturn gives up the delegation with the next report, unless another client could then get between
// the parts of an append.
func (w *writer) tryReturn() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.split != nil && time.Since(w.lastUsed) < maxRecallDelay {
		return false
	}
	w.endSplitLocked()
	w.returned = max(w.returned, w.grant.ID)
	return true
}
