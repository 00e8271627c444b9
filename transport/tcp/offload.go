package tcp

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net"
	"time"

	"github.com/benchfs/benchfs/transport"
)

// An offloaded connection comes with a side connection, on which the [transport.Offload] of each end exchanges control
// messages with the other. On the main connection, such a message could be stuck behind a frame that cannot be
// completed until the message has arrived.

// minOffloadBytes is the smallest body that is offloaded. A frame with such a body never fits the read buffer, so
// only readLargeFrame has to deal with offloading.
const minOffloadBytes = readBufferBytes

// sideToken pairs a side connection with its main connection.
type sideToken [16]byte

// dialSide opens the side connection of c.
func (t *Transport) dialSide(ctx context.Context, c *trackedConn, addr string) (err error) {
	var token sideToken
	if _, err := io.ReadFull(c, token[:]); err != nil {
		return err
	}
	c.side, err = t.dial(ctx, addr, serviceSide)
	if err != nil {
		return err
	}
	_, err = c.side.Write(token[:])
	return err
}

// awaitSide waits until the client of c has opened a side connection.
func (l *Listener) awaitSide(c *trackedConn) (err error) {
	var token sideToken
	_, _ = rand.Read(token[:]) // never fails

	// Register before sending the token, or the side connection could arrive first and be refused.
	arrival := make(chan *trackedConn, 1)
	l.awaited.Store(token, arrival)
	if _, err = c.Write(token[:]); err == nil {
		select {
		case c.side = <-arrival:
			return nil
		case <-l.ctx.Done():
			err = net.ErrClosed
		case <-time.After(l.cfg.HandshakeTimeout):
			err = transport.ErrTimeout
		}
	}

	// The side connection may arrive just as we give up. If deliverSide has removed the token, it is about to send,
	// and we must take that connection or it would never be closed.
	if _, waiting := l.awaited.LoadAndDelete(token); !waiting {
		c.side = <-arrival // closed with c
	}
	return err
}

// deliverSide passes c to the main connection that awaits it.
func (l *Listener) deliverSide(c *trackedConn) error {
	var token sideToken
	if _, err := io.ReadFull(c, token[:]); err != nil {
		return err
	}
	arrival, ok := l.awaited.LoadAndDelete(token)
	if !ok {
		return fmt.Errorf("%w: no connection awaits this side connection", transport.ErrProtocol)
	}
	arrival.(chan *trackedConn) <- c
	return nil
}

// newConnWithOffload is newConn, and starts the offload if nc has negotiated one.
func newConnWithOffload(nc *trackedConn, cfg Config) *conn {
	c := newConn(nc, cfg.StallTimeout)
	if nc.side != nil {
		o := cfg.Offload(newConn(nc.side, cfg.StallTimeout), nc)
		c.r.offload = o
		c.w.offload = o
	}
	return c
}

// Offload supports [transport.OffloadOf].
func (c *conn) Offload() transport.Offload { return c.r.offload }

// writeOffloaded is like writeBody.
func (w *writer) writeOffloaded(out []byte, body [][]byte) error {
	return w.offload.WriteBody(func(parts ...[]byte) error {
		// out holds the backlog and the frame's head, which precede only the first piece.
		defer func() { out = nil }()
		return w.writeBody(out, parts)
	}, body)
}

// readPiece is a [transport.PieceReader].
func (r *reader) readPiece(dst []byte, n int) error {
	// Start a new deadline. We may have spent the time since the last piece on RDMA reads, which must not count as
	// a stall of the peer.
	r.grace = -1
	return r.readBody(dst, n)
}
