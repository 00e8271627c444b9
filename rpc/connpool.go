package rpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/transport"
)

// poolKey identifies a connection pool.
type poolKey struct {
	addr string
	hop  uint8
}

// connPool holds the connections to one node for one hop.
type connPool struct {
	control  [3]lazyConn
	bulk     [2]lazyConn
	overlaps overlapRate
	zones    [len(upstreams)]atomic.Pointer[zones.Zone]
}

// Beside a long poll, no caller can read its own reply. So a client uses further control connections while minOverlaps
// calls per overlapWindow find the first one in use. Most clients of a large cluster are nearly idle.
const minOverlaps, overlapWindow = 64, 500 * time.Millisecond

type overlapRate struct {
	count      atomic.Uint32
	mark, busy atomic.Int64 // in Unix ns: the last multiple of minOverlaps, and the last that came in time
}

// record counts a call. isMark is true for one in minOverlaps.
func (r *overlapRate) record(now time.Time) (isHigh, isMark bool) {
	isRecent := func(ns int64) bool { return now.Sub(time.Unix(0, ns)).Abs() < overlapWindow }
	isMark = r.count.Add(1)%minOverlaps == 0
	if isMark && isRecent(r.mark.Swap(now.UnixNano())) {
		r.busy.Store(now.UnixNano())
	}
	return isRecent(r.busy.Load()), isMark
}

// choose returns the least busy connection for q, or one to dial. In that case, fallback is the former, or nil.
func (p *connPool) choose(q *request) (chosen, fallback *lazyConn) {
	conns := p.control[:1]
	isBulk := q.bulk && !q.confidential
	isMark := false
	if isBulk {
		conns = p.bulk[:]
	} else if cc := conns[0].current(); cc != nil && cc.inUse() > 0 {
		var isHigh bool
		isHigh, isMark = p.overlaps.record(q.start)
		if isHigh {
			conns = p.control[:]
		}
	}
	least := maxCalls + 1
	for i := 0; i < len(conns) && least > 0; i++ {
		cc := conns[i].current()
		if cc == nil && (i == 0 || isBulk || isMark && least == 1) { // many callers are better off batched
			return &conns[i], chosen
		} else if cc == nil {
			break
		}
		if n := cc.inUse(); n < least {
			chosen = &conns[i]
			least = n
		}
	}
	return chosen, nil
}

// getConn returns a connection for q. fresh reports whether it was just dialed.
func (c *Client) getConn(ctx context.Context, addr string, q *request) (cc *clientConn, fresh bool, err error) {
	pool, err := c.getPool(poolKey{addr, q.hop})
	if err != nil {
		return nil, false, err
	}
	k, fallback := pool.choose(q)
	if cc := k.current(); cc != nil {
		return cc, false, nil
	}
	if fallback != nil && !q.bulk { // a lease renewal must not wait for a handshake
		_, _, _ = k.dial(ctx, c, addr, time.Now())
		k = fallback
		fallback = nil
	}
	cc, fresh, err = k.dial(ctx, c, addr, q.deadline)
	if err != nil && c.Unreachable(addr) {
		c.searchRoute(c.getRoute(addr))
	}
	if err != nil && fallback != nil {
		if cc := fallback.current(); cc != nil {
			return cc, false, nil // fall back to the busy connection
		}
	}
	return cc, fresh, err
}

