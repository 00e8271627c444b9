//go:build ucx && cgo

package ucx

import (
	"hash/crc32"
	"math"
	"math/rand/v2"
	"net"
	"os"
	"sync"
	"time"
)

// Message sizes and the window are part of the protocol: change offerVersion with them.
const (
	maxEagerBytes  = 32 << 10 // largest eager message; larger ones use rendezvous
	segmentShift   = 18
	segmentBytes   = 1 << segmentShift // largest message; fits in the CPU cache
	bulkBytes      = 4 * segmentBytes  // smallest Write that is worth waiting for, to save a copy
	windowMessages = 32                // messages that may be sent but not yet consumed
	ackMessages    = windowMessages / 4
)

const closeTimeout = 2 * time.Second

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// checksum returns the CRC-32C of a message. Its seed also exposes a message that arrives on the
// wrong stream or in the wrong position.
func checksum(stream, seq uint64, data []byte) uint32 {
	return crc32.Update(uint32(stream+seq), castagnoli, data)
}

// stream implements [net.Conn] over a UCX worker, as a window of checksummed messages in each
// direction. The TCP connection stays open to signal close and peer failure.
//
// Deadlines do not interrupt a transfer from or into the caller's own buffer; see await.
type stream struct {
	w            *worker
	peer         *peer
	nc           net.Conn
	stall        time.Duration
	release      func() // drops the reference to w
	id, remoteID uint64 // local and remote stream IDs

	readMu, writeMu       sync.Mutex // serialize Read and Write; locked before w.mu
	notifyOnce, closeOnce sync.Once

	// w.mu guards the remaining fields.
	changed      sync.Cond
	deadlines    [2]time.Time
	err          error // reason the stream terminated locally
	remoteClosed bool  // the peer has closed or disconnected

	seq          uint64 // messages sent
	written      uint64 // messages that Write reports as written
	acked        uint64 // messages consumed by the peer
	sends        int    // sends in flight
	sendsInPlace int    // those that use the caller's buffer
	peakSends    int

	inbox       [windowMessages]*message // by sequence number modulo the window
	next        uint64                   // messages consumed
	reported    uint64                   // value of next last sent to the peer
	last        uint64                   // peer's final message count; MaxUint64 until it closes
	stageBulk   bool                     // the last large Read had an unregistered buffer
	fetches     int                      // fetches in flight
	peakFetches int
}

const (
	opRead = iota
	opWrite
)

func newStream(w *worker, nc net.Conn, stall time.Duration, release func()) *stream {
	s := &stream{w: w, nc: nc, stall: stall, release: release, id: rand.Uint64(), last: math.MaxUint64}
	s.changed.L = &w.mu
	w.mu.Lock()
	defer w.mu.Unlock()
	w.streams[s.id] = s
	return s
}

// The methods below block. They must be called with s.w.mu held, and release it while they wait.

// wait blocks until ready returns true or an error, a deadline passes or the stream fails.
func (s *stream) wait(kind int, ready func() (bool, error)) error {
	var stallDeadline time.Time // set only for writes
	for {
		deadline := s.deadlines[kind]
		if deadline.IsZero() || !stallDeadline.IsZero() && stallDeadline.Before(deadline) {
			deadline = stallDeadline
		}
		if !deadline.IsZero() && !time.Now().Before(deadline) {
			return os.ErrDeadlineExceeded
		}
		if s.err == nil || s.err == errPeerLost && kind == opRead { // data that arrived stays readable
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

// await waits for done, which reports that a transfer has released the caller's buffer. UCX cannot
// cancel a transfer, so the only way to end it early is to terminate the stream.
func (s *stream) await(done func() bool) {
	s.sleep(s.stall, func() bool { return done() || s.err != nil })
	if !done() {
		s.w.mu.Unlock()
		s.shutdown(os.ErrDeadlineExceeded)
		s.w.mu.Lock()
		s.settle(done)
	}
}

// settle waits for transfers of a terminated stream. A live peer completes or declines them. If the
// peer is frozen or its host is down, closing the endpoint forces completion.
func (s *stream) settle(done func() bool) {
	s.sleep(closeTimeout, done)
	if !done() && s.peer != nil {
		s.w.disconnectPeer(s.peer)
	}
	for !done() {
		s.changed.Wait()
	}
}

// sleep waits until done returns true, but no longer than timeout.
func (s *stream) sleep(timeout time.Duration, done func() bool) {
	for deadline := time.Now().Add(timeout); !done() && time.Now().Before(deadline); {
		s.waitChange(deadline)
	}
}

// waitChange waits for a state change or, if it is nonzero, the deadline.
func (s *stream) waitChange(deadline time.Time) {
	if !deadline.IsZero() {
		defer time.AfterFunc(time.Until(deadline), func() {
			s.w.mu.Lock()
			defer s.w.mu.Unlock()
			s.changed.Broadcast()
		}).Stop()
	}
	s.changed.Wait()
}
