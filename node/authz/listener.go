package authz

import (
	"bufio"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"os"
	"sync"
	"sync/atomic"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/keylimit"
	"github.com/benchfs/benchfs/internal/base/preauth"
)

// ListenHTTP returns a listener that authenticates the TCP connections of l with mutual TLS. If local is
// set, it also accepts plain HTTP over loopback, and identifies the client by the owner of its socket:
// root and the node's own user, who could read its credentials anyway, are administrators. l must come from
// [preauth.Listen].
func ListenHTTP(l net.Listener, credentials *auth.Credentials, local bool) net.Listener {
	return &httpListener{l, credentials, local}
}

type httpListener struct {
	net.Listener
	credentials *auth.Credentials
	local       bool
}

// Accept implements [net.Listener].
func (l *httpListener) Accept() (net.Conn, error) {
	nc, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	c := &httpConn{Conn: nc, l: l}
	c.stream, c.identify = sync.OnceValues(c.negotiate), sync.OnceValues(c.findIdentity)
	return c, nil
}

// httpConn chooses between TLS and plaintext at its first read or write, so that Accept never blocks.
type httpConn struct {
	net.Conn // the socket
	l        *httpListener
	stream   func() (net.Conn, error)
	identify func() (*auth.Identity, error)
	unwatch  atomic.Pointer[func()]
}

// peekedConn replays the bytes that were read to recognize the protocol.
type peekedConn struct {
	net.Conn
	r *bufio.Reader
}

func (c peekedConn) Read(p []byte) (int, error) { return c.r.Read(p) }

func (c peekedConn) NetConn() net.Conn { return c.Conn }

const tlsHandshakeRecord = 22 // RFC 8446, section 5.1

func (c *httpConn) negotiate() (net.Conn, error) {
	peeked := peekedConn{c.Conn, bufio.NewReaderSize(c.Conn, 16)}
	first, err := peeked.r.Peek(1)
	if err != nil {
		return nil, err
	} else if first[0] != tlsHandshakeRecord {
		// Plaintext is not rejected here but in findIdentity, so that the client gets an HTTP response with the
		// reason.
		return peeked, nil
	}
	s := tls.Server(keylimit.Wrap(peeked), c.l.credentials.TLSConfig())
	if err := s.Handshake(); err != nil {
		return nil, &net.OpError{Op: "read", Net: "tcp", Addr: c.RemoteAddr(), Err: err}
	}
	return s, nil
}

// NetConn returns the wrapped connection, as the method of tls.Conn does. A request must have been read.
func (c *httpConn) NetConn() net.Conn {
	stream, _ := c.stream()
	return stream
}

// findTLS returns nil for a plaintext connection.
func (c *httpConn) findTLS() *tls.ConnectionState {
	stream, _ := c.stream() // a request has been read
	if s, ok := stream.(*tls.Conn); ok {
		return new(s.ConnectionState())
	}
	return nil
}

func (c *httpConn) findIdentity() (*auth.Identity, error) {
	if s := c.findTLS(); s != nil {
		id, err := c.l.credentials.Identify(*s)
		if err == nil {
			c.unwatch.Store(new(c.l.credentials.Watch(*s, func() { _ = c.Close() })))
		}
		return id, err
	}
	client := c.RemoteAddr().(*net.TCPAddr)
	server := c.LocalAddr().(*net.TCPAddr)
	if !c.l.local || !client.IP.IsLoopback() {
		return nil, errors.New("this port requires HTTPS and a client certificate")
	}
	uid, err := findSocketOwner(client.AddrPort(), server.AddrPort())
	if err == nil && (uid == 0 || int(uid) == os.Geteuid()) {
		return &auth.Identity{Name: fmt.Sprint("local uid ", uid), Role: auth.Admin}, nil
	}

	// Any other local user is anonymous, and so is one whose socket cannot be found.
	return &auth.Identity{}, nil
}

func (c *httpConn) Read(p []byte) (int, error) {
	s, err := c.stream()
	if err != nil {
		return 0, err
	}
	return s.Read(p)
}

func (c *httpConn) Write(p []byte) (int, error) {
	s, err := c.stream()
	if err != nil {
		return 0, err
	}
	return s.Write(p)
}

// CloseWrite lets net/http deliver an error before it closes a connection with an unread request.
func (c *httpConn) CloseWrite() error { return preauth.Find(c.Conn).CloseWrite() }

func (c *httpConn) Close() error {
	if unwatch := c.unwatch.Load(); unwatch != nil {
		(*unwatch)()
	}
	return c.Conn.Close()
}
