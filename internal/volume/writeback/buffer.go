package writeback

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sort"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/spans"
	"github.com/benchfs/benchfs/rpc/wire"
)

// maxBufferAge is when a batch is sent at the latest. The value bounds what a killed mount loses, and costs a slow
// writer one request per second.
const maxBufferAge = time.Second

var errFlushTimeout = route.Unavailable(errors.New("flush timed out"))

var errGroupFenced = fmt.Errorf("%w: the session or the write delegation ended before the file was stored", syscall.EIO)

// failAging keeps writes buffered beyond maxBufferAge, so that tests need not race with the timer.
var failAging = failpoint.New("mount.buffer.age")

// Sink stores the writes of one buffer, under the delegation that they were buffered under. Calls do not overlap, and
// are made without any lock of this package, so a sink may take a lock that the callers of [Buffer.Add] hold.
type Sink interface {
	// Begin starts to store a batch. It returns nil if the delegation has ended.
	Begin() Attempt
	// Resume is like Begin under a new delegation, for a file that will have end bytes.
	Resume(ctx context.Context, end int64) (Attempt, error)
	// Discard announces that the remaining writes are lost. The buffer takes no more, but is still in its table.
	Discard(cause error)
	// Close is the last call.
	Close()
}

// Attempt stores one batch.
type Attempt interface {
	// WriteChunk retries until ctx ends. It is called concurrently.
	WriteChunk(ctx context.Context, w chunkio.Write) error
	// Unwrap returns the mutation behind WriteChunk, so that the batch can share a request with those of other files.
	Unwrap() *chunkio.Mutation
	// Record makes stored bytes part of the file. It returns false if they must be sent again.
	Record(spans.Set) bool
	// End is the last call.
	End(error)
}

// Buffer holds a file's buffered writes. It leaves its table for good once it is empty. The methods that flush
// accept a nil buffer.
//
// A buffer is stranded if its delegation was revoked. It then takes no writes until its sink has resumed.
type Buffer struct {
	Sink Sink // read-only

	shared     *environment
	retire     func() // called with mu held, once the buffer is empty
	ino        posix.Ino
	chunkBytes uint32
	errs       *Errors
	ctx        context.Context // of the flush; canceled when a waiter has timed out
	cancel     context.CancelCauseFunc
	wake       chan struct{} // signaled when a batch is sealed

	mu       sync.Mutex    // guards the rest
	batches  []*writeBatch // oldest first
	sealed   int           // number of batches that accept no more writes: all, or all but the last
	age      *time.Timer   // seals the last batch
	bytes    int64         // memory of the batches
	stranded bool          // a batch has failed and the sink has not resumed; all batches are then sealed
	lost     bool          // it is being discarded, so its writes no longer count toward the size; implies stranded
	retired  bool          // it has left its table, and nothing would flush a further write
	running  bool          // run has started, or the caller of claimSmallBatch is going to start it
}

// Open starts the buffer of a file that has none. The caller must serialize its calls for one file, and add a write.
func (t *Table) Open(ino posix.Ino, chunkBytes uint32, errs *Errors, sink Sink) *Buffer {
	b := &Buffer{Sink: sink, shared: t.environment, ino: ino, chunkBytes: chunkBytes, errs: errs}
	b.wake = make(chan struct{}, 1)
	b.retire = func() { t.set(ino, nil) }
	b.ctx, b.cancel = context.WithCancelCause(t.tasks.Ctx)
	t.set(ino, b)
	return b
}

// Add copies a write to offset off of a file of eof bytes into the buffer. If appends is set, a crash keeps all or none
// of p. It returns false if the buffer is stranded, or has left its table since the caller found it.
func (b *Buffer) Add(p []byte, off, eof int64, appends bool) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.stranded || b.retired {
		return false
	}

	// A stream is cut at fixed offsets, whatever the sizes of its writes. After a header of odd size, each batch would
	// otherwise take two requests, and its target would have to copy it and read a sector back.
	// That costs dd with bs=1000000 23 % more CPU time. An append is not cut, since a crash must not tear it.
	for !appends {
		n := streamBatchBytes - off%streamBatchBytes
		if n >= int64(len(p)) {
			break
		}
		b.addLocked(p[:n], off, eof, false)
		p = p[n:]
		off += n
		eof = max(eof, off)
	}
	b.addLocked(p, off, eof, appends)
	return true
}

