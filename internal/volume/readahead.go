package volume

import (
	"context"
	"io"
	"maps"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/metacache"
	"github.com/benchfs/benchfs/internal/volume/wait"
)

const (
	readaheadBytes    = 1 << 20         // size of one prefetch
	readaheadWindow   = 8               // prefetches queued ahead of the reader
	readaheadMinBytes = 512 << 10       // sequential bytes that trigger readahead
	readaheadMinReads = 8               // sequential reads that trigger readahead
	readaheadMaxAge   = 1 * time.Second // older prefetched data is discarded
)

// Readahead detects sequential reads of a file and prefetches the data that follows. It is not safe
// for concurrent use.
type Readahead struct {
	h        *Handle
	next     int64       // offset of the next sequential read
	seqBytes int64       // bytes read sequentially so far
	seqReads int         // number of those reads
	queue    []*prefetch // consecutive, by offset
	lastStat time.Time   // last time the leader was queried for writers
}

// NewReadahead returns a Readahead for h. The caller must call Discard when done with it.
func NewReadahead(h *Handle) Readahead { return Readahead{h: h} }

// prefetch is an in-flight or completed background read.
type prefetch struct {
	held    *atomic.Int64 // counts the bytes of buf
	off     int64
	buf     *bufpool.Buffer
	n       int // valid bytes in buf, once done is closed
	err     error
	done    chan struct{}
	cancel  context.CancelFunc
	start   time.Time
	changes uint64 // inode.changes when the read started
}

// startPrefetch starts reading n bytes at off. The caller must release the result.
func startPrefetch(ctx context.Context, h *Handle, off int64, n int) *prefetch {
	h.v.prefetchBytes.Add(int64(n))
	f := &prefetch{held: &h.v.prefetchBytes, off: off, buf: bufpool.Get(n), done: make(chan struct{})}
	f.start, f.changes = time.Now(), h.f.changes.Load()
	ctx, f.cancel = context.WithCancel(ctx)
	f.buf.Retain()
	go func() {
		defer f.buf.Release()
		defer close(f.done)
		f.n, f.err = h.ReadAt(ctx, f.buf.B, off)
	}()
	return f
}

func (f *prefetch) release() {
	f.cancel()
	f.held.Add(-int64(len(f.buf.B)))
	f.buf.Release()
}

// wait waits for the read to complete and returns its data from file offset off.
func (f *prefetch) wait(ctx context.Context, off int64) ([]byte, error) {
	if err := wait.Closed(ctx, f.done); err != nil {
		return nil, err
	}
	return f.buf.B[min(off-f.off, int64(f.n)):f.n], f.err
}

// Read reads up to len(p) bytes at byte offset off. It may return fewer without an error.
func (a *Readahead) Read(ctx context.Context, p []byte, off int64) (int, error) {
	if err := a.h.checkIO(ctx, a.h.readable()); err != nil || len(p) == 0 {
		return 0, err
	}
	if off != a.next {
		a.Discard()
		a.seqBytes, a.seqReads = 0, 0
	}
	n, status, err := a.readPrefetched(ctx, p, off)
	if n == 0 && err == nil {
		a.Discard()
		if size := a.h.f.size.bytes(); off < size {
			p = p[:min(int64(len(p)), size-off)]
		}
		n, err = a.h.ReadAt(ctx, p, off)
	}
	a.h.v.readaheadStats.Record(status, int64(n))
	a.next = off + int64(n)
	a.seqBytes += int64(n)
	a.seqReads++
	return n, err
}

// readPrefetched serves p from prefetched data and refills the window. If it cannot, it returns 0,
// a nil error and a cache status that gives the reason.
func (a *Readahead) readPrefetched(ctx context.Context, p []byte, off int64) (int, zones.CacheStatus, error) {
	switch {
	case len(p) >= 2*readaheadBytes || a.h.flag&syscall.O_DIRECT != 0:
		return 0, zones.Bypass, nil
	case a.seqBytes < readaheadMinBytes && a.seqReads < readaheadMinReads:
		return 0, zones.Scarce, nil
	case a.hasWriter(ctx):
		return 0, zones.Updating, nil
	}
	a.fillWindow(ctx, off, readaheadWindow, readaheadBytes)
	if len(a.queue) == 0 {
		return 0, zones.Miss, nil // end of file
	}
	f := a.queue[0]
	data, err := f.wait(ctx, off)
	if len(data) == 0 || f.changes != a.h.f.changes.Load() || time.Since(f.start) > readaheadMaxAge {
		a.Discard()
		return 0, zones.Expired, ctx.Err() // the direct read reports any I/O error
	}
	n := copy(p, data)
	if n == len(data) && (err == nil || err == io.EOF) {
		f.release()
		a.queue = a.queue[1:]
	}
	return n, zones.Hit, nil
}

