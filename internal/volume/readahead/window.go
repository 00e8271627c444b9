package readahead

import (
	"context"
	"errors"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/route"
)

// idleTime is the period of the check for idleness, so an unused window keeps its data for one to two times as long.
// With much less, a reader that computes between reads would lose its window each time.
const idleTime = 2 * time.Second

// File describes the file when a read begins.
type File struct {
	Read             ReadFunc
	Size, ChunkBytes int64
	Version          Version
}

// Version is the state of a file's data. What was prefetched under another one is discarded.
type Version struct {
	Committed uint64        // the data version at the leader
	Local     uint64        // counts this client's changes, which reach the leader later
	Writers   uint64        // counts the times that a writer was seen, whose changes also reach it later
	MaxAge    time.Duration // how long data stays valid under this version; 0 means forever
	Stub      posix.Stub    // of a released file, whose contents it alone identifies
}

// Loan receives the result of a read in place of the caller's buffer, which saves a copy. It stays empty unless one
// block has all of the bytes.
type Loan struct {
	Data   []byte          // read-only
	Buffer *bufpool.Buffer // holds Data; the caller must release it
}

// Cancel releases the buffer, if any, and leaves l empty. l may be nil.
func (l *Loan) Cancel() {
	if l != nil {
		l.Buffer.Release()
		*l = Loan{}
	}
}

// Window prefetches for all readers of one file. The zero value is ready, and safe for concurrent use. All calls must
// pass the same pool.
type Window struct {
	readers atomic.Int32 // calls of Read in progress

	mu      sync.Mutex // guards the fields below, and is not held while a reader waits for a block
	policy  policy
	blocks  map[extent]*block // those of the policy
	version Version           // of the blocks
	arrived time.Time         // the latest time of completion among the blocks that have been read
	reach   int64             // estimateReach of the block that was read last, or 0

	pool *Pool // nil unless there are blocks
	idle *time.Timer
	used bool // a read has used the window since the idle timer was set
}

// newExtent cuts a read that would overflow.
func newExtent(off int64, n int) extent { return extent{off, off + min(int64(n), math.MaxInt64-off)} }

