package tcp

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/keylimit"
	"github.com/benchfs/benchfs/transport"
)

// conn implements [transport.Conn].
type conn struct {
	nc *trackedConn
	r  reader
	w  writer
}

func newConn(nc *trackedConn, stall time.Duration) *conn {
	c := &conn{nc: nc}
	c.r = reader{nc: nc.Conn, stall: stall, checksums: nc.checksums, lowWater: newLowWaterMark(nc.Conn)}
	c.r.pool = framePool
	c.r.socket = newSocketReader(nc.Conn, &c.r.pooledBuffer)

	c.w.nc = nc.Conn
	c.w.socket = newSocketWriter(nc.Conn)
	c.w.checksums = nc.checksums
	c.w.handoff = c.Flush
	c.w.cond.L = &c.w.mu
	return c
}

// Send implements [transport.Conn].
func (c *conn) Send(head []byte, body ...[]byte) error {
	return c.checkSendError(c.w.send(head, body, false))
}

// Queue implements [transport.Conn].
func (c *conn) Queue(head []byte, body ...[]byte) error {
	return c.checkSendError(c.w.send(head, body, true))
}

// Flush implements [transport.Conn].
func (c *conn) Flush() error { return c.checkSendError(c.w.flush()) }

// Ready implements [transport.Conn].
func (c *conn) Ready() bool { return c.r.ready() }

// Recv implements [transport.Conn].
func (c *conn) Recv(alloc transport.BodyAllocator) (head, body []byte, err error) {
	head, body, err = c.r.readFrame(alloc)
	if err != nil && err != transport.ErrWoken {
		err = c.fail(err)
	}
	return head, body, err
}

// Wake implements [transport.Conn].
func (c *conn) Wake() { c.r.wake() }

func (c *conn) checkSendError(err error) error {
	if err == nil || errors.Is(err, transport.ErrTooLong) {
		return err
	}
	return c.fail(err)
}

// fail closes the connection and maps err to the corresponding transport error.
func (c *conn) fail(err error) error {
	c.Close()
	switch {
	case errors.Is(err, net.ErrClosed), errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF):
		return transport.ErrClosed
	case errors.Is(err, os.ErrDeadlineExceeded), errors.Is(err, syscall.ETIMEDOUT):
		return transport.ErrTimeout
	case isBadRecord(err):
		return fmt.Errorf("%w: %w", transport.ErrProtocol, err)
	}
	return err
}

// Close implements [transport.Conn].
func (c *conn) Close() error {
	// Stop the writer first, so that waiting senders get ErrUnsent and may retry. If they tried the closed socket
	// instead, the outcome of their calls would be unknown.
	c.w.stop()
	if o := c.Offload(); o != nil {
		o.Close()
	}
	return c.nc.Close()
}

// Peer supports [transport.PeerOf].
func (c *conn) Peer() transport.Peer {
	_, encrypted := c.nc.Conn.(*tlsConn)
	return transport.Peer{Addr: c.RemoteAddr(), Identity: c.nc.identity, Encrypted: encrypted, Member: c.nc.member}
}

// RemoteAddr implements [transport.Conn].
func (c *conn) RemoteAddr() string { return c.nc.RemoteAddr().String() }

// NeedsRenewal implements [transport.Conn]. A side connection can only be replaced together with its main one.
func (c *conn) NeedsRenewal() bool {
	return keylimit.NeedsRenewal(c.nc) || c.nc.side != nil && keylimit.NeedsRenewal(c.nc.side)
}
