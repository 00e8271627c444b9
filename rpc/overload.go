package rpc

import (
	"errors"

	"github.com/benchfs/benchfs/transport"
)

// maxRedials is how many dials a client has under way to peers whose previous handshake has stalled. With only one, a
// frozen node would delay the return of every other.
const maxRedials = 2

// dialInTurn is dialRoute, except that it waits for a turn if the previous handshake on r has stalled.
//
// A handshake that times out has cost both sides CPU time, and has achieved nothing. If each node of a cluster kept one
// under way to each of its peers, these alone would keep the cluster overloaded. Unlike a longer backoff, a queue does
// not delay the recovery: each turn ends at once when the peers respond again.
func (c *Client) dialInTurn(r *route, offload bool) (transport.Conn, error) {
	if r.hasStalled.Load() {
		// The connections to one peer take one turn at a time, or a frozen peer could fill the queue.
		r.redialing.Lock()
		defer r.redialing.Unlock()
	}
	if r.hasStalled.Load() { // the dial before this one may have succeeded
		select {
		case c.redials <- struct{}{}:
			defer func() { <-c.redials }()
		case <-r.ctx.Done():
			return nil, r.ctx.Err()
		}
	}

	// A dial to a host that is dead or cut off costs nothing, and needs no turn.
	tc, err := c.dialRoute(r, offload)
	r.hasStalled.Store(errors.Is(err, transport.ErrSlowHandshake) || errors.Is(err, transport.ErrBusy))
	return tc, err
}
