package rpc

import (
	"container/list"
	"context"
	"sync"
	"time"
)

// CallSet tracks the calls whose handlers depend on something that can block without regard to their
// contexts, such as a disk. The zero value is ready for use.
type CallSet struct {
	mu    sync.Mutex
	calls list.List // of *call, in the order of Add
}

// Add puts the call that ctx belongs to into the set until its handler returns. It must be called from the
// handler's goroutine. It does nothing outside a handler, in an inline or eager run, which must not block, or if
// the call is already in a set.
func (s *CallSet) Add(ctx context.Context) {
	c := callFromContext(ctx)
	if c == nil || c.eager || c.call.m.inline || c.call.set != nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	c.call.set = s
	c.call.setEntry = s.calls.PushBack(c.call)
}

func (c *call) leaveSet() {
	if c.set == nil {
		return
	}
	c.set.mu.Lock()
	defer c.set.mu.Unlock()
	c.set.calls.Remove(c.setEntry)
}

// Oldest returns the arrival time and deadline of the call that has been in the set longest, even if it
// was abandoned. ok is false if the set is empty.
func (s *CallSet) Oldest() (start, deadline time.Time, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.calls.Len() == 0 {
		return start, deadline, false
	}
	c := s.calls.Front().Value.(*call)
	return c.start, c.deadline, true
}

// Abandon responds to all calls in the set with err, cancels their contexts, and passes their workers
// and memory budgets on. The handlers keep their buffers and may still take effect, so err must not
// claim otherwise. The caller bounds that memory by refusing further calls. Abandon does not block.
func (s *CallSet) Abandon(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for e := s.calls.Front(); e != nil; e = e.Next() {
		e.Value.(*call).abandon(err)
	}
}

// abandon completes a call in place of its running handler. It is idempotent.
func (c *call) abandon(err error) {
	// The handler may return at this very moment. Whichever of us unregisters the call replies and frees its
	// budget.
	calls, was := c.sc.unregisterCall(c)
	if was == callDetached {
		return
	}
	c.end()
	c.head.release()

	// Release the reservation but not the buffer, which the blocked system call may still use.
	c.body.memory.release()

	// The hold can be released twice, so the handler may still do so when it returns. The reply's budget is not
	// released here, but by sendResponse.
	if hold := c.forward.Load(); hold != nil {
		hold.release()
	}

	// A parked call has given up its worker already.
	if was == callActive {
		c.sc.s.hops[c.hop].handOff()
	}

	// Sending can block, and our caller holds the set's mutex. serveConn waits for finishCall, and so for this
	// goroutine.
	go func() {
		s := scratchPool.Get().(*scratch)
		c.sendResponse(s, c.errorResponse(s, err), calls)
		c.sc.finishCall()
	}()
}
