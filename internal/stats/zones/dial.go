package zones

import (
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

// Outgoing tracks an outbound connection. It only emits events: requests and failed dials are
// counted in upstream zones.
type Outgoing struct {
	conns   *connTracker
	opened  Event
	start   time.Time
	in, out atomic.Uint64
	reason  atomic.Pointer[string]
	once    sync.Once
}

// TrackOutgoing records a new connection to a route on peer. The caller must close the result.
func (s *Set) TrackOutgoing(route, peer string) *Outgoing {
	opened := Event{Kind: "open", ID: s.conns.ids.Add(1), Route: "to-" + route, Peer: peer}
	o := &Outgoing{conns: &s.conns, opened: opened, start: time.Now()}
	s.conns.publish(o.opened)
	return o
}

// RecordIO counts transferred bytes. The first error becomes the close reason.
func (o *Outgoing) RecordIO(in, out int, err error) {
	o.in.Add(uint64(in))
	o.out.Add(uint64(out))
	if err != nil {
		o.reason.CompareAndSwap(nil, new(err.Error()))
	}
}

// Close emits the close event. It is idempotent.
func (o *Outgoing) Close() {
	o.once.Do(func() {
		e := o.opened
		e.Kind = "close"
		e.Secs = time.Since(o.start).Seconds()
		e.In = o.in.Load()
		e.Out = o.out.Load()
		if reason := o.reason.Load(); reason != nil {
			e.Reason = *reason
		}
		o.conns.publish(e)
	})
}

// WrapConn returns a connection that reports its I/O and its closing to o.
func (o *Outgoing) WrapConn(c net.Conn) net.Conn { return outgoingConn{passthroughConn{c}, o} }

type outgoingConn struct {
	passthroughConn
	tracker *Outgoing
}

// Read implements [net.Conn].
func (c outgoingConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.tracker.RecordIO(n, 0, err)
	return n, err
}

// Write implements [net.Conn].
func (c outgoingConn) Write(p []byte) (int, error) {
	n, err := c.Conn.Write(p)
	c.tracker.RecordIO(0, n, err)
	return n, err
}

// ReadFrom implements [io.ReaderFrom].
func (c outgoingConn) ReadFrom(r io.Reader) (int64, error) {
	n, err := c.passthroughConn.ReadFrom(r)
	c.tracker.RecordIO(0, int(n), err)
	return n, err
}

// Close implements [net.Conn].
func (c outgoingConn) Close() error {
	c.tracker.Close()
	return c.Conn.Close()
}