// hasWriter reports whether any client has the file open for writing. A positive result is
// rechecked periodically, because closes reach the leader with a short delay.
func (a *Readahead) hasWriter(ctx context.Context) bool {
	if a.h.f.writing.Load() && time.Since(a.lastStat) > readaheadMaxAge/10 {
		_, _ = a.h.getAttr(ctx, sizeOnly) // the read itself reports errors
		a.lastStat = time.Now()
	}
	return a.h.f.writing.Load()
}

// fillWindow queues up to window prefetches of step bytes each, within the known file size.
func (a *Readahead) fillWindow(ctx context.Context, off int64, window int, step int64) {
	if l := len(a.queue); l > 0 {
		off = a.queue[l-1].off + int64(len(a.queue[l-1].buf.B))
	}
	for size := a.h.f.size.bytes(); len(a.queue) < window && off < size; {
		n := min(step-off%step, size-off)
		a.queue = append(a.queue, startPrefetch(ctx, a.h, off, int(n)))
		off += n
	}
}

// Discard cancels all prefetches and releases their buffers. The Readahead remains usable.
func (a *Readahead) Discard() {
	for _, f := range a.queue {
		f.release()
	}
	a.queue = nil
}

const (
	maxSmallFileBytes = 256 << 10
	smallFileWindow   = 16 // files prefetched ahead of a scan
	maxSmallFiles     = 64 // prefetched and not yet read
	smallFileMaxAge   = time.Second
)

// smallFiles holds the contents of files that a scan of their directory is about to read.
type smallFiles struct {
	mu    sync.Mutex
	files map[posix.Ino]*smallFile
}

type smallFile struct {
	attr  posix.Attr // before the read
	start time.Time
	done  chan struct{}
	data  []byte // valid once done is closed; nil if the read has failed
}

// readSmallFile serves a read of a whole file from prefetched data, and prefetches the files that are
// likely to follow. It returns 0 if the caller must read from the targets.
func (h *Handle) readSmallFile(ctx context.Context, p []byte) int {
	s := h.v.findCachingSession()
	if s == nil || h.writable() || h.flag&syscall.O_DIRECT != 0 || h.account.IsLimited() {
		return 0
	}
	f := s.small.advance(s, h.attr.Ino, s.Cache.RecordRead(h.attr.Ino, smallFileWindow))
	if f == nil || wait.Closed(ctx, f.done) != nil {
		return 0
	}
	// Any write since the first attributes has left a trace in the second.
	now, ok := h.v.CachedEntry(command.At{Dir: h.attr.Ino})
	if !ok || f.data == nil || now.Attr.Writing || now.Attr.DataVersion != f.attr.DataVersion ||
		now.Attr.Size != f.attr.Size {
		return 0
	}
	n := copy(p, f.data)
	h.v.Data.ReadBytes.Add(uint64(n))
	h.v.readaheadStats.Record(zones.Hit, int64(n))
	return n
}

// advance starts to read the next files, and removes and returns the prefetch of ino, if any.
func (t *smallFiles) advance(s *sessionState, ino posix.Ino, next []metacache.Inode) *smallFile {
	t.mu.Lock()
	defer t.mu.Unlock()
	current := t.files[ino]
	delete(t.files, ino)
	if len(t.files) >= maxSmallFiles {
		maps.DeleteFunc(t.files, func(_ posix.Ino, f *smallFile) bool {
			return time.Since(f.start) > smallFileMaxAge && periodic.IsClosed(f.done)
		})
	}
	if len(next) > smallFileWindow/2 && t.files[next[smallFileWindow/2].Attr.Ino] != nil {
		return current // refill in bursts, whose requests share system calls
	}
	for _, in := range next {
		a := in.Attr
		if t.files[a.Ino] == nil && !a.Writing && a.Size <= maxSmallFileBytes && len(t.files) < maxSmallFiles {
			f := &smallFile{attr: a, start: time.Now(), done: make(chan struct{})}
			if s.tasks.Go(func() { f.read(s.Ctx, s.Data.NewFile(a.Ino, in.Layout)) }) {
				t.files[a.Ino] = f
			}
		}
	}
	return current
}

// read leaves holes and errors to the read that needs the data.
func (f *smallFile) read(ctx context.Context, from *chunkio.File) {
	defer close(f.done)
	data := make([]byte, f.attr.Size)
	source := chunkio.Source{File: from, Generation: f.attr.Generation}
	if hasGaps, err := source.ReadStored(ctx, data, 0); err == nil && !hasGaps {
		f.data = data
	}
}
