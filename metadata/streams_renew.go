package metadata

import (
	"net"
	"time"

	"github.com/benchfs/benchfs/internal/base/keylimit"
)

// renewingConn is a dialed Raft connection that reconnects between two requests when its TLS keys are due for renewal.
// Raft's transport keeps a pooled connection until a request on it fails, and has no way to retire just one.
//
// It relies on how that transport uses a connection without pipelining: one goroutine at a time sets a deadline,
// writes a request and reads the whole response.
type renewingConn struct {
	net.Conn
	redial    func() (net.Conn, error)
	deadline  time.Time
	responded bool // the last operation was a read
}

// SetDeadline implements [net.Conn].
func (c *renewingConn) SetDeadline(t time.Time) error {
	c.deadline = t
	return c.Conn.SetDeadline(t)
}

// Read implements [net.Conn].
func (c *renewingConn) Read(p []byte) (int, error) {
	c.responded = true
	return c.Conn.Read(p)
}

// Write implements [net.Conn].
func (c *renewingConn) Write(p []byte) (int, error) {
	// A request can take many writes, and the peer must receive them on one connection. Only the first write after a
	// read is certain to begin a request, with nothing in flight.
	beginsRequest := c.responded
	c.responded = false
	if beginsRequest && keylimit.NeedsRenewal(c.Conn) {
		next, err := c.redial()
		if err != nil {
			return 0, err
		}
		_ = c.Conn.Close()
		c.Conn = next
		if err := next.SetDeadline(c.deadline); err != nil {
			return 0, err
		}
	}
	return c.Conn.Write(p)
}