// addLocked puts all of p into one batch.
func (b *Buffer) addLocked(p []byte, off, eof int64, appends bool) {
	// Sealed batches are read without the lock while they are sent, so even an overwrite of their data goes into
	// the open one. Its age counts from its first write, so that a steady trickle cannot postpone the flush.
	if b.sealed < len(b.batches) && !b.batches[b.sealed].accepts(off, appends) {
		b.sealLocked()
	}
	if b.sealed == len(b.batches) {
		b.batches = append(b.batches, newWriteBatch(eof))
		b.age = time.AfterFunc(maxBufferAge, b.sealAged)
	}

	open := b.batches[b.sealed]
	added := open.add(p, off, appends)

	// Memory is charged without a check, because the caller has asked HasRoom.
	b.bytes += added
	b.shared.bytes.Add(added)
	if open.isDue() {
		b.sealLocked()
	}
}

// ListRanges returns the buffered ranges, which may overlap, and the file's size after the last write.
func (b *Buffer) ListRanges() (ranges []command.Range, size int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.lost {
		return nil, 0
	}
	for _, batch := range b.batches {
		for _, s := range batch.spans {
			ranges = append(ranges, command.Range{Off: s[0], End: s[1]})
		}
		size = batch.end
	}
	return ranges, size
}

// FileSize returns the file's size after the last write, or 0 if the buffer is empty or is being discarded.
func (b *Buffer) FileSize() int64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.batches) == 0 || b.lost {
		return 0
	}
	return b.batches[len(b.batches)-1].end
}

// ReadAt copies the file's bytes at offset off into p, up to the end of the file, and returns their number. It returns
// 0 unless there is just one batch, and all stored data lies before off. What that batch lacks is then a hole.
func (b *Buffer) ReadAt(p []byte, off int64) int {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.stranded || len(b.batches) != 1 {
		return 0
	}
	batch := b.batches[0]
	if off < batch.base || off >= batch.end {
		return 0
	}

	p = p[:min(int64(len(p)), batch.end-off)]
	clear(p)
	for _, s := range batch.spans {
		r := command.Range{Off: max(s[0], off), End: min(s[1], off+int64(len(p)))}
		for _, part := range batch.appendData(nil, r) {
			r.Off += int64(copy(p[r.Off-off:], part))
		}
	}
	return len(p)
}

func (b *Buffer) overlaps(off, end int64) bool {
	if b == nil {
		return false
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.ContainsFunc(b.batches, func(batch *writeBatch) bool { return batch.overlaps(off, end) })
}

// IsStranded reports whether the buffer is waiting for a new delegation.
func (b *Buffer) IsStranded() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.stranded
}

