package node

import (
	"context"
	"errors"
	"net"

	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/transport"
)

// dialer is a transport that tells the zones of the connections which it makes.
type dialer struct {
	transport.StreamTransport
	zones *zones.Set
}

// DialStream implements [transport.StreamTransport].
func (d dialer) DialStream(ctx context.Context, addr string) (net.Conn, error) {
	c, err := d.StreamTransport.DialStream(ctx, addr)
	if err != nil {
		return nil, err
	}
	return d.zones.Dialed("raft", addr).Stream(c), nil
}

// Dial implements [transport.Transport].
func (d dialer) Dial(ctx context.Context, addr string) (transport.Conn, error) {
	c, err := d.StreamTransport.Dial(ctx, addr)
	if err != nil {
		return nil, err
	}
	return &dialed{c, d.zones.Dialed("rpc", addr)}, nil
}

type dialed struct {
	transport.Conn
	told *zones.Outgoing
}

func (c *dialed) count(head []byte, body [][]byte) {
	n := len(head)
	for _, b := range body {
		n += len(b)
	}
	c.told.Moved(0, n, nil)
}

// Send implements [transport.Conn].
func (c *dialed) Send(head []byte, body ...[]byte) error {
	c.count(head, body)
	return c.Conn.Send(head, body...)
}

// Queue implements [transport.Conn].
func (c *dialed) Queue(head []byte, body ...[]byte) error {
	c.count(head, body)
	return c.Conn.Queue(head, body...)
}

// Recv implements [transport.Conn].
func (c *dialed) Recv(place transport.Place) (head, body []byte, err error) {
	if head, body, err = c.Conn.Recv(place); !errors.Is(err, transport.ErrWoken) {
		c.told.Moved(len(head)+len(body), 0, err)
	}
	return head, body, err
}

// Close implements [transport.Conn].
func (c *dialed) Close() error {
	c.told.Close()
	return c.Conn.Close()
}
