package rpc

import (
	"context"

	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	maxParkedCalls = maxCalls * 3 / 4 // per connection; the other call numbers remain available
	minParkedBytes = 32 << 20         // per hop, for the stacks and heads of parked calls
	stackBytes     = 16 << 10         // typical stack size of a handler
	// A connection's first parked call of each method is exempt from these limits if its request is
	// at most this large. No number of other waiters can then keep a client from polling.
	exemptBytes = 4 << 10
)

var errTooManyParked = wire.Busy("too many waiting calls")

// callState tells which shared resources a call holds.
type callState uint8

const (
	callDetached callState = iota // none: the call is inline or abandoned, or its handler has returned
	callActive                    // request memory and, once started, a worker
	callParked                    // no worker, and memory from the budgets for parked calls
)

// Park must be called by a handler before a wait that may be long. For the rest of the call, the
// handler holds no worker, and its request moves to a separate memory budget.
//
// If Park fails, the handler must return the error instead of waiting. It is the error of
// [MayWait], or a Transient status if too many calls are parked. Park is idempotent and safe for
// concurrent use. It does nothing outside a handler.
func Park(ctx context.Context) error {
	c := callFromContext(ctx)
	switch {
	case c == nil:
		return nil
	case c.eager:
		return errWouldBlock
	}
	return c.call.park()
}

// park moves an active call to the budgets for parked calls and frees its worker.
func (c *call) park() error {
	sc := c.sc
	pool := c.sc.s.hops[c.hop]

	// Several goroutines of a handler may park at once, and CallSet.Abandon may race with them. The state changes
	// under mu, so exactly one of them gives the worker away.
	sc.mu.Lock()
	defer sc.mu.Unlock()
	if c.state != callActive {
		return nil
	}

	// Without a worker, only these limits bound the waiting goroutines. Refuse rather than wait for them, since we
	// still hold the worker. The first small call of each method is exempt, so that a client can always poll.
	var head, body reservation
	if sc.parkedByMethod[c.m] > 0 || len(c.fields) > exemptBytes {
		if sc.parked >= maxParkedCalls || !head.tryAcquire(&pool.parkedHeads, stackBytes+len(c.fields)) {
			return errTooManyParked
		}
	}

	// Free the ordinary budget, because the request that ends our wait may need it in order to be read.
	c.head.release()
	c.state = callParked
	c.head = head
	// A body that does not fit keeps its reservation, which slows down writers without failing them.
	if body.tryAcquire(&pool.parkedBodies, c.body.n) {
		c.body.memory.release()
		c.body.memory = body
	}
	sc.parked++
	sc.parkedByMethod[c.m]++

	// A long poll is parked before it ever has a worker.
	if !c.m.longPoll {
		pool.handOff()
	}
	return nil
}
