package rpc

import (
	"context"
	"errors"
	"sync"
	"time"

	"go.opentelemetry.io/otel/trace"

	"github.com/benchfs/benchfs/internal/telemetry/zones"
)

// callContext is the context of one call at the server. Most handlers never wait for it, so the timer behind it is only
// made for one that does.
type callContext struct {
	parent   context.Context // ends with the connection
	deadline time.Time
	hop      uint8
	eager    bool // on the connection's reader, where nothing may wait
	conn     *zones.Connection
	spent    zones.Spent
	span     trace.Span // nil when the call is not traced
	answers  *room
	taken    int64 // of answers

	mu     sync.Mutex
	ctx    context.Context // nil until somebody waits
	cancel context.CancelFunc
	ended  bool
}

type callKey struct{}

// serving returns the call that is served with ctx, or nil.
func serving(ctx context.Context) *callContext {
	c, _ := ctx.Value(callKey{}).(*callContext)
	return c
}

type againKey struct{}

// Again returns a context for a call that was attempted before. The node that answers it counts those attempts among the reasons why it was slow.
func Again(ctx context.Context, before zones.Retries) context.Context {
	return context.WithValue(ctx, againKey{}, before)
}

var errLater = errors.New("this handler has to wait")

// MayWait is called by the handler of an [Eager] method before it waits for anything. It returns nil when it may. Otherwise the
// handler returns the error, and is called again where it may. Calls of other nodes with ctx ask by themselves.
func MayWait(ctx context.Context) error {
	if c := serving(ctx); c != nil && c.eager {
		return errLater
	}
	return nil
}

// full returns a context of the standard library with the same fate.
func (c *callContext) full() context.Context {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ctx == nil {
		c.ctx, c.cancel = context.WithDeadline(c.parent, c.deadline)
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
func (c *callContext) Done() <-chan struct{} { return c.full().Done() }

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
	if key == (callKey{}) {
		return c
	}
	if key == (zones.SpentKey{}) {
		return &c.spent
	}
	if key == (zones.ConnectionKey{}) {
		return c.conn
	}
	return c.full().Value(key)
}
