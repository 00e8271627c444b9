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

const (
	minBlockBytes, maxBlockBytes = 256 << 10, 4 << 20
	maxWindowBytes, maxBlocks    = 16 << 20, 64

	// A run that begins at the start of a file is likely to continue. One that begins elsewhere may be a single
	// large read that the kernel has split.
	minReadsFromStart, minReads = 4, 24
	// maxReorder is how many read sizes from the expected offset still count as sequential. The kernel's requests
	// are served in parallel, so they can swap places.
	maxReorder = 4
	// idleTime is how long an unused window keeps its data at least, and half of how long at most.
	idleTime = 2 * time.Second
)

// File describes the file when a read begins.
type File struct {
	Read             ReadFunc
	Size, ChunkBytes int64
	Version          [2]uint64     // data that was prefetched under another one is discarded
	MaxAge           time.Duration // so is older data, unless this is 0
}

// Window follows one sequential reader. The zero value is ready, and safe for concurrent use.
type Window struct {
	mu          sync.Mutex
	start, next int64 // range of the current run
	reads       int   // in that run
	bytes       int64 // of those reads

	pool    *Pool     // nil unless the window is prefetching
	blocks  []*block  // by offset
	version [2]uint64 // of the blocks
	idle    *time.Timer
	used    bool // since the timer was set
}

// Observe records a read of n bytes at off. If it returns true, the caller should try [Window.Read].
func (w *Window) Observe(off int64, n int) (sequential bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	slack := maxReorder * int64(n)
	if gap := off - w.next; max(gap, -gap) > slack && w.find(off) == nil {
		w.discard()
		w.start = off
		w.next = off
		w.reads = 0
		w.bytes = 0
	}
	if end := off + int64(n); end > w.next {
		w.next = end
		w.reads++
	}
	for len(w.blocks) > 0 && w.blocks[0].end <= off-slack {
		w.blocks[0].Release()
		w.blocks = slices.Delete(w.blocks, 0, 1)
	}
	w.bytes += int64(n)
	if 4*w.bytes < 3*(w.next-w.start) {
		return false // the gaps are other ranks' records
	}
	return w.reads >= minReads || w.start == 0 && w.reads >= minReadsFromStart
}

// Read copies what has been prefetched at off to p, and prefetches more. The caller reads the rest by itself, and
// thus finds the end of the file and corrupt data. Read fails only with ctx, or if it has waited for an unavailable
// chunk, which a retry would do again.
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
	if b := w.find(off); w.pool != nil && w.version != f.Version ||
		b != nil && f.MaxAge > 0 && time.Since(b.started) > f.MaxAge {
		w.discard()
		w.start = w.next
		w.reads = 0
		w.bytes = 0
		return nil
	}
	w.used = true
	if w.pool == nil {
		w.pool, w.version, w.idle = pool, f.Version, time.AfterFunc(idleTime, w.expire)
		pool.windows.Add(1)
	}
	w.fill(f)
	b := w.find(off)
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
		// Few sizes, because the buffer pool keeps each one's memory apart.
		step := int64(maxBlockBytes)
		inChunk := off % f.ChunkBytes
		for step > minBlockBytes && (2*step > ahead || inChunk%step != 0) {
			step /= 4
		}
		// A block that spanned chunks would make readers of one wait for the node of another.
		n := min(step-inChunk%step, f.ChunkBytes-inChunk, f.Size-off)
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
	w.discard()
	w.start = w.next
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
