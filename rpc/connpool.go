package rpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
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
	bulk     [maxBulkConns]lazyConn
	overlaps overlapRate
	zones    [len(upstreams)]atomic.Pointer[zones.Zone]

	created      time.Time
	servingUntil atomic.Int64 // as a duration since created; see request.extendDeadline
}

// One goroutine at a time encrypts for a connection, and one decrypts, so a connection moves only what one core can.
// These values limit the bulk connections to one node.
const (
	baseBulkConns   = 2 // lets one transfer overlap with the next
	maxBulkConns    = 16
	cpusPerBulkConn = 4 // leaves most cores to the job

	// Bulk connections get a sixteenth of the descriptors. A node admits clients on at least a sixth of its own, so
	// with one such client per host, most of that remains for control connections.
	filesPerBulkConn = 16

	// More than baseBulkConns are only for speed, so they must fit even if each rank of a host is a client.
	ranksPerHost = 8

	// With this many over all peers, the link is the limit, and more connections would only make each one slower.
	bulkConnBudget = 64
)

// limitBulkConns returns how many bulk connections a process may have to each of its peers. files is its limit on
// descriptors.
func limitBulkConns(cpus, peers int, files uint64) int {
	peers = max(peers, 1)
	perHost := files / filesPerBulkConn / uint64(peers)
	base := int(min(perHost, baseBulkConns))
	perRank := int(min(perHost/ranksPerHost, maxBulkConns))
	return max(min(cpus/cpusPerBulkConn, bulkConnBudget/peers, perRank), base, 1)
}

// updateBulkLimit follows the size of the cluster. Connections beyond a lowered limit get no more calls, and so are
// closed as idle.
func (c *Client) updateBulkLimit() {
	c.mu.RLock()
	peers := len(c.pools)
	c.mu.RUnlock()

	// Nodes that we do not use count too. They stand for the other hosts, which may all be reading from the same
	// node as we are.
	if c.cfg.Members != nil {
		peers = max(peers, len(c.cfg.Members()))
	}
	files := syscall.Rlimit{Cur: 1024}
	_ = syscall.Getrlimit(syscall.RLIMIT_NOFILE, &files) // on failure, assume the usual limit
	c.bulkLimit.Store(int64(limitBulkConns(runtime.GOMAXPROCS(0), peers, files.Cur)))
}

// While a long poll is pending on a connection, other callers cannot read their own replies, and each pays for a
// goroutine switch. A client therefore uses further control connections while minOverlaps calls per overlapWindow find
// the first one in use. It keeps the many nearly idle clients of a large cluster at one.
const (
	minOverlaps   = 64
	overlapWindow = 500 * time.Millisecond
)

// overlapRate measures how often calls find the first control connection in use.
type overlapRate struct {
	count atomic.Uint32

	// Both times are in Unix nanoseconds. mark is when count last reached a multiple of minOverlaps. busy is the
	// latest mark that followed its predecessor within overlapWindow.
	mark, busy atomic.Int64
}

// record counts an overlapping call, and reports whether the rate of such calls is high. isMark is true for one
// call in minOverlaps.
func (r *overlapRate) record(now time.Time) (isHigh, isMark bool) {
	isRecent := func(ns int64) bool { return now.Sub(time.Unix(0, ns)).Abs() < overlapWindow }
	isMark = r.count.Add(1)%minOverlaps == 0
	if isMark && isRecent(r.mark.Swap(now.UnixNano())) {
		r.busy.Store(now.UnixNano())
	}
	return isRecent(r.busy.Load()), isMark
}