// findBlocker returns the batch that a write must wait for, or nil if there is room. full says that
// the volume has none.
func (b *Buffer) findBlocker(full bool) *writeBatch {
	if b == nil {
		return nil
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	hasRoom := !full && b.bytes < b.shared.limits.fileBytes() && !b.isStreamFull()
	if len(b.batches) == 0 || hasRoom {
		return nil
	}

	// If nothing is being sent, the caller would wait for the age timer.
	if b.sealed == 0 {
		b.sealLocked()
	}
	return b.batches[0]
}

// isStreamFull reports whether a sequential writer has as much in flight as it can. Buffering more would not make
// it faster. The bytes are tested too, since batches that were sealed early may be tiny. b.mu must be held.
func (b *Buffer) isStreamFull() bool {
	return b.sealed >= b.shared.limits.InFlight && b.bytes >= b.shared.limits.streamBytes()
}

// seal starts to flush all writes so far. It returns the last batch, or nil if there is none. sync asks the targets
// to make the writes durable as well, if they fit into one request.
func (b *Buffer) seal(sync bool) *writeBatch {
	if b == nil {
		return nil
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.batches) == 0 {
		return nil
	}

	// Only an open batch may be changed. With sealed ones before it, fsync needs a separate flush anyway.
	if b.sealed == 0 {
		b.batches[0].sync = sync
	}
	b.sealLocked()
	return b.batches[len(b.batches)-1]
}

func (b *Buffer) sealAged() {
	if failAging.Pass() == nil {
		b.seal(false)
	}
}

func (b *Buffer) sealLocked() {
	if b.sealed == len(b.batches) {
		return
	}
	b.age.Stop()
	b.sealed = len(b.batches)
	periodic.Wake(b.wake)
	if !b.running {
		b.running = b.shared.tasks.Go(func() { b.run(nil, nil) })
	}
}

// Flush waits until the writes so far are stored or discarded. The latter is reported through the
// file's [Errors].
func (b *Buffer) Flush(ctx context.Context) error { return b.await(ctx, b.seal(false)) }

// maxInlineBytes is the largest buffer for which waking two threads is a noticeable part of a flush.
const maxInlineBytes = 256 << 10

// FlushInline is like Flush, but sends a small buffer on the caller's goroutine, until ctx ends.
func (b *Buffer) FlushInline(ctx context.Context) error { return b.flushInline(ctx, false) }

// flushInline implements FlushInline. sync is as for seal.
func (b *Buffer) flushInline(ctx context.Context, sync bool) error {
	// For a small file, handing the batch to run and being woken by it would add two thread switches to a single
	// RPC. Claiming it makes us the flusher, so each path below must either empty the buffer or start run.
	batch := b.claimSmallBatch(sync)
	if batch == nil {
		return b.await(ctx, b.seal(sync))
	}
	if batch.isGrouped() {
		// The timer below would discard it; see await.
		b.shared.tasks.Go(func() { b.run(nil, nil) })
		return b.await(ctx, batch)
	}
	m := b.Sink.Begin()
	if m == nil {
		// The delegation has ended. With this error, run begins by trying to resume it.
		b.shared.tasks.Go(func() { b.run(nil, wire.ErrFenced) })
		return b.await(ctx, batch)
	}

	// If the caller is interrupted, the acknowledged writes must still be stored. A plain cancellation would leave
	// the request's outcome unknown, and force an abort. ErrSuspended lets run repeat it under the same ID instead.
	// The timer stands in for that of await, which we have not reached yet.
	sendCtx, cancel := context.WithCancelCause(b.ctx)
	defer cancel(nil)
	stop := context.AfterFunc(ctx, func() { cancel(chunkio.ErrSuspended) })
	defer stop()
	stall := time.AfterFunc(b.shared.timeout, func() { b.cancel(errFlushTimeout) })
	defer stall.Stop()

	b.finishClaimed(batch, m, batch.send(sendCtx, m, b.chunkBytes, false))
	return b.await(ctx, batch)
}

// finishClaimed handles the result of sending a claimed batch. It either empties the buffer or starts run.
func (b *Buffer) finishClaimed(batch *writeBatch, m Attempt, err error) {
	if err == chunkio.ErrSuspended {
		b.shared.tasks.Go(func() { b.run(m, nil) })
	} else if retired, err := b.finishBatch(sentBatch{writeBatch: batch, m: m}, err, nil); !retired {
		// The batch has failed, or another handle has added writes meanwhile.
		b.shared.tasks.Go(func() { b.run(nil, err) })
	}
}

// hasSmallBatchLocked reports whether one small request would store the buffer, and no flush has begun.
func (b *Buffer) hasSmallBatchLocked() bool {
	return !b.running && len(b.batches) == 1 && b.bytes <= maxInlineBytes &&
		len(chunkio.SplitWrites(b.batches[0].spans, b.chunkBytes)) == 1
}

// claimSmallBatch seals the only batch without starting run, if it takes one request. Otherwise it returns nil.
func (b *Buffer) claimSmallBatch(sync bool) *writeBatch {
	if b == nil {
		return nil
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.hasSmallBatchLocked() {
		return nil
	}
	b.running = true
	b.batches[0].sync = sync
	b.sealLocked()
	return b.batches[0]
}

// FlushForSync is like Flush before an fsync. If nothing else is dirty and a single request remains, it asks the
// targets to sync that, which saves a round trip.
func (b *Buffer) FlushForSync(ctx context.Context, otherDirty bool) error {
	return b.flushInline(ctx, !otherDirty)
}

// StartFlush is like Flush, but returns a channel that is closed at its end, or nil if there is nothing to flush.
func (b *Buffer) StartFlush() <-chan struct{} {
	if last := b.seal(false); last != nil {
		return last.done
	}
	return nil
}

// Flushed is like StartFlush, but does not hasten the flush.
func (b *Buffer) Flushed() <-chan struct{} {
	if b == nil {
		return nil
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.batches) == 0 {
		return nil
	}
	return b.batches[len(b.batches)-1].done
}

// await waits for a sealed batch, which may be nil. Requests are retried for as long as no call is
// waiting; if the flush stalls, the buffer is discarded so that the call can fail.
func (b *Buffer) await(ctx context.Context, batch *writeBatch) error {
	for {
		if err := b.watch(ctx, batch); err != errFlushTimeout {
			return err
		}

		// The close of a grouped file has succeeded, and a reader or an unlock must not destroy that file by timing
		// out. Its group decides when to give up.
		if b.isGrouped() {
			return errFlushTimeout
		}

		// Keep waiting until run has discarded the batch. Only then does the caller find the error in its cursor.
		b.cancel(errFlushTimeout)
	}
}

// watch is like await, but returns errFlushTimeout if no batch completes in time.
func (b *Buffer) watch(ctx context.Context, batch *writeBatch) error {
	for batch != nil && !periodic.IsClosed(batch.done) {
		select {
		case <-batch.done:
		case <-cmp.Or(b.findOldest(), batch).done: // progress, which restarts the timeout
		case <-time.After(b.shared.timeout):
			return errFlushTimeout
		case <-ctx.Done():
			return ctx.Err()
		case <-b.shared.tasks.Ctx.Done():
			return route.ErrClosed
		}
	}
	return nil
}

// isGrouped reports whether the oldest batch belongs to a [Group]. No other batch can.
func (b *Buffer) isGrouped() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return len(b.batches) > 0 && b.batches[0].isGrouped()
}

func (b *Buffer) findOldest() *writeBatch {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.batches) == 0 {
		return nil
	}
	return b.batches[0]
}

