package zones

import (
	"errors"
	"io"
	"net"
	"sync"
	"syscall"
)

// Listen has the connections that l accepts counted as those of a route. While as many as most are open, further ones are refused: closed at
// once, for protocols that have no word for it.
func (s *Set) Listen(l net.Listener, route string, most int) net.Listener {
	return &listener{l, s, route, most}
}

type listener struct {
	net.Listener
	set   *Set
	route string
	most  int
}

// Accept implements [net.Listener].
func (l *listener) Accept() (net.Conn, error) {
	for {
		c, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		peer := c.RemoteAddr().String()
		w := &conn{wrapped: wrapped{c}, set: l.set, Connection: l.set.Admit(l.route, peer, l.most)}
		if w.Connection == nil {
			_ = c.Close() // it is of no use
			continue
		}
		l.set.byPeer.Store(peer, w.Connection)
		return w, nil
	}
}

type conn struct {
	wrapped
	*Connection
	set  *Set
	once sync.Once
}

// wrapped is a connection inside another type that keeps its fast paths.
type wrapped struct{ net.Conn }

// ReadFrom keeps the way on which data is sent without a copy.
func (c wrapped) ReadFrom(r io.Reader) (int64, error) { return io.Copy(c.Conn, r) }

// SyscallConn implements [syscall.Conn].
func (c wrapped) SyscallConn() (syscall.RawConn, error) {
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

// Served counts a request for a route. from is the address of one of its connections, or of a peer without one, as by UDP.
func (s *Set) Served(from net.Addr, route *Zone, r Request) {
	if c, ok := s.byPeer.Load(from.String()); ok && from.Network() == "tcp" {
		c.(*Connection).Done(route, r)
		return
	}
	route.Done(r)
	s.Zone(Filters+"@client", host(from.String())).Done(r)
}

// host returns an address without its port.
func host(addr string) string {
	if h, _, err := net.SplitHostPort(addr); err == nil {
		return h
	}
	return addr
}