// choose returns the least busy open connection for q, or a further one that should be dialed. In the second case,
// fallback is the least busy open connection, or nil if there is none.
func (p *connPool) choose(q *request, bulkLimit int) (chosen, fallback *lazyConn) {
	// File data has its own connections, so that small calls do not queue behind it. The bulk connections may use
	// RDMA, which is not encrypted, so confidential bodies stay on the control connections.
	conns := p.control[:1]
	isBulk := q.bulk && !q.confidential
	isMark := false
	if isBulk {
		// Small calls are better off sharing system calls. With RDMA, all connections share a few buffers, which
		// many connections to one frozen node could hold.
		first := p.bulk[0].current()
		if !q.isLarge() || first != nil && transport.OffloadOf(first.tc) != nil {
			bulkLimit = min(bulkLimit, baseBulkConns)
		}
		conns = p.bulk[:bulkLimit]
	} else if cc := conns[0].current(); cc != nil && cc.inUse() > 0 {
		var isHigh bool
		isHigh, isMark = p.overlaps.record(q.start)
		if isHigh {
			conns = p.control[:]
		}
	}

	// Stop at the first idle connection. The later ones then fall idle when the load drops, and the server closes
	// them.
	least := maxCalls + 1
	for i := 0; i < len(conns) && least > 0; i++ {
		cc := conns[i].current()
		if cc == nil {
			// Another control connection helps only if a single call is in the way. Many concurrent callers are
			// better off sharing system calls on one. isMark limits how often we try.
			wantsOwnReader := isMark && least == 1
			if i == 0 || isBulk || wantsOwnReader {
				return &conns[i], chosen
			}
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
	q.pool = pool
	k, fallback := pool.choose(q, int(c.bulkLimit.Load()))
	if cc := k.current(); cc != nil {
		return cc, false, nil
	}

	// A control call may be a lease renewal, which must not wait for a handshake while a connection works. The
	// expired deadline starts the dial for later calls without waiting for it. A bulk call does wait, since it
	// would otherwise queue behind another transfer.
	if fallback != nil && !q.bulk {
		_, _, _ = k.dial(ctx, c, addr, time.Now())
		k = fallback
		fallback = nil
	}
	cc, fresh, err = k.dial(ctx, c, addr, q.deadline)

	// Perhaps only our link to the node is broken. This call does not wait for the search, but its retry benefits.
	if err != nil && c.Unreachable(addr) {
		c.searchRoute(c.getRoute(addr))
	}

	// The additional connection was only for speed, and a server at its limit may refuse it.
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
		pool = &connPool{created: time.Now()}
		for i := range pool.bulk {
			pool.bulk[i].offload = true
		}
		c.pools[key] = pool
	}
	return pool, nil
}

var errClosed = errors.New("client closed")

// lazyConn is a connection that is dialed on first use and redialed after a failure.
type lazyConn struct {
	conn    atomic.Pointer[clientConn]
	offload bool // see [transport.AllowOffload]

	// mu guards the fields below.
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

// The backoff keeps clients from flooding a node that is down, and its maximum is how late they may notice its return.
// dialTimeout equals the TCP transport's default handshake timeout.
const (
	minDialBackoff = 10 * time.Millisecond
	maxDialBackoff = timing.MaxBackoff
	dialTimeout    = 5 * time.Second
)

// boundDialBackoff returns the range of the delay after a dial that has failed with err, and has taken so long.
func boundDialBackoff(err error, took time.Duration) (least, most time.Duration) {
	if !errors.Is(err, transport.ErrBusy) {
		return minDialBackoff, maxDialBackoff
	}

	// The server is alive, and the time until its refusal shows how far behind it is. Clients that came back sooner
	// would keep its backlog full, so that every handshake would start too late to complete.
	return max(minDialBackoff, took), min(max(maxDialBackoff, 16*took), 4*dialTimeout)
}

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

	// Another call's dial may have completed since our caller looked.
	if cc := k.current(); cc != nil {
		k.mu.Unlock()
		return cc, false, nil
	}

	// All callers share one attempt. It runs on its own goroutine and not under ctx, so that the first caller's
	// cancellation does not fail the others.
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

	// A frozen host does not refuse a dial. Wait as long as keepAlive would on an open connection. If the host is
	// already known to be silent, wait only briefly, so that not every call pays that time before it tries another
	// replica.
	wait := timing.PeerSilence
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
	// Close clears pools under mu before it waits, so no goroutine can be added once that wait has begun.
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
	start := time.Now()
	tc, r, err := c.dialCurrentRoute(addr, k.offload)
	d.err = err
	if err == nil {
		// No caller has the connection yet, so the job's name precedes all calls.
		c.announceJob(tc)
		d.conn = newClientConn(tc, c.stats)
		c.updateBulkLimit()
	}

	// End the attempt and publish its result in one step, or a caller in between would dial again. The jitter keeps
	// the clients of a restarted node from returning all at once.
	k.mu.Lock()
	k.dialing = nil
	if d.err != nil {
		k.delays.Min, k.delays.Max = boundDialBackoff(d.err, min(time.Since(start), dialTimeout))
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

	// When the route is replaced, drain instead of closing, since the calls in flight may still succeed.
	stop := context.AfterFunc(r.ctx, d.conn.drain)
	defer stop()

	// spawn fails only if the client is closed, and readLoop then ends the connection at once.
	c.spawn(func() { c.keepAlive(d.conn, r) })
	err = d.conn.readLoop(c.ctx)

	// A successor may have been dialed while this connection was draining, and must stay.
	k.conn.CompareAndSwap(d.conn, nil)

	// A plain close is routine, as after an idle timeout or a shutdown, and gets no warning.
	if !errors.Is(err, transport.ErrClosed) {
		c.cfg.Log.Warn("RPC connection lost; reconnecting on the next request",
			zap.String("peer", addr), zap.Error(err))
	}
}

// dialCurrentRoute connects to addr and records the result. It starts over if the route changes.
func (c *Client) dialCurrentRoute(addr string, offload bool) (transport.Conn, *route, error) {
	for {
		r := c.getRoute(addr)
		tc, err := c.dialInTurn(r, offload)
		if err == nil || !r.isReplaced() || c.ctx.Err() != nil {
			c.recordDial(r, err)
			return tc, r, err
		}
	}
}

// recordDial notes the result of a dial. A slow handshake does not make a node silent while its other connections
// deliver. If they stop, their keepAlive reports it.
func (c *Client) recordDial(r *route, err error) {
	if !isTimeout(err) || !r.isDelivering() {
		c.failures.record(r.addr, err)
	}
}

// dialRoute dials r, and searches for another route for as long as that is slow.
func (c *Client) dialRoute(r *route, offload bool) (transport.Conn, error) {
	ctx, cancel := context.WithCancel(r.ctx)
	defer cancel()
	search := time.AfterFunc(slowDial, func() {
		for ; ctx.Err() == nil; backoff.Sleep(ctx, silentDialWait) {
			c.searchRoute(r)
		}
	})
	defer search.Stop()

	// The waiting calls give up at this time, before the dial does. Record the silence then, so that their retries
	// fail fast.
	silence := time.AfterFunc(timing.PeerSilence, func() { c.recordDial(r, errSilent) })
	defer silence.Stop()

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
		// The assertion holds, because searchRoute chooses relays only for a transport that has tunnels.
		tc, err = c.cfg.Transport.(transport.Tunneler).DialVia(ctx, relay, addr)
	}
	if err != nil {
		return nil, err
	}

	// The transport's handshake does not mean that the server has a place for us. If we sent a call now and were
	// then turned away, its outcome would be unknown, so wait for the first frame. Recv takes no context, and is
	// interrupted by closing.
	stop := context.AfterFunc(ctx, func() { tc.Close() })
	defer stop()
	head, _, err := tc.Recv(func([]byte, int) ([]byte, error) { return nil, nil })
	if err == nil && (len(head) != 1 || head[0] != byte(kindWelcome)) {
		err = fmt.Errorf("%w: first frame % x", transport.ErrProtocol, head[:min(len(head), 16)])
		if len(head) == 1 && head[0] == byte(kindBusy) {
			err = transport.ErrBusy
		}
	}
	if err != nil {
		tc.Close()

		// After a timeout, err only reports our own Close. The caller needs the timeout to tell silence from a
		// refusal.
		return nil, cmp.Or(ctx.Err(), err)
	}
	return tc, nil
}