// run flushes batches as they are sealed, until the buffer is empty. The arguments are nil unless it takes over
// a claimed batch: resumed is an attempt for the oldest batch that must be continued, and err the failure of
// one.
func (b *Buffer) run(resumed Attempt, err error) {
	for r := route.NewRetry(route.Forever); ; {
		if err == nil {
			if err = b.sendBatches(resumed); err == nil {
				return
			}
		}

		// A batch has failed, and with it the delegation. Acknowledge no more writes, since they might have to be
		// discarded too. That also fixes the size that Resume is given.
		b.mu.Lock()
		b.stranded = true
		b.sealLocked()
		b.mu.Unlock()

		// A new delegation needs the file's create to be committed, and that commit is waiting for a grouped batch.
		mayResume := !b.isGrouped()

		// Resume succeeds only if no other client has modified the file. Our data is then still the latest, so all
		// unrecorded batches can be sent again, whether or not they had arrived. There is no time limit here: only
		// a call that is waiting gives up, by canceling b.ctx.
		for mayResume && b.ctx.Err() == nil && isResumable(err) {
			if err = r.FollowRedirect(b.ctx, err); err == nil {
				resumed, err = b.Sink.Resume(b.ctx, b.FileSize())
			}
		}
		if err != nil {
			// After a cancellation, its cause, such as a flush timeout, says more than the error that it has
			// provoked.
			b.discard(cmp.Or(context.Cause(b.ctx), err))
			return
		}

		b.mu.Lock()
		b.stranded = false
		b.mu.Unlock()
	}
}

// isResumable reports whether a new delegation may overcome err. A refusal such as ENOSPC is final.
func isResumable(err error) bool {
	return route.IsErrno(err, wire.ErrFenced) || !route.IsDefinitive(err) || err == route.ErrSessionEnded
}

