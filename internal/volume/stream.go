package volume

import (
	"context"
	"io"
	"math"
	"sync"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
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
	ahead := NewReadahead(h)
	defer ahead.Discard()
	for pos := start; ; {
		if ahead.fillWindow(ctx, pos, copyWindow, copyBytes); len(ahead.queue) == 0 {
			// The file may have grown.
			a, err := h.Stat(ctx)
			if err != nil || a.Size <= pos {
				return pos - start, err, nil
			}
			continue
		}
		data, err := ahead.queue[0].wait(ctx, pos)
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
		ahead.queue[0].release()
		ahead.queue = ahead.queue[1:]
	}
}

// stream pipelines data from an io.Reader to a file. Each buffer has one sender goroutine that
// writes data as soon as it arrives, so a slow source does not wait for a full buffer and a fast
// source produces large writes.
type stream struct {
	ctx      context.Context
	h        *Handle
	base     int64 // file offset at which the stream starts
	order    *writeOrder
	progress *chunkio.Progress
	slots    chan struct{} // semaphore that limits the buffers in use
}

// streamBuffer is one buffer of a stream.
type streamBuffer struct {
	buf *bufpool.Buffer
	off int // offset in the stream

	mu      sync.Mutex
	filled  int  // bytes read from the source
	sent    int  // bytes taken by the sender
	sending bool // a sender goroutine is running
	closed  bool // no more data will be added
}

// WriteFrom copies r to the file, starting at byte offset base. It returns the length of the prefix
// that was written, any error from r other than io.EOF, and the first write error. The file must
// not have been opened with O_APPEND.
func (h *Handle) WriteFrom(ctx context.Context, r io.Reader, base int64) (n int64, readErr, writeErr error) {
	if err := h.checkIO(ctx, h.writable()); err != nil {
		return 0, nil, err
	}
	s := &stream{ctx: ctx, h: h, base: base, slots: make(chan struct{}, copyWindow)}
	s.order, s.progress = newWriteOrder(base), chunkio.NewProgress(math.MaxInt)
	total := 0
	for readErr == nil && s.progress.PrecedesFailure(total) {
		s.slots <- struct{}{}
		p := &streamBuffer{buf: bufpool.Get(copyBytes - int((base+int64(total))%copyBytes)), off: total}
		readErr = s.fillBuffer(p, r)
		total += p.filled
	}
	for range copyWindow {
		s.slots <- struct{}{} // wait until every buffer is released
	}
	if readErr == io.EOF {
		readErr = nil
	}
	done, writeErr := s.progress.Result()
	return int64(min(total, done)), readErr, writeErr
}

// fillBuffer reads from r until p is full or an error occurs.
func (s *stream) fillBuffer(p *streamBuffer, r io.Reader) error {
	var err error
	for idle := 0; err == nil && p.filled < len(p.buf.B) && s.progress.PrecedesFailure(p.off); {
		var n int
		n, err = r.Read(p.buf.B[p.filled:])
		if n > 0 {
			s.queueBytes(p, n)
			idle = 0
		} else if idle++; err == nil && idle == 100 {
			err = io.ErrNoProgress
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed = true; !p.sending {
		s.releaseBuffer(p)
	}
	return err
}

// queueBytes marks n more bytes of p as filled and starts a sender if none is running.
func (s *stream) queueBytes(p *streamBuffer, n int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.filled += n
	if !p.sending {
		p.sending = true
		go s.sendBuffer(p)
	}
}

// sendBuffer writes the filled part of p until no unsent data remains.
func (s *stream) sendBuffer(p *streamBuffer) {
	for {
		p.mu.Lock()
		lo, hi := p.sent, p.filled
		if p.sent = hi; lo == hi {
			if p.sending = false; p.closed {
				s.releaseBuffer(p)
			}
			p.mu.Unlock()
			return
		}
		p.mu.Unlock()
		off := s.base + int64(p.off+lo)
		if n, err := s.h.writeInOrder(s.ctx, s.h.flag, p.buf.B[lo:hi], off, s.order); err != nil {
			s.order.fail(off, err)
			s.progress.FailAt(p.off+lo+n, err)
		}
	}
}

func (s *stream) releaseBuffer(p *streamBuffer) {
	p.buf.Release()
	<-s.slots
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

func (o *writeOrder) fail(off int64, err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.err == nil || off < o.errAt {
		o.err, o.errAt = err, off
	}
	o.changed.Broadcast()
}
