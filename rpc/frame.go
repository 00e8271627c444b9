package rpc

import (
	"runtime"
	"sync"

	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
)

// kind says what a frame is.
type kind uint8

const (
	kindWelcome kind = iota + 1 // server's first frame: the connection takes calls
	kindBusy                    // or: it does not, there are too many
	kindCall                    // a request; its fields follow
	kindReply                   // a wire.Status follows, and after an OK the reply's fields
	kindRefuse                  // the call was not begun and will not be
	kindCancel                  // the caller has stopped waiting; the call is answered all the same
	kindDrain                   // the server is about to stop: send nothing new
)

// maxCalls is the number of calls that can be in progress on one connection. Their numbers are below it, and one is free
// again when its answer has arrived. So a server never has to stop reading for want of room, and sees every cancellation.
const maxCalls = 256

// header begins the head of every frame.
type header struct {
	Kind   kind
	Call   uint16 // number of the call; unique among those in progress on the connection
	Method uint16
	Hop    uint8  // how many calls led to this one
	Left   uint64 // µs the caller will wait; 0 = as long as the server wants
	Origin origin // zero unless the call is traced
	Before zones.Retries
}

// These are added to the hop of a call.
const (
	traced   = 0x80 // its origin follows
	repeated = 0x40 // and then the attempts before it
)

// Code implements [codec.Message].
func (h *header) Code(c *codec.Coder) {
	codec.Uint(c, &h.Kind)
	if h.Kind < kindCall || h.Kind == kindDrain {
		return
	}
	codec.Uint(c, &h.Call)
	if h.Call >= maxCalls {
		c.Fail("call number %d", h.Call)
	}
	if h.Kind != kindCall {
		return
	}
	codec.Uint(c, &h.Method)
	hop := h.Hop
	if h.Origin != (origin{}) {
		hop |= traced
	}
	if h.Before.Count > 0 {
		hop |= repeated
	}
	codec.Uint(c, &hop)
	h.Hop = hop &^ (traced | repeated)
	codec.Uint(c, &h.Left)
	if hop&traced != 0 {
		h.Origin.Code(c)
	}
	if hop&repeated != 0 {
		codec.Int(c, &h.Before.Count)
		codec.Int(c, &h.Before.Elapsed)
	}
}

// scratch is memory to encode and decode with, used again and again.
type scratch struct {
	codec.Coder
	buf   []byte
	parts [1][]byte
	h     header
	st    wire.Status
}

var scratches = sync.Pool{New: func() any { return &scratch{buf: make([]byte, 0, 512)} }}

// encode returns the head made of h and the messages behind it, valid until release.
func (s *scratch) encode(h header, ms ...codec.Message) []byte {
	s.Coder = *codec.NewEncoder(s.buf[:0])
	s.h = h
	s.h.Code(&s.Coder)
	for _, m := range ms {
		m.Code(&s.Coder)
	}
	s.buf = s.Coder.Bytes()
	return s.buf
}

// release gives s back, unless it has grown out of proportion.
func (s *scratch) release() {
	s.Coder = codec.Coder{}
	s.parts[0] = nil
	s.st = wire.Status{}
	if cap(s.buf) <= 64<<10 {
		scratches.Put(s)
	}
}

// decode fills m from b, which must hold exactly one encoding of it.
func decode(b []byte, m codec.Message) error {
	s := scratches.Get().(*scratch)
	defer s.release()
	s.Coder = *codec.NewDecoder(b)
	m.Code(&s.Coder)
	return s.Finish()
}

// open splits a frame's head into its header and what follows.
func (s *scratch) open(head []byte) (header, []byte, error) {
	s.Coder = *codec.NewDecoder(head)
	s.h = header{}
	s.h.Code(&s.Coder)
	return s.h, s.Coder.Bytes(), s.Err()
}

// crowd is the number of calls in progress on a connection from which it pays to wait for others.
const crowd = 8

// transmit sends a frame. With many calls in progress it lets other goroutines run first, so that what they are about to send
// leaves in the same system call.
func transmit(tc transport.Conn, calls int, head []byte, body ...[]byte) error {
	if calls < crowd {
		return tc.Send(head, body...)
	}
	if err := tc.Queue(head, body...); err != nil {
		return err
	}
	runtime.Gosched()
	return tc.Flush()
}
