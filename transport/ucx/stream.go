//go:build ucx && cgo

package ucx

import (
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net"
	"os"
	"runtime"
	"slices"
	"sync"
	"syscall"
	"time"
	"unsafe"

	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/transport"
)

const (
	eagerBytes  = 32 << 10 // messages up to this size are sent at once; longer ones are offered
	windowBytes = 1 << 20  // sent at once and not yet read
	slotBytes   = 256      // that a message takes in this account besides its data
	letGoTime   = 2 * time.Second
)

// message is what one Write has sent. Its data lies in UCX' memory, or still at the sender if it is an offer.
type message struct {
	seq   uint64
	data  unsafe.Pointer
	len   int
	offer bool
}

// stream implements [net.Conn] through a worker. Each Write is a message; a large one goes straight from its memory into that of the Read
// which takes it. The connection that the stream has replaced tells when the other end closes or dies.
type stream struct {
	w       *worker
	peer    *peer
	nc      net.Conn
	stall   time.Duration
	release func() // the worker
	id, far uint64 // of the stream, at this end and at the other

	reading sync.Mutex // guards the next four
	rest    []byte     // of the message that is being read
	held    message    // where it lies, or:
	buf     *bufpool.Buffer
	read    uint64 // bytes that the other end has sent at once
	told    uint64 // of them, it knows that they were read

	writing sync.Mutex

	mu      sync.Mutex
	changed sync.Cond
	arrived []message // in their order
	next    uint64    // message to be read
	last    uint64    // messages before the end, once the other end has closed
	seq     uint64    // messages sent
	sent    uint64    // bytes sent at once
	taken   uint64    // of them, read by the other end
	until   [2]time.Time
	err     error         // why the stream is over at this end
	gone    chan struct{} // closed then
	left    chan struct{} // closed when the other end has closed or vanished
	closing sync.Once
}

const (
	reads = iota
	writes
)

func newStream(w *worker, nc net.Conn, stall time.Duration, release func()) *stream {
	s := &stream{w: w, nc: nc, stall: stall, release: release, id: rand.Uint64(), last: math.MaxUint64, gone: make(chan struct{}), left: make(chan struct{})}
	s.changed.L = &s.mu
	w.mu.Lock()
	defer w.mu.Unlock()
	w.streams[s.id] = s
	return s
}

// Read implements [net.Conn].
func (s *stream) Read(p []byte) (int, error) {
	s.reading.Lock()
	defer s.reading.Unlock()
	var m message
	err := s.wait(reads, func() (bool, error) {
		switch {
		case len(s.rest) > 0 || len(p) == 0:
			return true, nil
		case len(s.arrived) > 0 && s.arrived[0].seq == s.next:
			m = s.arrived[0]
			s.arrived = slices.Delete(s.arrived, 0, 1)
			s.next++
			return true, nil
		case s.next == s.last:
			return false, io.EOF
		}
		return false, nil
	})
	if err != nil || len(p) == 0 {
		return 0, err
	}
	if m.offer && m.len <= len(p) {
		return m.len, s.fetch(m, p[:m.len])
	}
	if len(s.rest) == 0 {
		if err := s.hold(m); err != nil {
			return 0, err
		}
	}
	n := copy(p, s.rest)
	if s.rest = s.rest[n:]; len(s.rest) == 0 {
		s.drop()
	}
	return n, nil
}

// fetch moves what is offered into p.
func (s *stream) fetch(m message, p []byte) error {
	var pinned runtime.Pinner
	defer pinned.Unpin()
	pinned.Pin(&p[0])
	return s.finish(len(p), func() (chan error, error) { return s.w.fetch(m, p) })
}

// hold makes the data of m readable in parts.
func (s *stream) hold(m message) error {
	if !m.offer {
		s.held, s.rest = m, unsafe.Slice((*byte)(m.data), m.len)
		return nil
	}
	if m.len > transport.MaxBody {
		s.held = m // to be declined when the stream ends, which it does now
		s.fail(transport.ErrTooLong)
		return fmt.Errorf("%w: message of %d bytes", transport.ErrTooLong, m.len)
	}
	b := bufpool.Get(m.len)
	if err := s.fetch(m, b.B); err != nil {
		b.Release()
		return err
	}
	s.buf, s.rest = b, b.B
	return nil
}

// drop gives back the memory of the message held, and lets the other end send more.
func (s *stream) drop() {
	m := s.held
	s.buf.Release()
	s.rest, s.held, s.buf = nil, message{}, nil
	if m.data == nil {
		return
	}
	s.read += uint64(m.len) + slotBytes
	s.w.mu.Lock()
	defer s.w.mu.Unlock()
	s.w.free(m)
	if s.read-s.told >= windowBytes/2 {
		s.told = s.read
		s.peer.took(s.far, s.read)
	}
}

// Write implements [net.Conn].
func (s *stream) Write(p []byte) (int, error) {
	s.writing.Lock()
	defer s.writing.Unlock()
	offer := len(p) > eagerBytes
	err := s.wait(writes, func() (bool, error) {
		if s.last != math.MaxUint64 {
			return false, syscall.EPIPE
		}
		return offer || s.sent-s.taken <= windowBytes, nil
	})
	if err != nil || len(p) == 0 {
		return 0, err
	}
	var pinned runtime.Pinner
	defer pinned.Unpin()
	pinned.Pin(&p[0])
	if err := s.finish(len(p), func() (chan error, error) { return s.peer.send(s.far, s.seq, p, offer) }); err != nil {
		return 0, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.seq++
	if !offer {
		s.sent += uint64(len(p)) + slotBytes
	}
	return len(p), nil
}

// finish starts an operation on n bytes and returns when UCX has no use for their memory any more.
func (s *stream) finish(n int, start func() (chan error, error)) error {
	done, err := start()
	if done == nil {
		return err
	}
	silent := time.NewTimer(s.stall * time.Duration(1+n>>20))
	defer silent.Stop()
	select {
	case err := <-done:
		return err
	case <-s.gone:
	case <-silent.C:
		s.shut(os.ErrDeadlineExceeded)
	}
	// The other end lets go when it learns that the stream is over. If it does not, it is frozen, or gone with its machine.
	silent.Reset(letGoTime)
	select {
	case <-done:
	case <-silent.C:
		s.w.mu.Lock()
		s.w.lose(s.peer)
		s.w.mu.Unlock()
		<-done
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.err
}

// wait returns when ready says so, and otherwise why there is nothing to wait for. mu is held while ready runs.
func (s *stream) wait(kind int, ready func() (bool, error)) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	var silent time.Time // when a writer gives up
	for {
		until := s.until[kind]
		if until.IsZero() || !silent.IsZero() && silent.Before(until) {
			until = silent
		}
		if !until.IsZero() && !time.Now().Before(until) {
			return os.ErrDeadlineExceeded
		}
		if s.err == nil || s.err == errBroken { // what had come before the peer was lost can be read
			if ok, err := ready(); ok || err != nil {
				return err
			}
		}
		if s.err != nil {
			return s.err
		}
		if kind == writes && silent.IsZero() {
			silent = time.Now().Add(s.stall)
			continue
		}
		s.sleep(until)
	}
}

// sleep waits for a change, or until a time that is not zero. mu is held.
func (s *stream) sleep(until time.Time) {
	if !until.IsZero() {
		defer time.AfterFunc(time.Until(until), func() {
			s.mu.Lock()
			defer s.mu.Unlock()
			s.changed.Broadcast()
		}).Stop()
	}
	s.changed.Wait()
}
