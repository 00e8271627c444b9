package client

import (
	"context"
	"io"
	"math"
	"sync"

	"github.com/benchfs/benchfs/internal/bufpool"
)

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
func pour(ctx context.Context, h *Handle, base int64, r io.Reader) (n int64, readErr, writeErr error) {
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
