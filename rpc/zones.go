package rpc

import (
	"errors"
	"strings"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/telemetry/zones"
)

// classOf returns the class in which zones count an outcome.
func classOf(o outcome) zones.Class {
	switch o {
	case outcomeRedirect, outcomeTransient:
		return zones.Retry
	case outcomeUnavailable, outcomeUnknown:
		return zones.Timeout
	case outcomeBroken:
		return zones.Broken
	}
	return zones.ClassOf(syscall.Errno(o))
}

// Upstreams that a client's peers are counted in.
var upstreams = [2]string{zones.Upstreams + "@metadata", zones.Upstreams + "@chains"}

// upstream returns the zone of the node that q is for, or nil when nobody wants to know, or no node could be named.
func (c *Client) upstream(addr string, q *request) *zones.Zone {
	if c.cfg.Zones == nil || addr == "" {
		return nil
	}
	r, err := c.route(routeKey{addr, q.hop})
	if err != nil {
		return nil
	}
	i := 0
	if strings.HasPrefix(q.name, "chunk.") {
		i = 1
	}
	z := r.zones[i].Load()
	if z == nil {
		z = c.cfg.Zones.Zone(upstreams[i], addr)
		r.zones[i].Store(z)
	}
	return z
}

// count tells a peer's zone of a call that has ended. in is the data received.
func (q *request) count(z *zones.Zone, in int, elapsed time.Duration, err error) {
	if z == nil {
		return
	}
	r := zones.Request{Class: classOf(outcomeOfError(err)), Elapsed: elapsed}
	if r.Class < zones.Retry { // this peer is the one that has served
		r.In, r.Out = int64(q.heads[1]+in), int64(q.heads[0]+q.outBytes())
	}
	if !q.sent.IsZero() && !errors.Is(err, ErrUnavailable) {
		r.Response = elapsed - q.sent.Sub(q.start)
	}
	z.Done(r)
}
