package readahead

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/volume/route"
)

// These limits are judgments.
const (
	// A smaller block would not repay its request and goroutine. The largest is what one request carries.
	minBlockBytes, maxBlockBytes = 256 << 10, 4 << 20
	// maxWindowBytes keeps several targets busy for one reader.
	maxWindowBytes = 4 * maxBlockBytes
	// maxBlocks bounds the requests for a file whose chunks are smaller than minBlockBytes.
	maxBlocks = maxWindowBytes / minBlockBytes

	// Prefetching begins after this many reads. A run that begins at the start of a file is likely to continue. One
	// that begins elsewhere may be a single large read that the kernel has split.
	minReadsFromStart = 4
	minReads          = 24
	// maxReorder is how many read sizes from the expected offset still count as sequential. The kernel's requests
	// are served in parallel, so they can swap places.
	maxReorder = 4

	// idleTime is the period of the check for idleness, so an unused window keeps its data for one to two times as
	// long. With much less, a reader that computes between reads would lose its window each time.
	idleTime = 2 * time.Second
)

// File describes the file when a read begins.
type File struct {
	Read             ReadFunc
	Size, ChunkBytes int64
	Version          [2]uint64     // data that was prefetched under another version is discarded
	MaxAge           time.Duration // older data is discarded too, unless this is 0
}

// Window follows one sequential reader. The zero value is ready, and safe for concurrent use.
type Window struct {
	mu          sync.Mutex // guards all fields, and is not held while a reader waits for a block
	start, next int64      // range of the current run
	reads       int        // in that run
	bytes       int64      // of those reads

	pool    *Pool     // nil unless the window is prefetching
	blocks  []*block  // by offset
	version [2]uint64 // of the blocks
	idle    *time.Timer
	used    bool // a read has used the window since the idle timer was set
}

// Observe records a read of n bytes at off. If it returns true, the caller should try [Window.Read].
func (w *Window) Observe(off int64, n int) (sequential bool) {
	w.mu.Lock()
	defer w.mu.Unlock()

	// A read far from the expected offset is a seek and starts a new run, unless it has only skipped to data that
	// we have prefetched.
	slack := maxReorder * int64(n)
	if gap := off - w.next; max(gap, -gap) > slack && w.find(off) == nil {
		w.restart(off)
	}

	// Only progress counts, so reading one place again and again is not a run.
	if end := off + int64(n); end > w.next {
		w.next = end
		w.reads++
	}

	// Blocks behind the reader are kept for as long as a reordered request may still need them.
	for len(w.blocks) > 0 && w.blocks[0].end <= off-slack {
		w.blocks[0].Release()
		w.blocks = slices.Delete(w.blocks, 0, 1)
	}

	// The slack also admits a rank that reads every second or fourth record of a shared file. Prefetching would
	// make each rank fetch the records of all, so a run must have read three quarters of its range.
	w.bytes += int64(n)
	if 4*w.bytes < 3*(w.next-w.start) {
		return false
	}
	return w.reads >= minReads || w.start == 0 && w.reads >= minReadsFromStart
}

// Read copies what has been prefetched at off to p, and prefetches more. The caller reads the rest by itself, and
// thus finds the end of the file and corrupt data. Read fails only if ctx ends, or if it has waited in vain for an
// unavailable chunk, for which the caller would only wait again.
func (w *Window) Read(ctx context.Context, pool *Pool, f *File, p []byte, off int64) (n int, err error) {
	for n < len(p) {
		b := w.acquire(pool, f, off+int64(n))
		if b == nil {
			break
		}
		waited := !periodic.IsClosed(b.done)
		data, err := b.Wait(ctx, off+int64(n))
		n += copy(p[n:], data)
		b.Release()
		if len(data) > 0 {
			continue
		}

		// The block has nothing at this offset. Its error may be old, so the caller normally tries for itself. But
		// if we have just waited for the timeout, that would double the time until the read fails.
		if waited && errors.Is(err, route.ErrUnavailable) {
			return n, err
		}
		return n, ctx.Err()
	}
	return n, nil
}