// Observe reports whether the caller should pass a read of n bytes at off to [Window.Read]. If not, it records the
// read itself. That spares random reads the work of describing the file.
func (w *Window) Observe(pool *Pool, off int64, n int) bool {
	if n == 0 {
		return false
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	read := newExtent(off, n)
	if w.policy.mayPrefetch(read) {
		return true
	}
	w.policy.record(read, pool.Limits)
	w.release(w.policy.evict(pool.Limits))
	return false
}

// Skip replaces Read if the caller cannot tell which version is current. It discards the blocks, but keeps following
// the streams.
func (w *Window) Skip(pool *Pool, off int64, n int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.policy.record(newExtent(off, n), pool.Limits)
	w.release(w.policy.evictAll())
}

// Read copies what has been prefetched at off to p, or lends it if loan is not nil, and prefetches more. The caller
// reads the rest by itself, and thus finds the end of the file and corrupt data. Read fails only if ctx ends, or if it
// has waited in vain for an unavailable chunk, for which the caller would only wait again.
func (w *Window) Read(ctx context.Context, pool *Pool, f *File, p []byte, off int64, loan *Loan) (n int, err error) {
	w.readers.Add(1)
	defer w.readers.Add(-1)
	began := time.Now()
	blocks := w.acquire(pool, f, newExtent(off, len(p)))
	defer func() {
		for _, b := range blocks {
			b.Release()
		}
	}()
	for _, b := range blocks {
		data, err := b.Wait(ctx, off+int64(n))
		if !periodic.IsClosed(b.done) {
			return n, err
		}
		w.recordArrival(b)
		if loan != nil && n == 0 && len(data) >= len(p) {
			*loan = Loan{Data: data[:len(p)], Buffer: b.buf.Retain()}
			return len(p), nil
		}
		n += copy(p[n:], data)
		if n == len(p) || off+int64(n) == b.end {
			continue
		}

		// The block has ended early. Its error may be old, so the caller normally tries for itself. But if we have
		// just waited for the timeout, that would double the time until the read fails. A caller that has missed more
		// than a tenth of the block's attempt has not had its time, and the node may only be busy.
		waited := began.Sub(b.started) < b.took/10
		if waited && errors.Is(err, route.ErrUnavailable) {
			return n, err
		}
		return n, ctx.Err()
	}
	return n, nil
}

// recordArrival estimates the node's speed from a complete block that is being read.
func (w *Window) recordArrival(b *block) {
	w.mu.Lock()
	defer w.mu.Unlock()

	// The node may have served b before the blocks that precede it. Its own time would then count their bytes but not
	// their transfer, and a slow node would get ever more requests.
	if arrived := b.started.Add(b.took); arrived.After(w.arrived) {
		w.arrived = arrived
	}
	w.reach = estimateReach(b.queued, w.arrived.Sub(b.started))
}

// acquire records a read, refills the window, and returns references to the blocks that cover a prefix of the read.
func (w *Window) acquire(pool *Pool, f *File, read extent) (found []*block) {
	w.mu.Lock()
	defer w.mu.Unlock()

	// If the file has changed, the same would probably happen to new blocks. So streams must prove themselves again.
	if w.pool != nil && w.version != f.Version {
		w.discard()
		return nil
	}
	isExpired := func(e extent) bool {
		return f.Version.MaxAge > 0 && time.Since(w.blocks[e].started) > f.Version.MaxAge
	}
	w.used = true // cheaper than resetting the timer
	w.policy.record(read, pool.Limits)
	for off := read.off; off < read.end; {
		e, ok := w.policy.findBlock(off)
		if !ok {
			break
		}

		// This reader is too slow to use data while it is fresh, which says nothing about the others. Expired blocks
		// go even if another stream wants them, or they would stop each reader that passes.
		if isExpired(e) {
			w.policy.dropStream(0)
			w.release(w.policy.evictIf(isExpired))
			w.release(w.policy.evict(pool.Limits))
			return nil
		}
		found = append(found, w.blocks[e])
		off = e.end
	}

	// The caller waits and copies without the lock. Its references keep the blocks alive if they are evicted, as one
	// is below if this read reaches its end.
	for _, b := range found {
		b.refs.Add(1)
	}
	w.fill(pool, f, read)
	w.release(w.policy.evict(pool.Limits))
	return found
}

// fill starts the blocks that the policy asks for after a read.
func (w *Window) fill(pool *Pool, f *File, read extent) {
	// Equal shares keep the first files from taking the whole pool. The free memory is not read atomically with the
	// charge in fetch, so windows that plan at the same moment can exceed the limit by what they add.
	windows := pool.windows.Load()
	if w.pool == nil {
		windows++
	}
	added := w.policy.plan(budget{
		Limits: pool.Limits, fileBytes: f.Size, chunkBytes: f.ChunkBytes,
		share: pool.PoolBytes / windows, free: pool.PoolBytes - pool.bytes.Load(), reach: w.reach,
	})
	if len(added) > 0 && w.pool == nil {
		w.pool = pool
		w.blocks = map[extent]*block{}
		w.version = f.Version
		w.idle = time.AfterFunc(idleTime, w.expire)
		pool.windows.Add(1)
	}
	for _, e := range added {
		queued := e.length() + w.countPending(extent{read.off, e.off})
		w.blocks[e] = pool.fetch(f.Read, e)
		w.blocks[e].queued = queued
	}
}

// countPending returns the bytes of the blocks in a range that have yet to arrive.
func (w *Window) countPending(within extent) (bytes int64) {
	for e, b := range w.blocks {
		if e.overlaps(within) && !periodic.IsClosed(b.done) {
			bytes += e.length()
		}
	}
	return bytes
}

// release drops blocks. With the last one, the window gives up its share of the pool.
func (w *Window) release(evicted []extent) {
	for _, e := range evicted {
		w.blocks[e].Release()
		delete(w.blocks, e)
	}
	if w.pool != nil && len(w.blocks) == 0 {
		w.idle.Stop()
		w.pool.windows.Add(-1)
		w.pool = nil
	}
}

// expire frees the memory of a file whose readers have stopped, unless they are waiting for a block.
func (w *Window) expire() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.pool == nil {
		return
	}
	if w.used || w.readers.Load() > 0 {
		w.used = false
		w.idle.Reset(idleTime)
		return
	}
	w.discard()
}

// Open tells a new window how the file with the given ID was read before, if the pool remembers that. The window must
// not be in use yet.
func (w *Window) Open(pool *Pool, file uint64) {
	slot := pool.findHistory(file)
	if h := slot.Load(); h != nil && h.file == file && slot.CompareAndSwap(h, nil) {
		w.policy = h.policy
	}
}

// Close cancels the prefetches and frees their memory. Reads that race with it may still use the window.
func (w *Window) Close(pool *Pool, file uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.release(w.policy.evictAll())
	if w.policy.closeStreams() {
		pool.findHistory(file).Store(&history{file, w.policy})
	}
	w.policy = policy{}
}

func (w *Window) discard() {
	w.release(w.policy.evictAll())
	w.policy.streams = nil
}
