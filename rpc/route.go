package rpc

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/transport"
)

// A search should end well within timing.PeerSilence. Every client also searches when a node is really dead, so wider
// or more frequent searches would load the others. Several probes keep a flapping link unused.
const (
	slowDial       = timing.PeerSilence / 6 // a dial that takes this long starts a search for a relay
	searchInterval = time.Second            // minimum time between the starts of two searches
	searchWidth    = 2                      // relays tried by one search
	routeGrace     = 250 * time.Millisecond // how much slower than a relay the current route may be
	recoveryProbes = 3                      // consecutive successes that restore the direct path
	probeInterval  = time.Second
)

// route is the path on which connections to a node are dialed.
type route struct {
	heard atomic.Pointer[time.Time] // the last keepalive tick at which one of its connections had received a frame

	hasStalled atomic.Bool // see dialInTurn
	redialing  sync.Mutex

	addr   string
	relay  string          // empty for the direct path
	ctx    context.Context // canceled when the route is replaced or the client is closed
	cancel context.CancelFunc
}

func (r *route) isReplaced() bool { return r.ctx.Err() != nil }

// isDelivering reports whether a frame is known to have arrived within timing.PeerSilence. A frame is noted up to a
// tick after its arrival.
func (r *route) isDelivering() bool {
	heard := r.heard.Load()
	return heard != nil && time.Since(*heard) < timing.PeerSilence-keepaliveTick
}

// routeTable holds the current route to each node that has been dialed.
type routeTable struct {
	mu        sync.Mutex
	routes    map[string]*route
	searching sync.Map // routes with a search in progress
}

func (c *Client) newRoute(addr, relay string) *route {
	r := &route{addr: addr, relay: relay}
	r.ctx, r.cancel = context.WithCancel(c.ctx)
	return r
}

// getRoute returns the current route to addr.
func (c *Client) getRoute(addr string) *route {
	t := &c.routes
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.routes[addr] == nil {
		t.routes[addr] = c.newRoute(addr, "")
	}
	return t.routes[addr]
}

// replaceRoute makes new connections use relay, unless old is no longer the current route.
// Connections on the old route take no further calls.
func (c *Client) replaceRoute(old *route, relay string) {
	t := &c.routes
	t.mu.Lock()
	defer t.mu.Unlock()
	if old.isReplaced() || old.relay == relay {
		return
	}
	r := c.newRoute(old.addr, relay)
	t.routes[r.addr] = r
	old.cancel()
	c.failures.record(r.addr, nil)
	if relay == "" {
		c.cfg.Log.Info("no longer relaying; connecting to the node directly", zap.String("peer", r.addr))
		return
	}
	c.cfg.Log.Warn("node is unreachable from this host; relaying through another node",
		zap.String("peer", r.addr), zap.String("relay", relay))
	if c.cfg.OnRelay != nil {
		c.cfg.OnRelay()
	}
	c.spawn(func() { c.awaitDirectPath(r) })
}

// searchRoute looks for a working path to a node that does not respond on r. It runs in the
// background, so that calls to a node that is really dead fail as soon as they would without relays.
func (c *Client) searchRoute(r *route) {
	// Relays need a transport with tunnels and a list of members to choose from. If r was replaced, a working path
	// has been found already.
	if _, ok := c.cfg.Transport.(transport.Tunneler); !ok || c.cfg.Members == nil || r.isReplaced() {
		return
	}

	// All calls to a node fail together, and one search serves them all.
	if _, busy := c.routes.searching.LoadOrStore(r, nil); busy {
		return
	}
	c.spawn(func() {
		defer c.routes.searching.Delete(r)
		start := time.Now()
		relays := c.pickRelays(r.addr)
		if len(relays) == 0 {
			return // the first cluster map may arrive at any moment
		}
		if relay := c.findRelay(r, relays); relay != "" {
			// The relay may have got through only because the node has just restarted or resumed. Give the current
			// route about as long as the relay took, or every restart would move clients to relays.
			ctx, cancel := context.WithTimeout(r.ctx, min(time.Since(start), slowDial)+routeGrace)
			defer cancel()
			if c.probePath(ctx, r.addr, r.relay) != nil {
				c.replaceRoute(r, relay)
			}
		}

		// Stay registered as searching, so that failing calls cannot start the next search at once.
		backoff.Sleep(r.ctx, searchInterval-time.Since(start))
	})
}

// findRelay returns the first of relays through which r's node responds, or "".
func (c *Client) findRelay(r *route, relays []string) string {
	ctx, cancel := context.WithCancel(r.ctx)
	defer cancel()

	// The channel takes every result, so the slower probes can end after we have returned.
	results := make(chan string, len(relays))
	for _, relay := range relays {
		started := c.spawn(func() {
			if c.probePath(ctx, r.addr, relay) != nil {
				relay = ""
			}
			results <- relay
		})
		if !started {
			return ""
		}
	}
	for range relays {
		if relay := <-results; relay != "" {
			return relay
		}
	}
	return ""
}

// pickRelays returns random members other than addr, preferring those that this client reaches
// directly. It returns none if addr is not a member.
func (c *Client) pickRelays(addr string) []string {
	members := c.cfg.Members()
	if !slices.Contains(members, addr) {
		return nil
	}
	var good, bad []string
	for _, i := range rand.Perm(len(members)) {
		switch m := members[i]; {
		case m == addr:
		case c.Unreachable(m) || c.getRoute(m).relay != "":
			bad = append(bad, m)
		default:
			good = append(good, m)
		}
	}
	all := append(good, bad...)
	return all[:min(len(all), searchWidth)]
}

// awaitDirectPath replaces the relayed route r once the direct path works again, or its node has
// left the cluster.
func (c *Client) awaitDirectPath(r *route) {
	for ok := 0; ok < recoveryProbes && slices.Contains(c.cfg.Members(), r.addr); {
		backoff.Sleep(r.ctx, probeInterval)
		if r.isReplaced() {
			return
		}
		ok++
		if c.probePath(r.ctx, r.addr, "") != nil {
			ok = 0
		}
	}
	c.replaceRoute(r, "")
}
