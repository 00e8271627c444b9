package volume

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/wait"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	maxBufferAge       = time.Second                     // after which a batch is sent
	maxBatchesInFlight = maxFileBytes / streamBatchBytes // per file
)

var (
	errOvertaken = fmt.Errorf("%w: the write delegation was revoked, and another client has modified the file since",
		syscall.EIO)
	errFlushTimeout = route.Unavailable(errors.New("flush timed out"))
)

// failAging keeps writes buffered beyond maxBufferAge, so that tests need not race with the timer.
var failAging = failpoint.New("mount.buffer.age")

// writeBuffer holds a file's buffered writes and keeps the file open. It leaves the bufferTable for
// good once it is empty. Methods that do not require a lock accept a nil buffer.
//
// A buffer is stranded if its delegation was revoked. It is then flushed under a new one, provided that
// no other client has modified the file or taken a lock of this one.
type writeBuffer struct {
	v       *Volume
	f       *inode
	ctx     context.Context // of the flush; canceled when a waiter has timed out
	cancel  context.CancelCauseFunc
	session uint64        // in which the writes were made
	wake    chan struct{} // signaled when a batch is sealed

	mu       sync.Mutex    // follows writer.mu
	h        *Handle       // of the last write
	w        *writer       // retained; replaced if its session expires
	since    uint64        // Grant.Since of w's delegation
	batches  []*writeBatch // oldest first
	sealed   int           // number of batches that accept no more writes
	age      *time.Timer   // seals the last batch
	bytes    int64         // memory of the batches
	stranded bool          // takes no writes until it has resumed
	running  bool          // run has started
}

// installBufferLocked starts a buffer for a write through h, which holds w.mu and must add to it. It
// returns nil if h has just been closed.
func (v *Volume) installBufferLocked(h *Handle, w *writer) *writeBuffer {
	if !v.inodes.retain(h.f) {
		return nil
	}
	b := &writeBuffer{v: v, f: h.f, session: w.s.id, wake: make(chan struct{}, 1), h: h, w: w, since: w.grant.Since}
	b.ctx, b.cancel = context.WithCancelCause(v.tasks.Ctx)
	w.handles++
	v.buffers.set(w.ino, b)
	return b
}

// addLocked copies a write into the buffer, or returns false. The caller holds w.mu.
func (b *writeBuffer) addLocked(h *Handle, w *writer, p []byte, off int64, appends bool) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.stranded || b.w != w || b.since != w.grant.Since {
		return false
	}
	if b.sealed < len(b.batches) && !b.batches[b.sealed].accepts(off, appends) {
		b.sealLocked()
	}
	if b.sealed == len(b.batches) {
		b.batches = append(b.batches, newWriteBatch(w.eofLocked()))
		b.age = time.AfterFunc(maxBufferAge, b.sealAged)
	}
	open := b.batches[b.sealed]
	added := open.add(p, off, appends)
	b.h, b.bytes = h, b.bytes+added
	if b.v.buffers.bytes.Add(added); open.isDue() {
		b.sealLocked()
	}
	return true
}

// endLocked returns the file size after the last write, or 0 if the buffer is empty.
func (b *writeBuffer) endLocked() int64 {
	if len(b.batches) == 0 {
		return 0
	}
	return b.batches[len(b.batches)-1].end
}

func (b *writeBuffer) overlaps(off, end int64) bool {
	if b == nil {
		return false
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.ContainsFunc(b.batches, func(batch *writeBatch) bool { return batch.overlaps(off, end) })
}

func (b *writeBuffer) isStranded() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.stranded
}

// findBlocker returns the batch that a write must wait for, or nil if there is room. full says that
// the volume has none.
func (b *writeBuffer) findBlocker(full bool) *writeBatch {
	if b == nil {
		return nil
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.batches) == 0 || !full && b.bytes < maxFileBytes {
		return nil
	}
	if b.sealed == 0 {
		b.sealLocked()
	}
	return b.batches[0]
}

// seal starts to flush all writes so far. It returns the last batch, or nil if there is none.
func (b *writeBuffer) seal(sync bool) *writeBatch {
	if b == nil {
		return nil
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.batches) == 0 {
		return nil
	}
	if b.sealed == 0 {
		b.batches[0].sync = sync
	}
	b.sealLocked()
	return b.batches[len(b.batches)-1]
}