// sentBatch is a batch in flight.
type sentBatch struct {
	*writeBatch
	m      Attempt
	result chan error
}

// sendBatches returns nil once the buffer is retired, or the first error once no request is in flight.
// first, if not nil, is the attempt for the oldest batch.
func (b *Buffer) sendBatches(first Attempt) (err error) {
	var flight []sentBatch // the first len(flight) of b.batches
	for {
		// Start all batches that may be sent now, unless one has failed.
		for next := b.findSendable(len(flight)); next != nil && err == nil; next = b.findSendable(len(flight)) {
			s := sentBatch{next, first, make(chan error, 1)}
			overtakes := len(flight) > 0
			first = nil
			if s.m == nil {
				s.m = b.Sink.Begin()
			}

			// The delegation has ended. Batches in flight may still succeed, and their attempts must be ended, so
			// that is an error only once there are none.
			if s.m == nil && !overtakes {
				return wire.ErrFenced
			} else if s.m == nil {
				break
			}

			// A batch that has filled up is probably followed by another, which we must be free to start. One that
			// was sealed early is not, and sending it here saves a goroutine.
			flight = append(flight, s)
			send := func() { s.result <- s.send(b.ctx, s.m, b.chunkBytes, overtakes) }
			if overtakes || s.isDue() {
				go send()
			} else {
				send()
			}
		}

		// Results are taken oldest first, so that the recorded size never covers a batch that is missing. Even
		// after a failure or a cancellation, we wait for all requests, because the caller may free the pages that
		// they are reading.
		var result chan error
		canceled := b.ctx.Done()
		switch {
		case len(flight) > 0:
			result = flight[0].result
			canceled = nil
		case err != nil:
			return err
		}
		select {
		case <-b.wake:
		case <-canceled:
			return b.ctx.Err()
		case sendErr := <-result:
			var retired bool
			retired, err = b.finishBatch(flight[0], sendErr, err)
			if retired {
				return nil
			}
			flight = flight[1:]
		}
	}
}

// findSendable returns the next batch to send while the n oldest are in flight, or nil if there is none or it must
// wait.
func (b *Buffer) findSendable(n int) *writeBatch {
	b.mu.Lock()
	defer b.mu.Unlock()
	if n == b.sealed || n == b.shared.limits.InFlight {
		return nil
	}

	// Batches in flight can arrive in any order. One that overwrites might be overwritten by older data. And one with
	// holes or appends relies on a request that is marked as in order, which it cannot be while data before it is
	// missing.
	if n > 0 && (!b.batches[n].isStream() || b.batches[n].appends) {
		return nil
	}
	return b.batches[n]
}

// finishBatch handles the result of the oldest batch in flight. earlier is the error of a previous one.
func (b *Buffer) finishBatch(s sentBatch, err, earlier error) (retired bool, _ error) {
	if err == nil && earlier != nil {
		// It is stored, but beyond a gap. Recording it would make the missing batch read as zeros.
		err = earlier
	} else if err == nil && !s.m.Record(s.spans) {
		err = wire.ErrFenced
	}
	s.m.End(err)
	if err != nil {
		return false, cmp.Or(earlier, err)
	}
	return b.remove(1, nil), nil
}

// discard drops all writes after a failure.
func (b *Buffer) discard(err error) {
	// The volume is closing. To the application these errors would mean an interrupted call or a closed file, so
	// they are replaced by one that matches EIO.
	if errors.Is(err, context.Canceled) || err == route.ErrClosed {
		err = route.Unavailable(route.ErrClosed)
	}

	// Only a grouped batch ends with one of these errors. A later write would take it for a reason to retry, and then
	// succeed behind a hole.
	if route.IsErrno(err, wire.ErrFenced) || err == route.ErrSessionEnded {
		err = errGroupFenced
	}

	// Hide the writes before the sink drops its cached size. A stat that followed would otherwise cache their size
	// again, and reads would then continue past the end of the file.
	b.mu.Lock()
	b.lost = true
	b.mu.Unlock()

	// As long as the stranded buffer is in the table, it refuses writes and makes them wait. Afterwards they must find
	// Failing set, or they would start a new buffer without seeing the error, and the sink must have taken back the
	// size, or an append would land behind the lost data. So the removal comes last.
	b.errs.Failing.Store(true)
	b.Sink.Discard(err)
	b.remove(-1, &flushError{err: err})
}

