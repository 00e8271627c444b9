package transport

import (
	"context"
	"net"
)

// StreamTransport also provides unframed byte streams, which Raft uses. Streams and framed
// connections share the same address.
type StreamTransport interface {
	Transport
	DialStream(ctx context.Context, addr string) (net.Conn, error)
}

// StreamListener is the [Listener] of a [StreamTransport].
type StreamListener interface {
	Listener
	// Streams returns a listener for byte streams. Streams are refused before the first call and
	// after that listener is closed. Framed connections are unaffected.
	Streams() net.Listener
	// ServeTunnels makes the listener a relay for [Tunneler.DialVia]. Tunnels are refused before
	// the call, and close with the listener.
	ServeTunnels(admit TunnelPolicy)
}
