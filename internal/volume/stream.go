package volume

import (
	"context"
	"io"
	"math"
	"sync"

	"github.com/benchfs/benchfs/internal/bufpool"
)

const (
	copyBytes  = 4 << 20 // size of one stream buffer
	copyWindow = 4       // buffers in flight
)

// ReadInto copies the file from byte offset start to w, prefetching several buffers. It returns the
// number of bytes written to w, and the error from reading the file or from writing to w.
func (h *Handle) ReadInto(ctx context.Context, w io.Writer, start int64) (n int64, readErr, writeErr error) {
	if err := h.data(ctx, h.readable()); err != nil {
		return 0, err, nil
	}
	pos := start
	var queue []*fetch
	defer func() {
		for _, part := range queue {
			part.release()
		}
	}()
	for off := pos; ; {
		size := h.f.size.Load()
		for len(queue) < copyWindow && off < size {
			n := min(copyBytes-off%copyBytes, size-off)
			queue = append(queue, newFetch(ctx, h, off, int(n)))
			off += n
		}
		if len(queue) == 0 {
			// The file may have grown.
			a, err := h.Stat(ctx)
			if err != nil || a.Size <= off {
				return pos - start, err, nil
			}
			continue
		}
		data, err := queue[0].wait(ctx, pos)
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
		queue[0].release()
		queue = queue[1:]
	}
}

// stream is data on its way from a reader to a file, in buffers. Each buffer's data is sent as soon as it arrives, by one
// goroutine per buffer: so a slow source's data does not wait for a full buffer, and a fast source's leaves in large writes.
type stream struct {
	ctx   context.Context
	h     *Handle
	base  int64 // where the stream begins in the file
	fault *fault
	slots chan struct{} // a token per buffer in use
}

// part is a buffer of the stream.
type part struct {
	buf *bufpool.Buffer
	off int // in the stream

	mu      sync.Mutex
	filled  int  // bytes that have arrived
	sent    int  // of them, taken by the sender
	sending bool // there is a sender
	closed  bool // nothing more arrives
}

// pour writes what r has to h, from byte base of the file on. It returns the bytes written before the first failure of
// writing, r's error unless that is io.EOF, and the failure.
func (h *Handle) WriteFrom(ctx context.Context, r io.Reader, base int64) (n int64, readErr, writeErr error) {
	if err := h.data(ctx, h.writable()); err != nil {
		return 0, nil, err
	}
	s := &stream{ctx: ctx, h: h, base: base, fault: newFault(math.MaxInt), slots: make(chan struct{}, copyWindow)}
	total := 0
	for readErr == nil && s.fault.before(total) {
		s.slots <- struct{}{}
		p := &part{buf: bufpool.Get(copyBytes - int((base+int64(total))%copyBytes)), off: total}
		readErr = s.fill(p, r)
		total += p.filled
	}
	for range copyWindow {
		s.slots <- struct{}{} // no buffer is in use any more
	}
	if readErr == io.EOF {
		readErr = nil
	}
	done, writeErr := s.fault.result()
	return int64(min(total, done)), readErr, writeErr
}

// fill reads r into p until p is full or r has no more.
func (s *stream) fill(p *part, r io.Reader) error {
	var err error
	for idle := 0; err == nil && p.filled < len(p.buf.B) && s.fault.before(p.off); {
		var n int
		n, err = r.Read(p.buf.B[p.filled:])
		if n > 0 {
			s.arrived(p, n)
			idle = 0
		} else if idle++; err == nil && idle == 100 {
			err = io.ErrNoProgress
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed = true; !p.sending {
		s.free(p)
	}
	return err
}

// arrived counts n more bytes, and starts a sender when there is none.
func (s *stream) arrived(p *part, n int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.filled += n
	if !p.sending {
		p.sending = true
		go s.send(p)
	}
}

// send writes what has arrived until nothing is left.
func (s *stream) send(p *part) {
	for {
		p.mu.Lock()
		lo, hi := p.sent, p.filled
		if p.sent = hi; lo == hi {
			if p.sending = false; p.closed {
				s.free(p)
			}
			p.mu.Unlock()
			return
		}
		p.mu.Unlock()
		if n, err := s.h.WriteAt(s.ctx, p.buf.B[lo:hi], s.base+int64(p.off+lo)); err != nil {
			s.fault.at(p.off+lo+n, err)
		}
	}
}

func (s *stream) free(p *part) {
	p.buf.Release()
	<-s.slots
}