func (c *Client) getPool(key poolKey) (*connPool, error) {
	c.mu.RLock()
	pool := c.pools[key]
	c.mu.RUnlock()
	if pool != nil {
		return pool, nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.pools == nil {
		return nil, errClosed
	}
	pool = c.pools[key]
	if pool == nil {
		pool = &connPool{bulk: [2]lazyConn{{offload: true}, {offload: true}}}
		c.pools[key] = pool
	}
	return pool, nil
}

var errClosed = errors.New("client closed")

// lazyConn is a connection that is dialed on first use and redialed after a failure.
type lazyConn struct {
	conn    atomic.Pointer[clientConn]
	offload bool // see [transport.AllowOffload]

	mu      sync.Mutex
	dialing *dialAttempt
	delays  backoff.Exponential // between dials that fail
	retryAt time.Time           // earliest time of the next dial
	err     error               // error of the last dial
}

// dialAttempt is a dial in progress, shared by all calls that need the connection.
type dialAttempt struct {
	done chan struct{}
	conn *clientConn
	err  error
}

// Reconnect backoff bounds and dial timeout.
const (
	minDialBackoff = 10 * time.Millisecond
	maxDialBackoff = 500 * time.Millisecond
	dialTimeout    = 5 * time.Second
)

// current returns the connection if it accepts new calls, and nil otherwise.
func (k *lazyConn) current() *clientConn {
	if cc := k.conn.Load(); cc != nil && !cc.draining.Load() {
		return cc
	}
	return nil
}

// dial starts or joins a dial and returns the connection. During backoff it fails immediately with
// the previous error.
func (k *lazyConn) dial(ctx context.Context, c *Client, addr string, deadline time.Time) (*clientConn, bool, error) {
	k.mu.Lock()
	if cc := k.current(); cc != nil {
		k.mu.Unlock()
		return cc, false, nil
	}
	d := k.dialing
	if d == nil {
		if time.Now().Before(k.retryAt) {
			defer k.mu.Unlock()
			return nil, false, k.err
		}
		d = &dialAttempt{done: make(chan struct{})}
		k.dialing = d
		if !c.spawn(func() { k.connect(c, addr, d) }) {
			k.dialing = nil
			k.mu.Unlock()
			return nil, false, errClosed
		}
	}
	k.mu.Unlock()
	wait := deadTicks * keepaliveTick
	cause := errSilent
	if c.failures.isSilent(addr) {
		wait = silentDialWait // the dial continues in the background
	}
	if left := time.Until(deadline); left < wait {
		wait = left
		cause = context.DeadlineExceeded
	}
	select {
	case <-d.done:
		return d.conn, true, d.err
	case <-ctx.Done():
		return nil, false, ctx.Err()
	case <-time.After(wait):
		return nil, false, cause
	}
}

// spawn runs f in a goroutine that Close waits for. It returns false if the client is closed.
func (c *Client) spawn(f func()) bool {
	c.mu.RLock()
	defer c.mu.RUnlock()
	if c.pools == nil {
		return false
	}
	c.wg.Go(f)
	return true
}

// connect completes d and then runs the new connection's read loop until it closes.
func (k *lazyConn) connect(c *Client, addr string, d *dialAttempt) {
	tc, r, err := c.dialCurrentRoute(addr, k.offload)
	d.err = err
	if err == nil {
		c.announceJob(tc)
		d.conn = newClientConn(tc, c.stats)
	}
	k.mu.Lock()
	k.dialing = nil
	if d.err != nil {
		k.delays.Min, k.delays.Max = minDialBackoff, maxDialBackoff // a lazyConn starts as a zero value
		k.retryAt = time.Now().Add(backoff.Jitter(k.delays.Next()))
		k.err = d.err
	} else {
		k.delays.Reset()
		k.conn.Store(d.conn)
	}
	k.mu.Unlock()
	close(d.done)
	if d.err != nil {
		return
	}
	defer context.AfterFunc(r.ctx, d.conn.drain)()
	c.spawn(func() { c.keepAlive(d.conn, r) })
	err = d.conn.readLoop(c.ctx)
	k.conn.CompareAndSwap(d.conn, nil)
	if !errors.Is(err, transport.ErrClosed) {
		c.cfg.Log.Warn("RPC connection lost; reconnecting on the next request",
			zap.String("peer", addr), zap.Error(err))
	}
}

// dialCurrentRoute connects to addr and records the result. It starts over if the route changes.
func (c *Client) dialCurrentRoute(addr string, offload bool) (transport.Conn, *route, error) {
	for {
		r := c.getRoute(addr)
		tc, err := c.dialRoute(r, offload)
		if err == nil || !r.isReplaced() || c.ctx.Err() != nil {
			c.failures.record(addr, err)
			return tc, r, err
		}
	}
}

// dialRoute dials r, and searches for another route for as long as that is slow.
func (c *Client) dialRoute(r *route, offload bool) (transport.Conn, error) {
	ctx, cancel := context.WithCancel(r.ctx)
	defer cancel()
	defer time.AfterFunc(slowDial, func() {
		for ; ctx.Err() == nil; backoff.Sleep(ctx, silentDialWait) {
			c.searchRoute(r)
		}
	}).Stop()
	defer time.AfterFunc(deadTicks*keepaliveTick, func() { c.failures.record(r.addr, errSilent) }).Stop()
	if offload {
		return c.dial(transport.AllowOffload(ctx), r.addr, r.relay)
	}
	return c.dial(ctx, r.addr, r.relay)
}

// dial connects to addr, through relay unless that is empty, and waits for the server's welcome
// frame.
func (c *Client) dial(ctx context.Context, addr, relay string) (transport.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	var tc transport.Conn
	var err error
	if relay == "" {
		tc, err = c.cfg.Transport.Dial(ctx, addr)
	} else {
		tc, err = c.cfg.Transport.(transport.Tunneler).DialVia(ctx, relay, addr)
	}
	if err != nil {
		return nil, err
	}
	defer context.AfterFunc(ctx, func() { tc.Close() })()
	head, _, err := tc.Recv(func([]byte, int) ([]byte, error) { return nil, nil })
	if err == nil && (len(head) != 1 || head[0] != byte(kindWelcome)) {
		err = fmt.Errorf("%w: first frame % x", transport.ErrProtocol, head[:min(len(head), 16)])
		if len(head) == 1 && head[0] == byte(kindBusy) {
			err = transport.ErrBusy
		}
	}
	if err != nil {
		tc.Close()
		return nil, cmp.Or(ctx.Err(), err)
	}
	return tc, nil
}
