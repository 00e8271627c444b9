package loopback

import (
	"errors"
	"io"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/benchfs/benchfs/transport"
)

// stream is one side of an unframed byte stream.
type stream struct {
	*conn
	readMu sync.Mutex
	rest   []byte // unread part of the last packet
}

// Read implements [net.Conn].
func (s *stream) Read(p []byte) (int, error) {
	s.readMu.Lock()
	defer s.readMu.Unlock()
	for len(s.rest) == 0 && len(p) > 0 {
		k, err := s.in.get()
		if errors.Is(err, transport.ErrClosed) {
			return 0, io.EOF
		} else if err != nil {
			return 0, err
		}
		s.rest = k.body
	}
	n := copy(p, s.rest)
	s.rest = s.rest[n:]
	return n, nil
}

// Write implements [net.Conn].
func (s *stream) Write(p []byte) (n int, err error) {
	for part := range slices.Chunk(p, 64<<10) {
		if err := s.send(packet{body: slices.Clone(part)}); err != nil {
			return n, err
		}
		n += len(part)
	}
	return n, nil
}

// addr is a node's name or a listener's address.
type addr string

// Network implements [net.Addr].
func (addr) Network() string { return "loopback" }

// String implements [net.Addr].
func (a addr) String() string { return string(a) }

// LocalAddr implements [net.Conn].
func (s *stream) LocalAddr() net.Addr { return addr(s.out.dir.from) }

// RemoteAddr implements [net.Conn].
func (s *stream) RemoteAddr() net.Addr { return addr(s.conn.addr) }

// SetDeadline implements [net.Conn].
func (s *stream) SetDeadline(t time.Time) error {
	return errors.Join(s.SetReadDeadline(t), s.SetWriteDeadline(t))
}

// SetReadDeadline implements [net.Conn].
func (s *stream) SetReadDeadline(t time.Time) error {
	s.in.update(func() { s.in.recvDeadline = t })
	return nil
}

// SetWriteDeadline implements [net.Conn].
func (s *stream) SetWriteDeadline(t time.Time) error {
	s.out.update(func() { s.out.sendDeadline = t })
	return nil
}
