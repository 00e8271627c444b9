package rpc

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"go.opentelemetry.io/otel/trace"

	"github.com/benchfs/benchfs/internal/stats/zones"
)

// callContext is the context passed to a handler. Most handlers never wait on it, so the underlying
// context and its timer are created lazily.
type callContext struct {
	call        *call
	parent      context.Context // canceled when the connection closes
	deadline    time.Time
	hop         uint8
	eager       bool // running on the connection's reader, which must not block
	conn        *zones.Connection
	spent       zones.PhaseTimes
	timed       bool                    // see header.Timed
	delays      [NumDelays]atomic.Int64 // in nanoseconds
	span        trace.Span              // nil when the call is not traced
	replyBudget *memoryBudget
	reserved    atomic.Int64 // bytes reserved from replyBudget

	mu     sync.Mutex
	ctx    context.Context // created lazily
	cancel context.CancelFunc
	ended  bool
}

type callKey struct{}

// callFromContext returns the server call that ctx belongs to, or nil.
func callFromContext(ctx context.Context) *callContext {
	c, _ := ctx.Value(callKey{}).(*callContext)
	return c
}

type retriesKey struct{}

// WithRetries returns a context that marks calls as retries. The server includes the earlier
// attempts in its slow request log.
func WithRetries(ctx context.Context, retries zones.Retries) context.Context {
	return context.WithValue(ctx, retriesKey{}, retries)
}

var errWouldBlock = errors.New("handler would block")

// MayWait must be called by an [Eager] handler before it blocks. It returns nil if blocking is
// allowed. Otherwise the handler must return the error, and is then rerun on a worker. [Call] and
// [CallBulk] perform this check themselves.
func MayWait(ctx context.Context) error {
	if c := callFromContext(ctx); c != nil && c.eager {
		return errWouldBlock
	}
	return nil
}

// stdContext returns the equivalent standard context, creating it on first use.
func (c *callContext) stdContext() context.Context {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ctx == nil {
		c.ctx, c.cancel = context.WithDeadline(c.parent, c.deadline)

		// The call may have been canceled before there was a context to cancel.
		if c.ended {
			c.cancel()
		}
	}
	return c.ctx
}

// end cancels the context.
func (c *callContext) end() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.ended = true
	if c.cancel != nil {
		c.cancel()
	}
}

// Deadline implements [context.Context].
func (c *callContext) Deadline() (time.Time, bool) { return c.deadline, true }

// Done implements [context.Context].
func (c *callContext) Done() <-chan struct{} { return c.stdContext().Done() }

// Err implements [context.Context].
func (c *callContext) Err() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.ctx != nil:
		return c.ctx.Err()
	case c.ended:
		return context.Canceled
	case !time.Now().Before(c.deadline):
		return context.DeadlineExceeded
	}
	return c.parent.Err()
}

// Value implements [context.Context].
func (c *callContext) Value(key any) any {
	switch key.(type) {
	case callKey:
		return c
	case zones.PhaseTimesKey:
		return &c.spent
	case zones.ConnectionKey:
		return c.conn
	}
	return c.stdContext().Value(key)
}
