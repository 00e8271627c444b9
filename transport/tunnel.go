package transport

import (
	"context"
	"errors"
)

// ErrNoTunnel means that a relay refused a tunnel or could not reach its destination.
var ErrNoTunnel = errors.New("relay opened no tunnel")

// Tunneler is a [Transport] that can reach a listener through another one.
type Tunneler interface {
	// DialVia is like Dial, but the listener at relay forwards the connection. The relay
	// authenticates the caller. Authentication, encryption and checksums then apply end to end.
	DialVia(ctx context.Context, relay, addr string) (Conn, error)
}

// TunnelPolicy decides whether a relay forwards a connection from the address client to addr. If it
// does, release is called once when the tunnel has closed or failed to open.
type TunnelPolicy func(client, addr string) (release func(), ok bool)