func (b *writeBuffer) sealAged() {
	if failAging.Pass() == nil {
		b.seal(false)
	}
}

func (b *writeBuffer) sealLocked() {
	if b.sealed == len(b.batches) {
		return
	}
	b.age.Stop()
	b.sealed = len(b.batches)
	if wait.Signal(b.wake); !b.running {
		b.running = b.v.tasks.Go(b.run)
	}
}

// flush waits until the writes so far are stored or discarded. The latter is reported through the
// file's handles.
func (b *writeBuffer) flush(ctx context.Context) error { return b.await(ctx, b.seal(false)) }

// flushForSync is like flush, but saves the round trip of the sync if nothing else needs one.
func (b *writeBuffer) flushForSync(ctx context.Context) error {
	return b.await(ctx, b.seal(b != nil && isClean(b.f.Dirty)))
}

// await waits for a sealed batch, which may be nil. Requests are retried for as long as no call is
// waiting; if the flush stalls, the buffer is discarded so that the call can fail.
func (b *writeBuffer) await(ctx context.Context, batch *writeBatch) error {
	for {
		if err := b.watch(ctx, batch); err != errFlushTimeout {
			return err
		}
		b.cancel(errFlushTimeout)
	}
}

// watch is like await, but returns errFlushTimeout if no batch completes within Config.Timeout.
func (b *writeBuffer) watch(ctx context.Context, batch *writeBatch) error {
	for batch != nil && !wait.IsClosed(batch.done) {
		select {
		case <-batch.done:
		case <-cmp.Or(b.findOldest(), batch).done:
		case <-time.After(b.v.cfg.Timeout):
			return errFlushTimeout
		case <-ctx.Done():
			return ctx.Err()
		case <-b.v.tasks.Ctx.Done():
			return ErrClosed
		}
	}
	return nil
}

func (b *writeBuffer) findOldest() *writeBatch {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.batches) == 0 {
		return nil
	}
	return b.batches[0]
}

// run flushes batches as they are sealed, until the buffer is empty.
func (b *writeBuffer) run() {
	var resumed *mutation
	for r := route.NewRetry(route.Forever); ; {
		err := b.sendBatches(resumed)
		if err == nil {
			return
		}
		b.mu.Lock()
		b.stranded = true
		b.sealLocked()
		b.mu.Unlock()
		// Requests with an unknown outcome can be repeated, because their data is still the latest.
		for b.ctx.Err() == nil && (IsErrno(err, wire.ErrFenced) || !route.IsDefinitive(err) || err == route.ErrSessionEnded) {
			if err = r.FollowRedirect(b.ctx, errRevoked); err == nil {
				resumed, err = b.resume()
			}
		}
		if err != nil {
			b.discard(cmp.Or(context.Cause(b.ctx), err))
			return
		}
	}
}

// sentBatch is a batch in flight.
type sentBatch struct {
	*writeBatch
	m      *mutation
	result chan error
}

// sendBatches returns nil once the buffer is retired, or the first error once no request is in flight.
// first, if not nil, is the mutation for the oldest batch.
func (b *writeBuffer) sendBatches(first *mutation) (err error) {
	var flight []sentBatch
	for {
		for next := b.findSendable(len(flight)); next != nil && err == nil; next = b.findSendable(len(flight)) {
			s, overtakes := sentBatch{next, first, make(chan error, 1)}, len(flight) > 0
			if first = nil; s.m == nil {
				s.m = b.beginMutation()
			}
			if s.m == nil && !overtakes {
				return wire.ErrFenced
			} else if s.m == nil {
				break
			}
			s.m.File, s.m.Patient, flight = b.f.File, true, append(flight, s)
			go func() { s.result <- s.send(b.ctx, s.m, b.f, overtakes) }()
		}
		var result chan error
		canceled := b.ctx.Done()
		switch {
		case len(flight) > 0:
			result, canceled = flight[0].result, nil
		case err != nil:
			return err
		}
		select {
		case <-b.wake:
		case <-canceled:
			return b.ctx.Err()
		case sendErr := <-result:
			var retired bool
			if retired, err = b.finishBatch(flight[0], sendErr, err); retired {
				return nil
			}
			flight = flight[1:]
		}
	}
}

