package rpc

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
)

// letGoTime is how long a call may keep its buffers after its context has ended, while data moves from or to them. Then the
// connection is closed: whatever waits on it is stuck in the same place.
const letGoTime = time.Second

const (
	stuckBytes = 32 << 10  // from this size on a call's data may be stuck for long,
	heavyBytes = 256 << 10 // and from this it takes longer than anything else about the call
)

var errNotBegun = errors.New("not begun")

// line is a client's connection to a server.
type line struct {
	tc      transport.Conn
	stats   *traffic
	leaving atomic.Bool // takes no new calls
	free    chan uint16 // numbers for calls
	slots   [maxCalls]slot

	find    transport.Place // place, made once
	turn    chan struct{}   // holds a value while nobody reads; whoever takes it does
	need    chan struct{}   // gets a value when calls wait and nobody reads
	pending atomic.Int32    // calls whose answers have not come
	dozing  atomic.Bool     // run waits for need alone
	heavy   atomic.Bool     // the last call moves much data

	ending sync.Once
	lost   chan struct{} // closed when the connection is
	err    error         // why; to be read when lost is closed
}

func newLine(tc transport.Conn, stats *traffic) *line {
	l := &line{
		tc: tc, stats: stats, free: make(chan uint16, maxCalls),
		turn: make(chan struct{}, 1), need: make(chan struct{}, 1), lost: make(chan struct{}),
	}
	l.find = l.place
	l.turn <- struct{}{}
	for i := range l.slots {
		l.free <- uint16(i)
	}
	return l
}

func (l *line) inUse() int { return maxCalls - len(l.free) }

// call sends q and waits for the answer. An error that is neither a status, nor errNotBegun, nor transport.ErrUnsent leaves the
// outcome open.
func (l *line) call(ctx context.Context, q *request) (int, error) {
	number, err := l.number(ctx, q)
	if err != nil {
		return 0, err
	}
	s := &l.slots[number]
	s.begin(q.in)
	l.pending.Add(1)
	if heavy := q.heavy(); heavy != l.heavy.Load() {
		l.heavy.Store(heavy)
		l.ask() // to read for it
	}
	if err := l.send(ctx, number, q); errors.Is(err, transport.ErrTooLong) {
		l.pending.Add(-1)
		s.abandon()
		l.release(number)
		return 0, &wire.Status{Class: wire.Broken, Errno: syscall.EMSGSIZE, Text: q.name + ": " + err.Error()}
	} else if err != nil {
		l.close() // and the number with it
		if !s.abandon() {
			<-s.done // nothing writes into the caller's memory any more
		}
		return 0, err
	}
	if err := l.wait(ctx, s, q); err != nil {
		if s.abandon() {
			_ = l.tell(kindCancel, number) // a lost connection shows in its reader
			return 0, err
		}
		l.hurry(s)
	}
	n, reply, err := s.end()
	l.release(number)
	if ctx.Err() != nil && errors.Is(err, transport.ErrClosed) {
		err = fmt.Errorf("%w: %w", ctx.Err(), err) // the first may be why
	}
	if err != nil {
		return 0, err
	}
	q.heads[1] = len(reply)
	return n, q.answer(reply)
}

// number returns a free number, waiting for one when too many calls are in progress.
func (l *line) number(ctx context.Context, q *request) (uint16, error) {
	select {
	case number := <-l.free:
		return number, nil
	default:
	}
	timeout := time.NewTimer(time.Until(q.deadline))
	defer timeout.Stop()
	select {
	case number := <-l.free:
		return number, nil
	case <-l.lost:
		return 0, transport.ErrUnsent
	case <-ctx.Done():
		return 0, fmt.Errorf("%w: %w", errNotBegun, ctx.Err())
	case <-timeout.C:
		return 0, fmt.Errorf("%w: %w", errNotBegun, context.DeadlineExceeded)
	}
}

// release makes a number free. The last one on a connection that takes no new calls closes it.
func (l *line) release(number uint16) {
	l.free <- number
	l.leave()
}

func (l *line) leave() {
	if l.leaving.Load() && l.inUse() == 0 {
		l.close()
	}
}

// close ends the connection. New calls make another.
func (l *line) close() {
	l.leaving.Store(true)
	l.tc.Close()
	l.ask() // somebody has to find out
}

// send transmits q as call number.
func (l *line) send(ctx context.Context, number uint16, q *request) error {
	s := scratches.Get().(*scratch)
	defer s.release()
	left := max(q.deadline.Sub(q.start).Microseconds(), 1)
	head := s.encode(header{Kind: kindCall, Call: number, Method: q.id, Hop: q.hop, Left: uint64(left), Origin: q.origin, Before: q.before}, q.fields)
	size := q.outBytes()
	q.heads[0] = len(head)
	l.stats.sent.Add(uint64(len(head) + size))
	if size < stuckBytes {
		return transmit(l.tc, l.inUse(), head, q.out...)
	}
	// A peer that takes nothing must not hold the caller's memory for longer than the caller wants to wait.
	ctx, cancel := context.WithDeadline(ctx, q.deadline)
	defer cancel()
	sent := make(chan struct{})
	defer close(sent)
	defer context.AfterFunc(ctx, func() { l.closeUnless(sent) })()
	return l.tc.Send(head, q.out...)
}

// closeUnless closes the connection, unless done is closed within letGoTime.
func (l *line) closeUnless(done <-chan struct{}) {
	timeout := time.NewTimer(letGoTime)
	defer timeout.Stop()
	select {
	case <-done:
	case <-timeout.C:
		l.close()
	}
}

// tell transmits a frame about a call that is nothing but a header.
func (l *line) tell(k kind, number uint16) error {
	s := scratches.Get().(*scratch)
	defer s.release()
	return l.tc.Send(s.encode(header{Kind: k, Call: number}))
}

// hurry waits for an answer whose body is arriving, but not for a peer that stalls.
func (l *line) hurry(s *slot) {
	timeout := time.NewTimer(letGoTime)
	defer timeout.Stop()
	select {
	case <-s.done:
	case <-timeout.C:
		l.close()
		<-s.done
	}
}

// answer reads a reply into q. It returns the status unless that is OK.
func (q *request) answer(reply []byte) error {
	s := scratches.Get().(*scratch)
	defer s.release()
	s.Coder = *codec.NewDecoder(reply)
	st := &s.st
	if st.Code(&s.Coder); st.Class == wire.OK {
		q.reply.Code(&s.Coder)
	}
	if err := s.Finish(); err != nil {
		return wire.Damaged("%s: reply: %v", q.name, err)
	}
	if st.Class == wire.OK {
		return nil
	}
	own := *st
	return &own
}
