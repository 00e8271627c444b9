package volume

import (
	"context"
	"io"
	"sync"
	"sync/atomic"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/volume/readahead"
)

const (
	copyBytes  = 4 << 20 // size of one stream buffer
	copyWindow = 4       // buffers in flight
)

// ReadInto copies the file from byte offset start to w, prefetching several buffers. It returns the
// number of bytes written to w, and the error from reading the file or from writing to w.
func (h *Handle) ReadInto(ctx context.Context, w io.Writer, start int64) (n int64, readErr, writeErr error) {
	if err := h.checkIO(ctx, h.readable()); err != nil {
		return 0, err, nil
	}
	var ahead []*readahead.Block
	defer func() {
		for _, b := range ahead {
			b.Release()
		}
	}()
	for pos, next := start, start; ; {
		for size := h.f.size.bytes(); len(ahead) < copyWindow && next < size; {
			end := next + min(copyBytes-next%copyBytes, size-next)
			ahead, next = append(ahead, h.v.readahead.Fetch(ctx, h.ReadAt, next, end)), end
		}
		if len(ahead) == 0 {
			// The file may have grown.
			a, err := h.Stat(ctx)
			if err != nil || a.Size <= pos {
				return pos - start, err, nil
			}
			continue
		}
		data, err := ahead[0].Wait(ctx, pos)
		n, writeErr := w.Write(data)
		pos += int64(n)
		switch {
		case writeErr != nil:
			return pos - start, nil, writeErr
		case n < len(data):
			return pos - start, nil, io.ErrShortWrite
		case err == io.EOF:
			return pos - start, nil, nil // truncated concurrently
		case err != nil:
			return pos - start, err, nil
		}
		ahead[0].Release()
		ahead = ahead[1:]
	}
}

// streamBuffer carries data from an io.Reader to a file. Its sender writes data as soon as it arrives, so a slow
// source does not wait for a full buffer and a fast source produces large writes.
type streamBuffer struct {
	*bufpool.Buffer
	off    int64 // in the file
	order  *writeOrder
	filled atomic.Int64  // bytes read from the source
	grown  chan struct{} // signaled after filled has grown, and closed when it is final
}

// WriteFrom copies r to the file, starting at byte offset base. It returns the length of the prefix
// that was written, any error from r other than io.EOF, and the first write error. The file must
// not have been opened with O_APPEND.
func (h *Handle) WriteFrom(ctx context.Context, r io.Reader, base int64) (n int64, readErr, writeErr error) {
	if err := h.checkIO(ctx, h.writable()); err != nil {
		return 0, nil, err
	}
	order, end := newWriteOrder(base), base
	slots := make(chan struct{}, copyWindow) // semaphore that limits the buffers in use
	var senders sync.WaitGroup
	for readErr == nil && order.precedesFailure(end) {
		slots <- struct{}{}
		p := &streamBuffer{off: end, order: order, grown: make(chan struct{}, 1)}
		p.Buffer = bufpool.Get(copyBytes - int(end%copyBytes))
		senders.Go(func() {
			p.send(ctx, h)
			<-slots
		})
		readErr = p.fill(r)
		end += p.filled.Load()
	}
	if senders.Wait(); order.err != nil {
		end = order.errEnd
	}
	if readErr == io.EOF {
		readErr = nil
	}
	return end - base, readErr, order.err
}

// fill reads from r until p is full or an error occurs.
func (p *streamBuffer) fill(r io.Reader) (err error) {
	defer close(p.grown)
	for free, idle := p.B, 0; err == nil && len(free) > 0 && p.order.precedesFailure(p.off); {
		var n int
		if n, err = r.Read(free); n > 0 {
			free, idle = free[n:], 0
			p.filled.Add(int64(n))
			periodic.Wake(p.grown)
		} else if idle++; err == nil && idle == 100 {
			err = io.ErrNoProgress
		}
	}
	return err
}

// send writes p to h while it is being filled, and then releases it.
func (p *streamBuffer) send(ctx context.Context, h *Handle) {
	defer p.Release()
	var lo, hi int64
	for open := true; open; {
		_, open = <-p.grown
		if lo, hi = hi, p.filled.Load(); lo == hi {
			continue
		}
		if n, err := h.writeInOrder(ctx, h.flag, p.B[lo:hi], p.off+lo, p.order); err != nil {
			p.order.fail(p.off+lo, n, err)
		}
	}
}

// writeOrder lets the consecutive writes of a stream overlap, but extend the file in order, so that
// readers never see a hole where an earlier write is in flight. They also begin in order: otherwise
// one could keep a recalled delegation while it waits for a predecessor that needs a new one.
//
// A nil writeOrder imposes no order.
type writeOrder struct {
	mu      sync.Mutex
	changed sync.Cond
	reached [2]int64 // by stage: all writes below this file offset have reached it
	err     error    // of the failed write at the lowest offset
	errAt   int64    // that offset
	errEnd  int64    // end of the part that it has written

	generation uint64 // of the file when the last recorded write was sent
}

// Stages of a write.
const (
	stageBegun = iota
	stageRecorded
)

func newWriteOrder(start int64) *writeOrder {
	o := &writeOrder{reached: [2]int64{start, start}}
	o.changed.L = &o.mu
	return o
}

// await waits until all writes below off have reached stage, or returns the error of one of them.
func (o *writeOrder) await(stage int, off int64) error {
	if o == nil {
		return nil
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	for o.reached[stage] < off {
		if o.err != nil && o.errAt < off {
			return o.err
		}
		o.changed.Wait()
	}
	return nil
}

func (o *writeOrder) advance(stage int, end int64) {
	if o == nil {
		return
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	o.reached[stage] = max(o.reached[stage], end)
	o.changed.Broadcast()
}

// record advances stageRecorded to end, for a write that was sent in the given generation.
func (o *writeOrder) record(end int64, generation uint64) {
	if o == nil {
		return
	}
	o.mu.Lock()
	o.generation = generation
	o.mu.Unlock()
	o.advance(stageRecorded, end)
}

// isRecorded reports whether all writes below off have been recorded.
func (o *writeOrder) isRecorded(off int64) bool {
	if o == nil {
		return true
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.reached[stageRecorded] >= off
}

// continues reports whether the last recorded write was sent in the given generation.
func (o *writeOrder) continues(generation uint64) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.generation == generation
}

// precedesFailure reports whether all failures so far lie past off.
func (o *writeOrder) precedesFailure(off int64) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.err == nil || off < o.errEnd
}

// fail records that the write at off has failed after n bytes.
func (o *writeOrder) fail(off int64, n int, err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.err == nil || off < o.errAt {
		o.err, o.errAt, o.errEnd = err, off, off+int64(n)
	}
	o.changed.Broadcast()
}
