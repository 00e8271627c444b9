package zones

import (
	"errors"
	"io"
	"net"
	"sync"
	"syscall"
)

// WrapListener counts the connections accepted by l under route.
func (s *Set) WrapListener(l net.Listener, route string) net.Listener {
	return &listener{l, s, route}
}

type listener struct {
	net.Listener
	set   *Set
	route string
}

// Accept implements [net.Listener].
func (l *listener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	peer := c.RemoteAddr().String()
	w := &conn{passthroughConn: passthroughConn{c}, set: l.set, Connection: l.set.Connect(l.route, peer, "")}
	l.set.byPeer.Store(peer, w.Connection)
	return w, nil
}

type conn struct {
	passthroughConn
	*Connection
	set  *Set
	once sync.Once
}

// passthroughConn lets a wrapper keep the optional interfaces of the underlying connection.
type passthroughConn struct{ net.Conn }

// NetConn returns the wrapped connection, as the method of tls.Conn does.
func (c passthroughConn) NetConn() net.Conn { return c.Conn }

// ReadFrom preserves the zero-copy path (sendfile, splice).
func (c passthroughConn) ReadFrom(r io.Reader) (int64, error) { return io.Copy(c.Conn, r) }

// SyscallConn implements [syscall.Conn].
func (c passthroughConn) SyscallConn() (syscall.RawConn, error) {
	if raw, ok := c.Conn.(syscall.Conn); ok {
		return raw.SyscallConn()
	}
	return nil, errors.ErrUnsupported
}

// Close implements [net.Conn].
func (c *conn) Close() error {
	c.once.Do(func() {
		c.set.byPeer.Delete(c.Connection.peer)
		c.Connection.Close("")
	})
	return c.Conn.Close()
}

// RecordFrom counts a request for route. from is the remote address of a connection accepted
// through [Set.WrapListener], or the sender of a datagram.
func (s *Set) RecordFrom(from net.Addr, route *Zone, r Request) {
	if c, ok := s.byPeer.Load(from.String()); ok && from.Network() == "tcp" {
		c.(*Connection).Record(route, r)
		return
	}
	route.Record(r)
	s.Zone(Filters+"@client", host(from.String())).Record(r)
}

// host returns an address without its port.
func host(addr string) string {
	if h, _, err := net.SplitHostPort(addr); err == nil {
		return h
	}
	return addr
}