// findSendable returns the batch that follows n in flight, or nil if it must wait. Only one that
// continues the file may overtake others.
func (b *writeBuffer) findSendable(n int) *writeBatch {
	b.mu.Lock()
	defer b.mu.Unlock()
	if n == b.sealed || n == maxBatchesInFlight || n > 0 && (!b.batches[n].isStream() || b.batches[n].appends) {
		return nil
	}
	return b.batches[n]
}

// beginMutation returns nil if the delegation under which the writes were buffered has ended.
func (b *writeBuffer) beginMutation() *mutation {
	m := b.w.tryBegin(&command.AcquireWrite{}, nil) // only run changes b.w and b.since
	if m != nil && (m.grant.Since != b.since || b.w.s.ended.Load()) {
		m.end(nil)
		return nil
	}
	return m
}

// finishBatch handles the result of the oldest batch in flight. earlier is the error of a previous one.
func (b *writeBuffer) finishBatch(s sentBatch, err, earlier error) (retired bool, _ error) {
	if err == nil && earlier != nil {
		err = earlier // it lies beyond a gap
	} else if err == nil && !s.record(s.m) {
		err = wire.ErrFenced
	}
	if s.m.end(err); err != nil {
		return false, cmp.Or(earlier, err)
	}
	b.mu.Lock()
	h := b.h
	b.mu.Unlock()
	h.limitOverwrites(s.m.w)
	return b.remove(1, nil), nil
}

// resume returns a mutation under a new delegation, with which the stranded writes can be flushed.
func (b *writeBuffer) resume() (*mutation, error) {
	b.mu.Lock()
	h, w, end := b.h, b.w, b.endLocked()
	b.mu.Unlock()
	if w.s.ended.Load() {
		next, err := h.reopen(b.ctx, w) // h may be closed
		if err != nil {
			return nil, err
		}
		defer next.close(w.ino)
		if err := next.s.awaitReclaim(b.ctx); err != nil {
			return nil, err
		}
		if b.v.locks.lostIn.Load() > b.session {
			return nil, errLockLost
		}
		next.w.retain()
		w.release(0)
		b.mu.Lock()
		w, b.w = next.w, next.w
		b.mu.Unlock()
	}
	m, err := h.beginMutation(b.ctx, w, command.AcquireWrite{End: end, Append: 1, Resume: b.since})
	if IsErrno(err, command.ErrModified) {
		return nil, errOvertaken
	} else if err != nil {
		return nil, err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	b.mu.Lock()
	defer b.mu.Unlock()
	w.buffered, b.since, b.stranded = end, m.grant.Since, false
	w.touchLocked()
	return m, nil
}

// discard drops all writes after a failure.
func (b *writeBuffer) discard(err error) {
	b.v.Cluster.Log.Error("buffered writes discarded; the file's next write, fsync and close fail",
		zap.Uint64("ino", uint64(b.f.Ino)), zap.Error(err))
	if errors.Is(err, context.Canceled) || err == ErrClosed {
		err = route.Unavailable(ErrClosed)
	}
	b.v.buffers.unreported.Add(1)
	b.remove(-1, &flushError{err: err})
}

// remove drops the n oldest batches, or all after a failure. It reports whether that retired the buffer.
func (b *writeBuffer) remove(n int, failure *flushError) (retired bool) {
	w := b.w
	w.mu.Lock()
	b.mu.Lock()
	if failure != nil {
		n, w.buffered = len(b.batches), 0
		b.f.failing.Store(true)
		b.f.flushErr.Store(failure)
		b.f.size.set(0, 0)
		b.f.changes.Add(1)
	}
	removed := b.batches[:n]
	b.batches, b.sealed = b.batches[n:], b.sealed-n
	for _, batch := range removed {
		b.bytes -= batch.bytes()
		b.v.buffers.bytes.Add(-batch.bytes())
	}
	if retired = len(b.batches) == 0; retired { // under w.mu, so that no write has found it and is about to add to it
		b.v.buffers.set(w.ino, nil)
	}
	b.mu.Unlock()
	w.mu.Unlock()
	if retired {
		b.cancel(nil)
		b.v.inodes.put(b.f)
		w.put()
	}
	for _, batch := range removed {
		batch.release()
		close(batch.done)
	}
	return retired
}

func isClean(d *chunkio.DirtySet) bool {
	_, dirty := d.Since()
	return !dirty
}