// acquire refills the window, and returns a reference to the block at off, if any.
func (w *Window) acquire(pool *Pool, f *File, off int64) *block {
	w.mu.Lock()
	defer w.mu.Unlock()

	// If the file has changed, or the reader is too slow to use the data while it is fresh, the same would probably
	// happen to new blocks. So the run must prove itself again.
	b := w.find(off)

	// A window without a pool has prefetched nothing, and has no version to compare.
	changed := w.pool != nil && w.version != f.Version
	tooOld := b != nil && f.MaxAge > 0 && time.Since(b.started) > f.MaxAge
	if changed || tooOld {
		w.restart(w.next)
		return nil
	}

	// A window counts toward the pool's shares only while it prefetches. Marking it as used is cheaper than
	// resetting the timer for each read.
	w.used = true
	if w.pool == nil {
		w.pool = pool
		w.version = f.Version
		w.idle = time.AfterFunc(idleTime, w.expire)
		pool.windows.Add(1)
	}
	w.fill(f)

	// The caller waits and copies without the lock. Its reference keeps the block alive if another read discards
	// the window meanwhile.
	b = w.find(off)
	if b != nil {
		b.refs.Add(1)
	}
	return b
}

func (w *Window) find(off int64) *block {
	for _, b := range w.blocks {
		if b.off <= off && off < b.end {
			return b
		}
	}
	return nil
}

// fill prefetches in proportion to the length of the run, which bounds the share that is wasted when it ends.
func (w *Window) fill(f *File) {
	// A run from the start of the file probably reads all of it, so its window opens fast. One from elsewhere may
	// be a rank's slice, beyond which all is wasted. Equal shares keep the first readers from taking the whole
	// pool.
	ahead := (w.next - w.start) / 4
	if w.start == 0 {
		ahead = 2 * min(w.next, maxWindowBytes)
	}
	share := PoolBytes / w.pool.windows.Load() / 2 // the rest is for the blocks that are being read
	ahead = max(min(ahead, maxWindowBytes, share), minBlockBytes)

	off := w.next
	if n := len(w.blocks); n > 0 {
		off = max(off, w.blocks[n-1].end)
	}
	for off < f.Size && off-w.next < ahead && len(w.blocks) < maxBlocks {
		// Take the largest aligned block of which two fit into the window, so that one arrives while the other is
		// read. Sizes differ by factors of four, because the buffer pool keeps each size's memory apart.
		step := int64(maxBlockBytes)
		inChunk := off % f.ChunkBytes
		for step > minBlockBytes && (2*step > ahead || inChunk%step != 0) {
			step /= 4
		}

		// A block that spanned chunks would make readers of one wait for the node of another. If the pool is full,
		// we do not wait: the reader can always read for itself.
		n := min(step-inChunk%step, f.ChunkBytes-inChunk, f.Size-off)

		// The test is not atomic with the charge in fetch, so concurrent windows can exceed the limit by a block
		// each.
		if w.pool.bytes.Load()+n > PoolBytes {
			return
		}
		w.blocks = append(w.blocks, w.pool.fetch(f.Read, off, off+n))
		off += n
	}
}

// expire frees the memory of a reader that has stopped, unless it is waiting for a block.
func (w *Window) expire() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.used || slices.ContainsFunc(w.blocks, func(b *block) bool { return b.refs.Load() > 1 }) {
		w.used = false
		w.idle.Reset(idleTime)
		return
	}
	w.restart(w.next)
}

// restart discards the blocks and begins an empty run at off.
func (w *Window) restart(off int64) {
	w.discard()
	w.start = off
	w.next = off
	w.reads = 0
	w.bytes = 0
}

// Discard cancels the prefetches and frees their memory. The window remains usable.
func (w *Window) Discard() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.discard()
}

func (w *Window) discard() {
	if w.pool == nil {
		return
	}
	for _, b := range w.blocks {
		b.Release()
	}
	w.idle.Stop()
	w.pool.windows.Add(-1)
	w.pool = nil
	w.blocks = nil
	w.used = false
}
