package rpc

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/transport"
)

// Silence on a connection is counted in ticks rather than elapsed time, so that a client that was
// itself paused or starved of CPU does not blame the peer.
const (
	keepaliveTick = timing.PeerSilence / deadTicks
	pingTicks     = 2 // send a ping frame
	probeTicks    = 3 // dial a second connection, since backpressure can delay the ping, and seek a relay
	deadTicks     = 6 // close the connection

	// stallTimeout is how long one connection to a live node may deliver nothing. With much less, backpressure would
	// close connections.
	stallTimeout = 10 * time.Second

	// silentDialWait is how long a call waits for a connection to a peer that was found silent. It is enough for a
	// handshake if the peer is back.
	silentDialWait = 100 * time.Millisecond
)

var errSilent = fmt.Errorf("%w: not responding", transport.ErrTimeout)

// peerFailures records the peers whose last dial or keepalive failed.
type peerFailures struct {
	silent sync.Map // address to bool: true for a timeout, false for an explicit error
}

// record notes the result of an attempt to contact addr.
func (p *peerFailures) record(addr string, err error) {
	// A server that reports being busy is alive and reachable.
	if err == nil || errors.Is(err, transport.ErrBusy) {
		p.silent.Delete(addr)
		return
	}
	p.silent.Store(addr, isTimeout(err))
}

func isTimeout(err error) bool {
	var timeout interface{ Timeout() bool }
	return errors.Is(err, transport.ErrTimeout) || errors.As(err, &timeout) && timeout.Timeout()
}

func (p *peerFailures) isSilent(addr string) bool {
	silent, _ := p.silent.Load(addr)
	return silent == true
}

// Unreachable reports whether the last attempt to contact addr failed. It sends nothing; use
// [Client.Reconnect] to refresh the result.
func (c *Client) Unreachable(addr string) bool {
	_, failed := c.failures.silent.Load(addr)
	return failed
}

// Probe checks on a new connection that a server responds at addr, even if only to report that it
// is busy. It ignores the reconnect backoff and returns within five seconds.
func (c *Client) Probe(ctx context.Context, addr string) error {
	return c.probeRoute(ctx, c.getRoute(addr))
}

// Reconnect tries to reach addr again, and so refreshes [Client.Unreachable]. The attempt may continue after it
// returns.
//
// Unlike [Client.Probe], it shares its dial with the calls to addr, and keeps the connection for them. A peer that
// seems unreachable because it is overloaded thus gets one handshake, which is not wasted.
func (c *Client) Reconnect(ctx context.Context, addr string) {
	pool, err := c.getPool(poolKey{addr: addr})
	if err != nil {
		return
	}

	// Both attempts record their own result. An open connection proves nothing, since it may have been idle while
	// another one failed.
	if k := &pool.control[0]; k.current() == nil {
		_, _, _ = k.dial(ctx, c, addr, time.Now())
	} else {
		_ = c.Probe(ctx, addr)
	}
}

// probeRoute is probePath, but also records a success.
func (c *Client) probeRoute(ctx context.Context, r *route) error {
	err := c.probePath(ctx, r.addr, r.relay)
	if err == nil {
		c.failures.record(r.addr, nil)
	}
	return err
}

// probePath checks that addr responds through relay, or directly if that is empty.
func (c *Client) probePath(ctx context.Context, addr, relay string) error {
	tc, err := c.dial(ctx, addr, relay)
	if err == nil {
		tc.Close()
	} else if !errors.Is(err, transport.ErrBusy) {
		return err
	}
	return nil
}

// keepAlive closes cc if its peer stops responding while calls are pending. It returns when the
// connection has terminated. An idle connection has no timer and sends nothing.
func (c *Client) keepAlive(cc *clientConn, r *route) {
	for {
		select {
		case <-cc.done:
			return
		case <-cc.called:
		}
		if c.awaitSilence(cc, r) {
			// Silence on an old route says nothing about the current one.
			if !r.isReplaced() {
				c.failures.record(r.addr, errSilent)
			}
			c.cfg.Log.Warn("peer is not responding; closing connection", zap.String("peer", r.addr))
			cc.close()
			return
		}
	}
}

// awaitSilence returns true once the peer is considered dead, or false once cc is idle or closed.
func (c *Client) awaitSilence(cc *clientConn, r *route) bool {
	// A slow call and a frozen host look alike, and the kernel of a stopped process still acknowledges data. So ask
	// for a sign of life in growing steps. They run on other goroutines, because they can block while we must keep
	// counting.
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	tick := time.NewTimer(keepaliveTick)
	defer tick.Stop()

	// A frame from before this watch says nothing about whether the peer is still alive.
	cc.heard.Store(false)
	var probed atomic.Bool    // a probe has succeeded since the last tick
	var stalled time.Duration // since the last frame, without the time in which a body was under way
	var heardAtPing *time.Time
	for ticks := 1; ; ticks++ {
		select {
		case <-cc.done:
			return false
		case <-tick.C:
			tick.Reset(keepaliveTick)
		}

		// A body can take long on a healthy connection, and pings wait behind it. The transport sees its bytes, and
		// closes the connection if they stop. The node must still show by other means that it is alive.
		heard := cc.heard.Swap(false)
		if heard {
			stalled = 0
			r.heard.Store(new(time.Now()))
		} else if !cc.receiving.Load() && cc.sending.Load() == 0 {
			stalled += keepaliveTick
		}

		switch {
		case cc.pending.Load() == 0:
			return false
		case cc.patient.Load() && stalled >= stallTimeout:
			// The peer is alive, but not even a ping gets through here, as when a firewall has dropped the connection.
			cc.close()
			return false
		case probed.Swap(false), heard:
			// Any frame or successful probe counts, so a live server may take as long as it needs.
			ticks = 0
		case ticks == pingTicks:
			heardAtPing = r.heard.Load()
			c.spawn(cc.sendPing)
		case ticks > pingTicks && r.isReplaced():
			// The ping has had no response, and a working route is already known. There is no reason to wait
			// longer.
			return true
		case ticks > pingTicks && r.heard.Load() != heardAtPing:
			// The ping is behind data, but another connection proves what a probe would. Its handshakes would only
			// add to the load, and fail on a host that is short of CPU.
			ticks = 0
		case ticks == probeTicks:
			// A server that is short of memory stops reading this connection, and so misses the ping. It still
			// accepts a new one.
			c.searchRoute(r)
			c.spawn(func() {
				if c.probeRoute(ctx, r) == nil {
					probed.Store(true)
				}
			})
		// If another connection has found the peer silent, this one need not wait for the full time.
		case ticks == deadTicks, ticks > probeTicks && c.failures.isSilent(r.addr):
			return true
		}
	}
}

// sendPing requests a pong, unless an earlier ping is still blocked by a full socket.
func (cc *clientConn) sendPing() {
	if cc.pinging.CompareAndSwap(false, true) {
		defer cc.pinging.Store(false)
		_ = cc.sendControl(kindPing, 0) // the reader detects connection errors
	}
}
