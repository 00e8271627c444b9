package volume

import (
	"context"
	"io"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
)

const (
	aheadBytes  = 1 << 20         // fetched by one call
	aheadWindow = 8               // calls ahead of the reader
	aheadAfter  = 512 << 10       // bytes read in sequence before anything is fetched ahead,
	aheadReads  = 8               // or calls
	aheadAge    = 1 * time.Second // older data is fetched again
)

// ahead fetches what a sequential reader will ask for next. One goroutine uses it at a time.
type Readahead struct {
	h     *Handle
	next  int64 // where a sequential reader goes on
	run   int64 // bytes read in sequence
	reads int   // calls that did so
	queue []*fetch
	asked time.Time // when the file was last found to have a writer
}

// NewReadahead returns a Readahead for h. The caller must call Discard when done with it.
func NewReadahead(h *Handle) Readahead { return Readahead{h: h} }

// fetch is a part of the file on its way, or here.
type fetch struct {
	h       *Handle
	off     int64
	buf     *bufpool.Buffer
	n       int // bytes in buf once done is closed
	err     error
	done    chan struct{}
	cancel  context.CancelFunc
	begun   time.Time
	changes uint64 // of the inode's data by this client until then
}

// newFetch begins to read n bytes at off. The caller releases it.
func newFetch(ctx context.Context, h *Handle, off int64, n int) *fetch {
	h.v.aheadBytes.Add(int64(n))
	f := &fetch{h: h, off: off, buf: bufpool.Get(n), done: make(chan struct{}), begun: time.Now(), changes: h.f.changes.Load()}
	ctx, f.cancel = context.WithCancel(ctx)
	f.buf.Retain()
	go func() {
		defer f.buf.Release()
		defer close(f.done)
		f.n, f.err = h.ReadAt(ctx, f.buf.B, off)
	}()
	return f
}

func (f *fetch) release() {
	f.cancel()
	f.h.v.aheadBytes.Add(-int64(len(f.buf.B)))
	f.buf.Release()
}

// wait returns the bytes from off on once they are here.
func (f *fetch) wait(ctx context.Context, off int64) ([]byte, error) {
	select {
	case <-f.done:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	return f.buf.B[min(off-f.off, int64(f.n)):f.n], f.err
}

// read fills p, or a part of it, from byte off.
func (a *Readahead) Read(ctx context.Context, p []byte, off int64) (int, error) {
	if err := a.h.data(ctx, a.h.readable()); err != nil || len(p) == 0 {
		return 0, err
	}
	if off != a.next {
		a.Discard()
		a.run, a.reads = 0, 0
	}
	n, status, err := a.take(ctx, p, off)
	if n == 0 && err == nil {
		n, err = a.direct(ctx, p, off)
	}
	a.h.v.fetched.Done(status, int64(n))
	a.next = off + int64(n)
	a.run += int64(n)
	a.reads++
	return n, err
}

// direct reads without what was fetched. It may give less than there is.
func (a *Readahead) direct(ctx context.Context, p []byte, off int64) (int, error) {
	a.Discard()
	if size := a.h.f.size.Load(); off < size {
		p = p[:min(int64(len(p)), size-off)]
	}
	return a.h.ReadAt(ctx, p, off)
}

// take serves p from what was fetched ahead, and fetches on. It returns 0 and no error when there is nothing, and why.
func (a *Readahead) take(ctx context.Context, p []byte, off int64) (int, zones.CacheStatus, error) {
	switch {
	case len(p) >= 2*aheadBytes || a.h.flag&syscall.O_DIRECT != 0:
		return 0, zones.Bypass, nil
	case a.run < aheadAfter && a.reads < aheadReads:
		return 0, zones.Scarce, nil
	case a.written(ctx):
		return 0, zones.Updating, nil
	}
	a.fetchOn(ctx, off)
	if len(a.queue) == 0 {
		return 0, zones.Miss, nil // the file ends here
	}
	f := a.queue[0]
	data, err := f.wait(ctx, off)
	if len(data) == 0 || f.changes != a.h.f.changes.Load() || time.Since(f.begun) > aheadAge {
		a.Discard()
		return 0, zones.Expired, ctx.Err() // the direct read tells what is the matter
	}
	n := copy(p, data)
	if n == len(data) && (err == nil || err == io.EOF) {
		f.release()
		a.queue = a.queue[1:]
	}
	return n, zones.Hit, nil
}

// written reports whether someone has the file open for writing. It asks again from time to time when that was so: a file
// that was just written remains so for a moment.
func (a *Readahead) written(ctx context.Context) bool {
	if a.h.f.writing.Load() && time.Since(a.asked) > aheadAge/10 {
		_, _ = a.h.stat(ctx) // the read itself tells of errors
		a.asked = time.Now()
	}
	return a.h.f.writing.Load()
}

// fetchOn keeps the window full up to the end that is known.
func (a *Readahead) fetchOn(ctx context.Context, off int64) {
	if l := len(a.queue); l > 0 {
		off = a.queue[l-1].off + int64(len(a.queue[l-1].buf.B))
	}
	for size := a.h.f.size.Load(); len(a.queue) < aheadWindow && off < size; {
		n := min(aheadBytes-off%aheadBytes, size-off)
		a.queue = append(a.queue, newFetch(ctx, a.h, off, int(n)))
		off += n
	}
}

// drop gives up what was fetched.
func (a *Readahead) Discard() {
	for _, f := range a.queue {
		f.release()
	}
	a.queue = nil
}
