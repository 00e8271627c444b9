package rpc

import (
	"context"
	"sync"
	"time"

	"github.com/benchfs/benchfs/rpc/wire"
)

// slotTable holds a connection's slots by call number. It grows with the number of calls in flight.
type slotTable struct {
	mu    sync.Mutex
	slots []*slot
	free  []uint16
}

// acquire returns an unused call number.
func (t *slotTable) acquire() uint16 {
	t.mu.Lock()
	defer t.mu.Unlock()
	if last := len(t.free) - 1; last >= 0 {
		number := t.free[last]
		t.free = t.free[:last]
		return number
	}
	t.slots = append(t.slots, &slot{})
	return uint16(len(t.slots) - 1)
}

func (t *slotTable) release(number uint16) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.free = append(t.free, number)
}

// get returns the slot of a call number. A number that was never used yields an idle slot.
func (t *slotTable) get(number uint16) *slot {
	t.mu.Lock()
	defer t.mu.Unlock()
	if int(number) >= len(t.slots) {
		return &slot{}
	}
	return t.slots[number]
}

// failAll completes the calls in flight with a connection error.
func (t *slotTable) failAll(err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, s := range t.slots {
		s.finish(nil, err)
	}
}

// slot passes the reply for one call number from the reader to the caller. mu guards all fields but timer, which
// belongs to the caller. It decides the race between a caller that gives up and a reader that starts on its buffer.
type slot struct {
	mu    sync.Mutex
	state slotState
	in    []byte        // caller's buffer for the reply body
	bulk  bool          // the call expects a body; if false, a body holds the overflow of a long reply
	n     int           // length of the reply body
	reply []byte        // status and fields
	err   error         // set if the call failed without a reply
	done  chan struct{} // signaled once when the call completes
	timer *time.Timer   // reused by calls without a context deadline
}

type slotState uint8

const (
	slotIdle      slotState = iota
	slotWaiting             // the caller is waiting for the reply
	slotReceiving           // the reply body is being read into the caller's buffer
	slotAbandoned           // the caller has returned; the number is reserved until the reply arrives
)

// begin prepares the slot for a call. The caller must own the call number.
func (s *slot) begin(in []byte, bulk bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.done == nil {
		s.done = make(chan struct{}, 1)
	}
	s.state = slotWaiting
	s.in = in
	s.bulk = bulk
	s.n = 0
}

// wait blocks until the call completes. It returns an error on cancellation or timeout.
func (s *slot) wait(ctx context.Context, q *request) error {
	var timeout <-chan time.Time
	if !q.ctxHasDeadline {
		left := time.Until(q.deadline) // connecting and sending have used some of the time
		if s.timer == nil {
			s.timer = time.NewTimer(left)
		} else {
			s.timer.Reset(left)
		}
		defer s.timer.Stop()
		timeout = s.timer.C
	}
	select {
	case <-s.done:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-timeout:
		return context.DeadlineExceeded
	}
}

// abandon detaches the caller from the slot. It returns false if the reply has arrived or is being
// read into the caller's buffer.
func (s *slot) abandon() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.state != slotWaiting {
		return false
	}
	s.state = slotAbandoned
	s.in = nil
	return true
}

var errTooSmall = wire.IOError("reply body is larger than requested")

// bodyBuffer returns the buffer for an n-byte reply body, or nil to discard the body.
func (s *slot) bodyBuffer(n int) []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.state != slotWaiting {
		return nil
	}
	if !s.bulk {
		s.in = make([]byte, n)
	}

	// A body that does not fit is discarded. finish sees from s.n that this has happened, and fails the call.
	s.n = n
	if n > len(s.in) {
		return nil
	}

	// From here on abandon fails, so the caller cannot return while the reader writes to its buffer.
	s.state = slotReceiving
	return s.in[:n]
}

// finish delivers the result to the waiting caller, if any, and returns the previous state.
func (s *slot) finish(reply []byte, err error) slotState {
	s.mu.Lock()
	defer s.mu.Unlock()
	before := s.state
	s.state = slotIdle
	if before == slotWaiting || before == slotReceiving {
		if s.n > len(s.in) {
			err = errTooSmall
		} else if !s.bulk {
			reply = append(reply, s.in...)
			s.n = 0
		}
		s.reply = reply
		s.err = err
		s.in = nil
		s.done <- struct{}{}
	}
	return before
}

// takeResult returns the result of a completed call.
func (s *slot) takeResult() (n int, reply []byte, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	reply = s.reply
	s.reply = nil
	return s.n, reply, s.err
}
