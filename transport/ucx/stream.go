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
	maxEagerBytes   = 32 << 10 // largest eager message; larger ones use rendezvous
	windowBytes     = 1 << 20  // flow control window for unread eager data
	messageOverhead = 256      // bytes charged to the window for each message, besides its data
	closeTimeout    = 2 * time.Second
)

// message is the data of one Write. Eager data is in UCX-owned memory; rendezvous data is still at
// the sender.
type message struct {
	seq        uint64
	data       unsafe.Pointer
	len        int
	rendezvous bool
}

// stream implements [net.Conn] over a UCX worker. Each Write sends one message, and a large message
// is transferred directly into the buffer of the matching Read. The TCP connection stays open to
// signal close and peer failure.
type stream struct {
	w            *worker
	peer         *peer
	nc           net.Conn
	stall        time.Duration
	release      func() // drops the reference to w
	id, remoteID uint64 // local and remote stream IDs

	readMu   sync.Mutex      // serializes Read and guards the fields in this group
	rest     []byte          // unread part of the current message
	held     message         // backs rest for an eager message
	buf      *bufpool.Buffer // backs rest for a rendezvous message
	read     uint64          // eager bytes consumed
	reported uint64          // value of read last reported to the peer

	writeMu sync.Mutex

	mu         sync.Mutex
	changed    sync.Cond
	inbox      []message // sorted by sequence number
	next       uint64    // sequence number of the next message to read
	last       uint64    // peer's final message count; MaxUint64 until it closes
	seq        uint64    // messages sent
	sent       uint64    // eager bytes sent
	acked      uint64    // eager bytes consumed by the peer
	deadlines  [2]time.Time
	err        error         // reason the stream terminated locally
	done       chan struct{} // closed when err is set
	remoteDone chan struct{} // closed when the peer closes or disconnects
	closeOnce  sync.Once
}

const (
	opRead = iota
	opWrite
)

func newStream(w *worker, nc net.Conn, stall time.Duration, release func()) *stream {
	s := &stream{w: w, nc: nc, stall: stall, release: release, id: rand.Uint64(), last: math.MaxUint64, done: make(chan struct{}), remoteDone: make(chan struct{})}
	s.changed.L = &s.mu
	w.mu.Lock()
	defer w.mu.Unlock()
	w.streams[s.id] = s
	return s
}

// Read implements [net.Conn].
func (s *stream) Read(p []byte) (int, error) {
	s.readMu.Lock()
	defer s.readMu.Unlock()
	var m message
	err := s.wait(opRead, func() (bool, error) {
		switch {
		case len(s.rest) > 0 || len(p) == 0:
			return true, nil
		case len(s.inbox) > 0 && s.inbox[0].seq == s.next:
			m = s.inbox[0]
			s.inbox = slices.Delete(s.inbox, 0, 1)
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
	if m.rendezvous && m.len <= len(p) {
		if err := s.fetch(m, p[:m.len]); err != nil {
			return 0, err // io.ReadFull would drop an error that comes with a full count
		}
		return m.len, nil
	}
	if len(s.rest) == 0 {
		if err := s.bufferMessage(m); err != nil {
			return 0, err
		}
	}
	n := copy(p, s.rest)
	if s.rest = s.rest[n:]; len(s.rest) == 0 {
		s.releaseMessage()
	}
	return n, nil
}

// fetch receives a rendezvous message into p.
func (s *stream) fetch(m message, p []byte) error {
	var pinned runtime.Pinner
	defer pinned.Unpin()
	pinned.Pin(&p[0])
	return s.runOp(len(p), func() (chan error, error) { return s.w.fetch(m, p) })
}

// bufferMessage makes the data of m available in s.rest for partial reads.
func (s *stream) bufferMessage(m message) error {
	if !m.rendezvous {
		s.held, s.rest = m, unsafe.Slice((*byte)(m.data), m.len)
		return nil
	}
	if m.len > transport.MaxBody {
		s.held = m // detach frees it, which declines the transfer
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

// releaseMessage frees the current message and returns flow control credit to the peer.
func (s *stream) releaseMessage() {
	m := s.held
	s.buf.Release()
	s.rest, s.held, s.buf = nil, message{}, nil
	if m.data == nil {
		return
	}
	s.read += uint64(m.len) + messageOverhead
	s.w.mu.Lock()
	defer s.w.mu.Unlock()
	s.w.freeMessage(m)
	if s.read-s.reported >= windowBytes/2 {
		s.reported = s.read
		s.peer.sendAck(s.remoteID, s.read)
	}
}

// Write implements [net.Conn].
func (s *stream) Write(p []byte) (int, error) {
	s.writeMu.Lock()
	defer s.writeMu.Unlock()
	rendezvous := len(p) > maxEagerBytes
	err := s.wait(opWrite, func() (bool, error) {
		if s.last != math.MaxUint64 {
			return false, syscall.EPIPE
		}
		return rendezvous || s.sent-s.acked <= windowBytes, nil
	})
	if err != nil || len(p) == 0 {
		return 0, err
	}
	var pinned runtime.Pinner
	defer pinned.Unpin()
	pinned.Pin(&p[0])
	if err := s.runOp(len(p), func() (chan error, error) { return s.peer.send(s.remoteID, s.seq, p, rendezvous) }); err != nil {
		return 0, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.seq++
	if !rendezvous {
		s.sent += uint64(len(p)) + messageOverhead
	}
	return len(p), nil
}

// runOp starts an n-byte transfer and returns only when UCX no longer references its buffer.
func (s *stream) runOp(n int, start func() (chan error, error)) error {
	done, err := start()
	if done == nil {
		return err
	}
	timer := time.NewTimer(s.stall * time.Duration(1+n>>20))
	defer timer.Stop()
	select {
	case err := <-done:
		return err
	case <-s.done:
	case <-timer.C:
		s.shutdown(os.ErrDeadlineExceeded)
	}
	// A live peer completes the operation once it sees the shutdown. If the peer is frozen or its
	// host is down, closing the endpoint forces completion.
	timer.Reset(closeTimeout)
	select {
	case <-done:
	case <-timer.C:
		s.w.mu.Lock()
		s.w.disconnectPeer(s.peer)
		s.w.mu.Unlock()
		<-done
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.err
}

// wait blocks until ready returns true or an error, a deadline passes or the stream fails. ready is
// called with s.mu held.
func (s *stream) wait(kind int, ready func() (bool, error)) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	var stallDeadline time.Time // set only for writes
	for {
		deadline := s.deadlines[kind]
		if deadline.IsZero() || !stallDeadline.IsZero() && stallDeadline.Before(deadline) {
			deadline = stallDeadline
		}
		if !deadline.IsZero() && !time.Now().Before(deadline) {
			return os.ErrDeadlineExceeded
		}
		if s.err == nil || s.err == errPeerLost { // data that already arrived stays readable
			if ok, err := ready(); ok || err != nil {
				return err
			}
		}
		if s.err != nil {
			return s.err
		}
		if kind == opWrite && stallDeadline.IsZero() {
			stallDeadline = time.Now().Add(s.stall)
			continue
		}
		s.waitChange(deadline)
	}
}

// waitChange waits for a state change or, if it is nonzero, the deadline. s.mu must be held.
func (s *stream) waitChange(deadline time.Time) {
	if !deadline.IsZero() {
		defer time.AfterFunc(time.Until(deadline), func() {
			s.mu.Lock()
			defer s.mu.Unlock()
			s.changed.Broadcast()
		}).Stop()
	}
	s.changed.Wait()
}
