//go:build ucx && cgo

package ucx

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"time"

	"github.com/benchfs/benchfs/transport"
)

// streamAddr identifies one side of a stream.
type streamAddr struct {
	stream, worker uint64
	address        []byte // UCX worker address; empty if UCX failed to initialize
}

// maxAddress bounds the size of a worker address, with a wide margin for hosts with many devices.
const maxAddress = 64 << 10

// exchangeAddrs exchanges stream addresses over the TCP connection.
func exchangeAddrs(nc net.Conn, local streamAddr) (remote streamAddr, err error) {
	b := binary.LittleEndian.AppendUint64(nil, local.stream)
	b = binary.LittleEndian.AppendUint64(b, local.worker)
	b = binary.LittleEndian.AppendUint32(b, uint32(len(local.address)))
	if _, err := nc.Write(append(b, local.address...)); err != nil {
		return remote, err
	}
	b = b[:20]
	if _, err := io.ReadFull(nc, b); err != nil {
		return remote, err
	}
	n := binary.LittleEndian.Uint32(b[16:])
	if n > maxAddress {
		return remote, fmt.Errorf("%w: UCX address too long: %d bytes", transport.ErrProtocol, n)
	}
	remote = streamAddr{binary.LittleEndian.Uint64(b), binary.LittleEndian.Uint64(b[8:]), make([]byte, n)}
	_, err = io.ReadFull(nc, remote.address)
	return remote, err
}

// handshakeTimeout limits the first message exchange over UCX.
const handshakeTimeout = 2 * time.Second

// connect attaches the stream to the remote worker and verifies the path with a one-byte exchange.
func (s *stream) connect(remote streamAddr) error {
	if len(remote.address) == 0 {
		return errors.New("peer could not initialize UCX")
	}
	s.remoteID = remote.stream
	if err := s.w.connect(s, remote.worker, remote.address); err != nil {
		return err
	}
	_ = s.SetDeadline(time.Now().Add(handshakeTimeout))
	if _, err := s.Write([]byte{1}); err != nil {
		return err
	}
	if _, err := s.Read(make([]byte, 1)); err != nil {
		return err
	}
	return s.SetDeadline(time.Time{})
}

// watchRemoteClose waits on the TCP connection for the peer's close notification or a disconnect.
func (s *stream) watchRemoteClose() {
	defer close(s.remoteDone)
	var b [8]byte
	if _, err := io.ReadFull(s.nc, b[:]); err != nil {
		s.fail(errPeerLost)
		return
	}
	s.w.mu.Lock()
	defer s.w.mu.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.last = binary.LittleEndian.Uint64(b[:])
	s.inbox = slices.DeleteFunc(s.inbox, func(m message) bool {
		if m.seq < s.last {
			return false
		}
		s.w.freeMessage(m) // the peer aborted this send
		return true
	})
	s.changed.Broadcast()
}

// deliver queues an incoming message. If it returns false, the caller must free the message. s.w.mu
// must be held.
func (s *stream) deliver(m message) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err != nil || m.seq >= s.last || m.seq < s.next {
		return false
	}
	at := len(s.inbox)
	for at > 0 && s.inbox[at-1].seq > m.seq {
		at--
	}
	s.inbox = slices.Insert(s.inbox, at, m)
	if m.seq == s.next {
		s.changed.Broadcast()
	}
	return true
}

// handleAck records the total eager bytes that the peer has consumed, which opens the send window.
func (s *stream) handleAck(bytes uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.acked = bytes
	s.changed.Broadcast()
}

// fail terminates the stream locally. It returns false if the stream had already terminated.
func (s *stream) fail(err error) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err != nil {
		return false
	}
	s.err = err
	close(s.done)
	s.changed.Broadcast()
	return true
}

// shutdown terminates the stream and notifies the peer, which can still read every message that was
// sent completely.
func (s *stream) shutdown(err error) {
	if !s.fail(err) {
		return
	}
	s.mu.Lock()
	last := s.seq
	s.mu.Unlock()
	_ = s.nc.SetWriteDeadline(time.Now().Add(closeTimeout))
	// Best effort: otherwise the peer detects the TCP disconnect.
	_, _ = s.nc.Write(binary.LittleEndian.AppendUint64(nil, last))
}

// Close implements [net.Conn].
func (s *stream) Close() error {
	s.shutdown(net.ErrClosed)
	s.closeOnce.Do(func() {
		streams.Add(-1)
		go s.linger()
	})
	return nil
}

// linger keeps the worker alive until the peer has closed too, or closeTimeout expires. Stopping
// the worker destroys its endpoints and would drop undelivered messages.
func (s *stream) linger() {
	s.detach()
	select {
	case <-s.remoteDone:
	case <-time.After(closeTimeout):
	}
	_ = s.nc.Close() // nothing is left to send
	s.release()
}

// detach waits for reads and writes to return, unregisters the stream and frees its messages.
func (s *stream) detach() {
	s.fail(net.ErrClosed)
	s.readMu.Lock()
	defer s.readMu.Unlock()
	s.writeMu.Lock()
	defer s.writeMu.Unlock()
	s.w.mu.Lock()
	s.mu.Lock()
	delete(s.w.streams, s.id)
	for _, m := range append(s.inbox, s.held) {
		s.w.freeMessage(m)
	}
	s.inbox = nil
	s.mu.Unlock()
	s.w.mu.Unlock()
	s.buf.Release()
}

// LocalAddr implements [net.Conn].
func (s *stream) LocalAddr() net.Addr { return s.nc.LocalAddr() }

// RemoteAddr implements [net.Conn].
func (s *stream) RemoteAddr() net.Addr { return s.nc.RemoteAddr() }

// SetDeadline implements [net.Conn].
func (s *stream) SetDeadline(t time.Time) error { return s.setDeadlines(t, opRead, opWrite) }

// SetReadDeadline implements [net.Conn].
func (s *stream) SetReadDeadline(t time.Time) error { return s.setDeadlines(t, opRead) }

// SetWriteDeadline implements [net.Conn].
func (s *stream) SetWriteDeadline(t time.Time) error { return s.setDeadlines(t, opWrite) }

func (s *stream) setDeadlines(t time.Time, kinds ...int) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, k := range kinds {
		s.deadlines[k] = t
	}
	s.changed.Broadcast()
	return s.err
}
