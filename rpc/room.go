package rpc

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// scarceTime is how long somebody waits for memory until those are cut off who hold some and do not use it.
	scarceTime = 500 * time.Millisecond
	// answerTime is how long a handler waits. Then its caller comes again, so that not all workers wait.
	answerTime = time.Second
	// slowest is how much data has to move in a second while others wait for its memory.
	slowest = 4 << 20
)

// room is memory that calls share. What is larger than all of it takes all.
type room struct {
	*semaphore.Weighted
	size   int64
	scarce func() // called while somebody waits
}

func newRoom(size int64, scarce func()) room { return room{semaphore.NewWeighted(size), size, scarce} }

// share returns what n bytes take of the room.
func (r *room) share(n int) int64 { return min(int64(n), r.size) }

// wait takes room for n bytes when it is there, or returns why ctx has ended.
func (r *room) wait(ctx context.Context, n int) error {
	over := make(chan struct{})
	defer close(over)
	go func() {
		for {
			select {
			case <-over:
				return
			case <-time.After(scarceTime):
				r.scarce()
			}
		}
	}()
	return r.Acquire(ctx, r.share(n))
}

// Buffer returns n bytes for the body of the answer to the call that ctx belongs to. They count as taken until the answer has left. A
// handler asks for them once.
func Buffer(ctx context.Context, n int) (*bufpool.Buffer, error) {
	c := serving(ctx)
	if c == nil {
		return bufpool.Get(n), nil
	}
	if !c.answers.TryAcquire(c.answers.share(n)) {
		if err := MayWait(ctx); err != nil {
			return nil, err
		}
		wait, cancel := context.WithTimeout(ctx, answerTime)
		defer cancel()
		if c.answers.wait(wait, n) != nil {
			return nil, wire.Busy("there is no memory for the answer")
		}
	}
	c.taken += c.answers.share(n)
	return bufpool.Get(n), nil
}

// left gives back the memory of an answer.
func (c *callContext) left() {
	if c.taken > 0 {
		c.answers.Release(c.taken)
		c.taken = 0
	}
}

// transit is data that moves from or to a peer, one piece after the other.
type transit struct {
	pieces atomic.Int32
	bytes  atomic.Int64 // of the last one that was begun
	since  atomic.Int64 // in Unix nanoseconds: when the one that moves could begin to
}

func (t *transit) begin(n int) {
	t.bytes.Store(int64(n))
	if t.pieces.Add(1) == 1 {
		t.since.Store(time.Now().UnixNano())
	}
}

func (t *transit) end() {
	t.since.Store(time.Now().UnixNano())
	t.pieces.Add(-1)
}

// stuck reports whether the data moves too slowly for others to wait.
func (t *transit) stuck() bool {
	began := time.Unix(0, t.since.Load())
	return t.pieces.Load() > 0 && time.Since(began) > time.Second+time.Duration(t.bytes.Load())*time.Second/slowest
}

var errSlow = errors.New("it held memory that others waited for, and moved no data")

// cutStuck hangs up on peers that hold memory for data that does not move.
func (s *Server) cutStuck() {
	if !s.cutting.TryLock() {
		return
	}
	defer s.cutting.Unlock()
	s.peers.Range(func(key, _ any) bool {
		if p := key.(*peer); p.getting.stuck() || p.giving.stuck() {
			s.refuse(p.tc.RemoteAddr(), errSlow)
			p.tc.Close()
		}
		return true
	})
}
