package rpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/transport"
)

// routeKey names the connections that a call may take.
type routeKey struct {
	addr string
	hop  uint8
}

// route is the connections to one node for calls of one hop.
type route struct {
	control link
	bulk    [2]link
	zones   [len(upstreams)]atomic.Pointer[zones.Zone]
}

// line returns a connection for q. fresh says that it was just made.
func (c *Client) line(ctx context.Context, addr string, q *request) (l *line, fresh bool, err error) {
	r, err := c.route(routeKey{addr, q.hop})
	if err != nil {
		return nil, false, err
	}
	k := &r.control
	if q.bulk {
		if k = &r.bulk[0]; k.busier(&r.bulk[1]) {
			k = &r.bulk[1]
		}
	}
	if l := k.open(); l != nil {
		return l, false, nil
	}
	l, fresh, err = k.dial(ctx, c, addr, q.deadline)
	if err != nil && k == &r.bulk[1] {
		if l := r.bulk[0].open(); l != nil {
			return l, false, nil // busy, but there
		}
	}
	return l, fresh, err
}

func (c *Client) route(key routeKey) (*route, error) {
	c.mu.RLock()
	r, closed := c.routes[key], c.routes == nil
	c.mu.RUnlock()
	if r != nil {
		return r, nil
	}
	if closed {
		return nil, errClosed
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.routes == nil {
		return nil, errClosed
	}
	if r = c.routes[key]; r == nil {
		r = &route{}
		c.routes[key] = r
	}
	return r, nil
}

var errClosed = errors.New("client closed")

// link is a place for a connection, which is made when it is needed and made anew when it is lost.
type link struct {
	line atomic.Pointer[line]

	mu      sync.Mutex
	dialing *dialing
	pause   time.Duration // between attempts; grows while they fail
	until   time.Time     // no attempt before
	err     error         // of the last one
}

// dialing is an attempt to connect, which any number of calls wait for.
type dialing struct {
	done chan struct{}
	line *line
	err  error
}

// How long a link that cannot connect waits before the next attempt.
const (
	firstPause = 10 * time.Millisecond
	lastPause  = 500 * time.Millisecond
	dialTime   = 5 * time.Second
)

// open returns the link's connection if it takes calls.
func (k *link) open() *line {
	if l := k.line.Load(); l != nil && !l.leaving.Load() {
		return l
	}
	return nil
}

// busier reports whether a call is better off on other.
func (k *link) busier(other *link) bool {
	l := k.open()
	if l == nil || l.inUse() == 0 {
		return false
	}
	o := other.open()
	return o == nil || o.inUse() < l.inUse()
}

// dial returns a new connection, or the last attempt's error while it is too early for another.
func (k *link) dial(ctx context.Context, c *Client, addr string, deadline time.Time) (*line, bool, error) {
	k.mu.Lock()
	if l := k.open(); l != nil {
		k.mu.Unlock()
		return l, false, nil
	}
	d := k.dialing
	if d == nil {
		if time.Now().Before(k.until) {
			defer k.mu.Unlock()
			return nil, false, k.err
		}
		d = &dialing{done: make(chan struct{})}
		k.dialing = d
		if !c.start(func() { k.connect(c, addr, d) }) {
			k.dialing = nil
			k.mu.Unlock()
			return nil, false, errClosed
		}
	}
	k.mu.Unlock()
	timeout := time.NewTimer(time.Until(deadline))
	defer timeout.Stop()
	select {
	case <-d.done:
		return d.line, true, d.err
	case <-ctx.Done():
		return nil, false, ctx.Err()
	case <-timeout.C:
		return nil, false, context.DeadlineExceeded
	}
}

// start runs f on a goroutine that Close waits for. It is false when the client is closed.
func (c *Client) start(f func()) bool {
	c.mu.RLock()
	defer c.mu.RUnlock()
	if c.routes == nil {
		return false
	}
	c.ended.Go(f)
	return true
}

// connect makes d succeed or fail, and then reads the new connection until it ends.
func (k *link) connect(c *Client, addr string, d *dialing) {
	d.line, d.err = c.open(addr)
	k.mu.Lock()
	k.dialing = nil
	if d.err != nil {
		k.pause = min(max(2*k.pause, firstPause), lastPause)
		k.until = time.Now().Add(k.pause/2 + rand.N(k.pause/2))
		k.err = d.err
	} else {
		k.pause = 0
		k.line.Store(d.line)
	}
	k.mu.Unlock()
	close(d.done)
	if d.err != nil {
		return
	}
	err := d.line.run(c.ctx)
	k.line.CompareAndSwap(d.line, nil)
	if !errors.Is(err, transport.ErrClosed) {
		c.cfg.Log.Warn("connection lost", zap.String("peer", addr), zap.Error(err))
	}
}

// open connects and waits for the server's welcome.
func (c *Client) open(addr string) (*line, error) {
	ctx, cancel := context.WithTimeout(c.ctx, dialTime)
	defer cancel()
	tc, err := c.cfg.Transport.Dial(ctx, addr)
	if err != nil {
		return nil, err
	}
	defer context.AfterFunc(ctx, func() { tc.Close() })()
	head, _, err := tc.Recv(func([]byte, int) ([]byte, error) { return nil, nil })
	if err == nil && (len(head) != 1 || head[0] != byte(kindWelcome)) {
		err = fmt.Errorf("%w: first frame % x", transport.ErrGarbage, head[:min(len(head), 16)])
		if len(head) == 1 && head[0] == byte(kindBusy) {
			err = errBusy
		}
	}
	if err != nil {
		tc.Close()
		return nil, cmp.Or(ctx.Err(), err)
	}
	return newLine(tc, c.stats), nil
}
