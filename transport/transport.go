// Package transport defines reliable, ordered delivery of frames between two processes. A frame has
// a small head and an optional bulk data body, both interpreted by package rpc. Every
// implementation must pass the conformance suite in transport/transporttest.
package transport

import (
	"context"
	"errors"
	"fmt"

	"github.com/benchfs/benchfs/internal/base/auth"
)

// Frame size limits in bytes. A larger frame is rejected before any memory is allocated for it.
const (
	MaxHead = 1 << 20          // fits a page of directory entries; never holds file data
	MaxBody = 128<<20 + 64<<10 // the largest chunk plus headroom
)

// Errors common to all transports. An error caused by the peer closes the connection. It is
// returned by Recv, or by Accept wrapped in a [Refusal].
var (
	// ErrClosed means that either side has closed the connection.
	ErrClosed = errors.New("connection closed")
	// ErrUnsent from Send guarantees that the peer received no part of the frame.
	ErrUnsent = fmt.Errorf("%w before anything was sent", ErrClosed)
	// ErrTooLong means that a frame exceeds MaxHead or MaxBody. If Send returns it, nothing was
	// sent and the connection remains usable.
	ErrTooLong = errors.New("frame too long")
	// ErrProtocol means that the peer sent malformed or corrupt data.
	ErrProtocol = errors.New("protocol error")
	// ErrWoken is returned by Recv after Wake. The connection remains usable.
	ErrWoken = errors.New("receive interrupted")
	// ErrTimeout means that the peer stalled during the handshake or a transfer.
	ErrTimeout = errors.New("peer timed out")
	// ErrUntrusted means that TLS authentication failed on either side.
	ErrUntrusted = errors.New("no trusted secret or certificate")
	// ErrBusy means that the server is alive, but cannot take another connection now.
	ErrBusy = errors.New("too many connections")
	// ErrSlowHandshake accompanies a timeout if the server's host has accepted the connection. The network works then,
	// and a process is overloaded or frozen.
	ErrSlowHandshake = errors.New("connected, but the handshake did not finish")
	// ErrVersion means that the two sides have no protocol version in common.
	ErrVersion = errors.New("incompatible protocol version")
)

// Refusal is returned by Accept when a peer fails the handshake. The listener remains usable.
type Refusal struct {
	Peer string
	Err  error
}

// Error implements error.
func (r *Refusal) Error() string { return "refused " + r.Peer + ": " + r.Err.Error() }

// Unwrap returns the handshake error.
func (r *Refusal) Unwrap() error { return r.Err }

// Peer describes the client on an accepted connection.
type Peer struct {
	Addr      string
	Identity  *auth.Identity // nil if the listener does not authenticate
	Encrypted bool
	// Member means that the peer has dialed as a node of the cluster. If the listener authenticates,
	// it also has a node's credential.
	Member bool
}

// PeerOf returns the client on an accepted connection. A Conn that authenticates has a Peer method.
func PeerOf(c Conn) Peer {
	if c, ok := c.(interface{ Peer() Peer }); ok {
		return c.Peer()
	}
	return Peer{Addr: c.RemoteAddr()}
}

// Transport dials and listens for framed connections.
type Transport interface {
	Dial(ctx context.Context, addr string) (Conn, error)
	Listen(ctx context.Context, addr string) (Listener, error)
}

// Listener accepts connections that have completed the handshake.
type Listener interface {
	// Accept blocks until a peer connects, ctx is done or the listener is closed. A *[Refusal]
	// affects only one peer, and the caller should keep accepting.
	Accept(ctx context.Context) (Conn, error)
	Addr() string
	Close() error
}

// BodyAllocator selects the destination of a frame's body based on its head. It returns a buffer of
// exactly n bytes, owned by the receiver, or nil to discard the body. An error closes the
// connection. It may block, which applies backpressure to the peer.
type BodyAllocator func(head []byte, n int) ([]byte, error)

// Conn delivers frames reliably and in order. Send may be called concurrently; Recv may not.
type Conn interface {
	// Send transmits one frame and does not retain head or body. Small frames sent concurrently are
	// batched. Any error other than ErrTooLong closes the connection.
	Send(head []byte, body ...[]byte) error
	// Queue is like Send, but may buffer the frame until the next Send or Flush.
	Queue(head []byte, body ...[]byte) error
	// Flush transmits all queued frames.
	Flush() error
	// Ready reports whether a complete frame is buffered, so that Recv will not block. Only the
	// receiving goroutine may call it.
	Ready() bool
	// Recv returns the next frame. head is valid until the next call. body is the buffer returned
	// by alloc, or nil if the frame has no body.
	Recv(alloc BodyAllocator) (head, body []byte, err error)
	// Wake makes the current or next Recv that waits between frames return ErrWoken. No frame is
	// lost.
	Wake()
	// NeedsRenewal reports whether the connection's keys have protected so much data that the side that dialed it
	// must move new requests to another. Those in flight can still complete.
	NeedsRenewal() bool
	// Close closes both directions. Blocked calls return ErrClosed.
	Close() error
	RemoteAddr() string
}

// BodyLen returns the total length of the parts of a body.
func BodyLen(body [][]byte) (n int) {
	for _, p := range body {
		n += len(p)
	}
	return n
}