// remove drops the n oldest batches, or all after a failure. It reports whether that retired the buffer.
func (b *Buffer) remove(n int, failure *flushError) (retired bool) {
	// The error is published in the same step in which the batches vanish. A flush that finds nothing to wait for
	// is thus sure to find the error, and a caller that has seen the error no longer sees their size.
	b.mu.Lock()
	if failure != nil {
		n = len(b.batches)
		b.errs.latest.Store(failure)
	}
	removed := b.batches[:n]
	b.batches = b.batches[n:]

	// After a failure this may go negative, which is harmless because the buffer is then retired.
	b.sealed -= n
	for _, batch := range removed {
		b.bytes -= batch.bytes()
		b.shared.bytes.Add(-batch.bytes())
	}

	// Retiring under the lock settles the race with Add: a write either has kept the buffer from being empty, or is
	// refused.
	retired = len(b.batches) == 0
	if retired {
		b.retired = true
		b.retire()
	}
	b.mu.Unlock()

	// The sink takes locks that precede mu. Waiters are woken last, so that a close which has waited for the flush
	// finds the sink's references gone, and is reported as the last one.
	if retired {
		b.cancel(nil)
		b.Sink.Close()
	}
	for _, batch := range removed {
		if failure != nil {
			batch.err = failure.err
		}
		batch.release()
		close(batch.done)
	}
	return retired
}

const (
	// pageBytes is the unit in which buffers take memory. A single size keeps bufpool from fragmenting. The value is a
	// compromise between the waste for a small write and the number of pages in a large one.
	pageBytes = 16 << 10
	// streamBatchBytes is when a batch that continues the file is sent. It then fills a request, and gains nothing
	// more.
	streamBatchBytes = chunkio.MaxPiece
	// Scattered writes wait longer, so that more of them merge or share a request. Such a batch is sent alone, so it
	// may hold as much as a stream has in flight on a small host.
	maxBatchBytes = minInFlight * streamBatchBytes
	// maxBatchSpans bounds the sorted slice into which each write inserts.
	maxBatchSpans = 2048
)

// writeBatch is a set of buffered writes that are sent and recorded together. It is guarded by
// Buffer.mu, and immutable once sealed, except for err.
type writeBatch struct {
	pages     map[int64]*bufpool.Buffer // by file offset / pageBytes
	spans     spans.Set                 // the valid bytes
	base, end int64                     // file size before and after it
	appends   bool                      // it has an append, which must not be torn
	skips     bool                      // a write began past the end of the file; never set together with appends
	sync      bool                      // an fsync is waiting for it alone
	done      chan struct{}             // closed when it has been recorded or discarded
	err       error                     // why it was discarded; set before done is closed
	groupedAt posix.Time                // when it was added to a [Group], or 0
}

func (b *writeBatch) isGrouped() bool { return b.groupedAt != 0 }

func newWriteBatch(eof int64) *writeBatch {
	return &writeBatch{pages: map[int64]*bufpool.Buffer{}, base: eof, end: eof, done: make(chan struct{})}
}

func (b *writeBatch) bytes() int64 { return int64(len(b.pages)) * pageBytes }

// accepts reports whether a write at off can join b. No order of requests would let size recovery
// both cross holes and keep appends whole.
func (b *writeBatch) accepts(off int64, appends bool) bool {
	if appends && b.skips {
		return false
	}

	// A group has counted the batch's space, and has fixed its time.
	if b.isGrouped() {
		return false
	}
	return !b.appends || off <= b.end
}

// add copies p to file offset off, and returns the bytes of memory that this took.
func (b *writeBatch) add(p []byte, off int64, appends bool) int64 {
	before := b.bytes()
	b.spans.Add(off, off+int64(len(p)))
	b.appends = b.appends || appends
	b.skips = b.skips || off > b.end
	b.end = max(b.end, off+int64(len(p)))
	for len(p) > 0 {
		page := b.pages[off/pageBytes]
		if page == nil {
			page = bufpool.Get(pageBytes)
			b.pages[off/pageBytes] = page
		}
		n := copy(page.B[off%pageBytes:], p)
		p = p[n:]
		off += int64(n)
	}
	return b.bytes() - before
}

