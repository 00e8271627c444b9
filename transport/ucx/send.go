//go:build ucx && cgo

package ucx

import (
	"fmt"
	"syscall"

	"github.com/benchfs/benchfs/transport"
)

// Write implements [net.Conn]. A bulk write from the buffer pool is sent in place and returns once
// the peer has fetched it. Any other is copied to staging buffers and returns while it is in flight.
func (s *stream) Write(p []byte) (n int, err error) {
	s.writeMu.Lock()
	defer s.writeMu.Unlock()
	bulk := len(p) >= bulkBytes
	var mem memoryHandle
	if bulk {
		mem = findHandle(p)
	}
	s.w.mu.Lock()
	defer s.w.mu.Unlock()
	if len(p) == 0 {
		return 0, s.wait(opWrite, func() (bool, error) { return true, nil })
	}
	for n < len(p) {
		segment := p[n:min(len(p), n+segmentBytes)]
		if err = s.sendSegment(segment, mem, bulk); err != nil {
			break
		}
		n += len(segment)
	}
	if mem == nil {
		return n, err
	}
	for s.sendsInPlace > 0 { // each completion restarts the stall timeout
		left := s.sendsInPlace
		s.await(func() bool { return s.sendsInPlace < left })
	}
	if s.err != nil {
		return 0, s.err
	}
	s.written = s.seq
	return n, err
}

// sendSegment waits for room in the window and starts sending b, from a staging buffer if mem is
// nil. s.w.mu must be held, and is released temporarily.
func (s *stream) sendSegment(b []byte, mem memoryHandle, bulk bool) error {
	var staged *stagingBuffer
	err := s.wait(opWrite, func() (ok bool, err error) {
		switch {
		case s.remoteClosed:
			return false, syscall.EPIPE
		case s.seq-s.acked == windowMessages, s.sends == windowMessages: // credit can precede completion
			return false, nil
		case mem != nil:
			return true, nil
		}
		staged, err = s.w.staging.get(len(b), s.sends == 0)
		return staged != nil, err
	})
	if err != nil {
		return err
	}
	h := header{stream: s.remoteID, seq: s.seq, bulk: bulk}
	s.w.mu.Unlock()
	h.checksum = checksum(h.stream, h.seq, b)
	if staged != nil {
		b, mem = staged.B[:copy(staged.B, b)], staged.mem
	}
	s.w.mu.Lock()
	if s.err != nil {
		s.w.staging.put(staged)
		return s.err
	}
	h.consumed, s.reported = s.next, s.next
	s.seq++
	if staged != nil {
		s.written = s.seq
	} else {
		s.sendsInPlace++
	}
	s.sends++
	s.peakSends = max(s.peakSends, s.sends)
	s.peer.send(h, b, mem, func(err error) { s.finishSend(staged, err) })
	return s.err
}

// finishSend handles the completion of a send. s.w.mu must be held.
func (s *stream) finishSend(staged *stagingBuffer, err error) {
	s.sends--
	if staged == nil {
		s.sendsInPlace--
	}
	s.w.staging.put(staged)
	if err != nil {
		s.fail(errPeerLost)
	}
	s.changed.Broadcast()
}

// handleAck records how many messages the peer has consumed, which advances the window. s.w.mu must
// be held.
func (s *stream) handleAck(consumed uint64) {
	switch {
	case consumed > s.seq:
		s.fail(fmt.Errorf("%w: peer acknowledged %d of %d UCX messages", transport.ErrProtocol, consumed, s.seq))
	case consumed > s.acked:
		s.acked = consumed
		s.changed.Broadcast()
	}
}
