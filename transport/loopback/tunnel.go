package loopback

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/benchfs/benchfs/transport"
)

// ServeTunnels implements [transport.StreamListener].
func (l *Listener) ServeTunnels(admit transport.TunnelPolicy) {
	l.net.mu.Lock()
	defer l.net.mu.Unlock()
	l.admit = admit
}

// DialVia implements [transport.Tunneler]. Faults apply to both legs of the tunnel.
func (t *Transport) DialVia(ctx context.Context, relay, addr string) (transport.Conn, error) {
	// The first leg leads to the relay. The callback runs under the network's mutex, so it only takes notes. The
	// policy is the node's own code, and runs after that.
	var l *Listener
	var admit transport.TunnelPolicy
	var inbound *conn
	local, err := t.connect(ctx, relay, func(at *Listener, remote *conn) bool {
		l = at
		admit = at.admit
		inbound = remote
		return admit != nil
	})
	if err != nil {
		return nil, err
	}

	// To the caller, this is a connection to addr. A duplicate made on this leg would therefore be addressed there
	// from the caller's node and bypass the relay, so only the second leg makes any.
	local.addr = addr
	local.dialed = false
	closeInbound := func() {
		local.Close()
		inbound.Close()
	}

	release, ok := admit(t.name, addr)
	if !ok {
		closeInbound()
		return nil, fmt.Errorf("dial %s via %s: %w", addr, relay, transport.ErrNoTunnel)
	}

	// Dial as the relay's node, so that its partitions apply to the second leg and the caller's do not.
	outbound, err := t.net.Node(l.node).dial(ctx, addr, func(l *Listener) *backlog { return &l.frames })
	if err != nil {
		closeInbound()
		release()

		// err is dropped, as it is over TCP, where the relay reports only that the destination is unreachable.
		return nil, fmt.Errorf("dial %s via %s: %w", addr, relay, errors.Join(transport.ErrNoTunnel, ctx.Err()))
	}

	// Either direction or the relay's listener can end the tunnel, and release must be called exactly once.
	closeTunnel := sync.OnceFunc(func() {
		inbound.Close()
		outbound.Close()
		release()
	})
	stop := context.AfterFunc(l.ctx, closeTunnel)
	go func() {
		forwardFrames(outbound, inbound)
		closeTunnel()
	}()
	go func() {
		forwardFrames(inbound, outbound)
		closeTunnel()
		stop()
	}()
	return local, nil
}

// forwardFrames copies frames until either connection closes.
func forwardFrames(to, from *conn) {
	for {
		k, err := from.in.get()
		if err != nil || to.Send(k.head, k.body) != nil {
			return
		}
	}
}
