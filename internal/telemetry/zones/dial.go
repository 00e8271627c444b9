package zones

import (
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

// Outgoing is a connection that this node has made. It has events alone: its requests, and attempts that fail, count in the zones of upstreams.
type Outgoing struct {
	conns   *Connections
	opened  Event
	since   time.Time
	in, out atomic.Uint64
	reason  atomic.Pointer[string]
	once    sync.Once
}

// Dialed notes a connection to a route of a peer.
func (s *Set) Dialed(route, peer string) *Outgoing {
	o := &Outgoing{conns: &s.conns, opened: Event{Kind: "open", ID: s.conns.ids.Add(1), Route: "to-" + route, Peer: peer}, since: time.Now()}
	s.conns.tell(o.opened)
	return o
}

// Moved counts bytes. The first error becomes the reason for the connection's end.
func (o *Outgoing) Moved(in, out int, err error) {
	o.in.Add(uint64(in))
	o.out.Add(uint64(out))
	if err != nil {
		reason := err.Error()
		o.reason.CompareAndSwap(nil, &reason)
	}
}

// Close notes the end, once.
func (o *Outgoing) Close() {
	o.once.Do(func() {
		e := o.opened
		e.Kind, e.Secs, e.In, e.Out = "close", time.Since(o.since).Seconds(), o.in.Load(), o.out.Load()
		if reason := o.reason.Load(); reason != nil {
			e.Reason = *reason
		}
		o.conns.tell(e)
	})
}

// Stream returns c, of which o is told everything.
func (o *Outgoing) Stream(c net.Conn) net.Conn { return outgoingStream{wrapped{c}, o} }

type outgoingStream struct {
	wrapped
	told *Outgoing
}

// Read implements [net.Conn].
func (c outgoingStream) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.told.Moved(n, 0, err)
	return n, err
}

// Write implements [net.Conn].
func (c outgoingStream) Write(p []byte) (int, error) {
	n, err := c.Conn.Write(p)
	c.told.Moved(0, n, err)
	return n, err
}

// ReadFrom implements [io.ReaderFrom].
func (c outgoingStream) ReadFrom(r io.Reader) (int64, error) {
	n, err := c.wrapped.ReadFrom(r)
	c.told.Moved(0, int(n), err)
	return n, err
}

// Close implements [net.Conn].
func (c outgoingStream) Close() error {
	c.told.Close()
	return c.Conn.Close()
}