func (b *writeBatch) release() {
	for _, page := range b.pages {
		page.Release()
	}
}

// isStream reports whether b only continues the file.
func (b *writeBatch) isStream() bool { return len(b.spans) == 1 && b.spans[0][0] == b.base }

func (b *writeBatch) isDue() bool {
	fillsRequest := b.isStream() && (b.end%streamBatchBytes == 0 || b.end-b.base >= streamBatchBytes)
	return fillsRequest || b.bytes() >= maxBatchBytes || len(b.spans) >= maxBatchSpans
}

func (b *writeBatch) overlaps(off, end int64) bool {
	i := sort.Search(len(b.spans), func(i int) bool { return b.spans[i][1] > off })
	return i < len(b.spans) && b.spans[i][0] < end
}

// split returns the requests for b in ascending order. Those from index grows on extend the file.
func (b *writeBatch) split(chunkBytes uint32) (all []chunkio.Write, grows int) {
	all = chunkio.SplitWrites(b.spans, chunkBytes)
	for i := range all {
		all[i].UseReserve = b.isGrouped()
		all[i].Mtime = b.groupedAt
		for _, r := range all[i].Ranges {
			all[i].Body = b.appendData(all[i].Body, r)
		}
	}
	for grows < len(all) && all[grows].Ranges[len(all[grows].Ranges)-1].End <= b.base {
		grows++
	}
	return all, grows
}

func (b *writeBatch) appendData(body [][]byte, r command.Range) [][]byte {
	for off := r.Off; off < r.End; {
		p := b.pages[off/pageBytes].B[off%pageBytes:]
		p = p[:min(int64(len(p)), r.End-off)]
		body = append(body, p)
		off += int64(len(p))
	}
	return body
}

// send stores b so that, if this client dies at any point, size recovery includes no gap and no part of an append.
// Recovery takes the highest end of a request that is marked as in order, and extends it over contiguous data.
// overtakes says that an earlier batch may still be missing.
func (b *writeBatch) send(ctx context.Context, m Attempt, chunkBytes uint32, overtakes bool) error {
	all, grows := b.split(chunkBytes)

	// A single request is atomic, and can carry the sync. Several would each flush a disk.
	if len(all) == 1 {
		all[0].Sync = b.sync
		all[0].OutOfOrder = overtakes
		return m.WriteChunk(ctx, all[0])
	}

	// The requests travel in parallel, so only one of those that extend the file can be in order. Usually that is
	// the first. With appends it is deferred until the others are stored: recovery then finds either a gap at the
	// old end of the file or all of the batch, and never stops within a record.
	inOrder := grows
	deferred := b.appends

	// If the application has left holes, recovery would stop at the first, and cut off stored writes. Then the last
	// request is in order, which vouches for all before it, and so must be deferred too.
	if b.end > b.base && b.spans[len(b.spans)-1][0] > b.base {
		inOrder = len(all) - 1
		deferred = true
	}
	deferred = deferred && len(all)-grows > 1 // otherwise it has nothing to wait for

	group, groupCtx := errgroup.WithContext(ctx)
	group.SetLimit(chunkio.MaxPieces)
	for i := range all {
		if i == inOrder && deferred || groupCtx.Err() != nil {
			continue
		}
		all[i].OutOfOrder = overtakes || i >= grows && i != inOrder

		// A failure keeps further requests from starting, but does not cancel those in flight, whose outcome would
		// then be unknown. Hence ctx, and not groupCtx.
		group.Go(func() error { return m.WriteChunk(ctx, all[i]) })
	}
	if err := group.Wait(); err != nil {
		return err
	}
	if err := ctx.Err(); err != nil { // requests may have been skipped although none has failed
		return err
	}
	if deferred {
		// This need not consider overtakes, since findSendable lets no batch with appends or holes overtake
		// another.
		return m.WriteChunk(ctx, all[inOrder])
	}
	return nil
}
