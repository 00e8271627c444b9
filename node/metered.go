package node

import (
	"context"
	"errors"
	"net"

	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/transport"
)

// meteredTransport records the traffic of outgoing connections in zones.
type meteredTransport struct {
	transport.StreamTransport
	zones *zones.Set
}

// DialStream implements [transport.StreamTransport].
func (d meteredTransport) DialStream(ctx context.Context, addr string) (net.Conn, error) {
	c, err := d.StreamTransport.DialStream(ctx, addr)
	if err != nil {
		return nil, err
	}
	return d.zones.TrackOutgoing("raft", addr).WrapConn(c), nil
}

// Dial implements [transport.Transport].
func (d meteredTransport) Dial(ctx context.Context, addr string) (transport.Conn, error) {
	c, err := d.StreamTransport.Dial(ctx, addr)
	if err != nil {
		return nil, err
	}
	return &meteredConn{c, d.zones.TrackOutgoing("rpc", addr)}, nil
}

type meteredConn struct {
	transport.Conn
	stats *zones.Outgoing
}

func (c *meteredConn) countSent(head []byte, body [][]byte) {
	n := len(head)
	for _, b := range body {
		n += len(b)
	}
	c.stats.RecordIO(0, n, nil)
}

// Send implements [transport.Conn].
func (c *meteredConn) Send(head []byte, body ...[]byte) error {
	c.countSent(head, body)
	return c.Conn.Send(head, body...)
}

// Queue implements [transport.Conn].
func (c *meteredConn) Queue(head []byte, body ...[]byte) error {
	c.countSent(head, body)
	return c.Conn.Queue(head, body...)
}

// Recv implements [transport.Conn].
func (c *meteredConn) Recv(place transport.BodyAllocator) (head, body []byte, err error) {
	head, body, err = c.Conn.Recv(place)
	if !errors.Is(err, transport.ErrWoken) {
		c.stats.RecordIO(len(head)+len(body), 0, err)
	}
	return head, body, err
}

// Offload supports [transport.OffloadOf].
func (c *meteredConn) Offload() transport.Offload { return transport.OffloadOf(c.Conn) }

// Close implements [transport.Conn].
func (c *meteredConn) Close() error {
	c.stats.Close()
	return c.Conn.Close()
}
