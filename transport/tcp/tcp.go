package tcp

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/transport"
)

// Config configures a Transport. The zero value is valid.
type Config struct {
	// TLS is used for both inbound and outbound connections, with the minimum version raised to
	// 1.3. nil means plain TCP.
	TLS *tls.Config
	// Credentials, if not nil, take the place of TLS. Inbound connections then have an identity, and all
	// are closed when the peer's certificate expires or is revoked. Only nodes may open byte streams.
	Credentials *auth.Credentials
	Encryption  Encryption
	// Member marks outbound connections as those of a cluster node; see [transport.Peer].
	Member bool
	// HandshakeTimeout limits connection setup. 0 means 5 s.
	HandshakeTimeout time.Duration
	// StallTimeout is how long a peer may pause within a frame, or stop reading, before it is
	// disconnected. 0 means 15 s.
	StallTimeout time.Duration
	// Checksums forces body checksums (CRC-32C) on TLS and local connections, which omit them by
	// default.
	Checksums bool
	// Offload, if set on both sides, is called for each connection that was dialed with [transport.AllowOffload].
	// side is a second connection to the same peer. Clients with restricted credentials get no offload.
	Offload func(side transport.Conn, main io.Closer) transport.Offload
	// Connections, if set, is called with +1 when a connection or stream opens and -1 when it
	// closes.
	Connections func(delta int)
}

const (
	// defaultHandshakeTimeout outlasts two lost SYNs, which Linux retransmits within 3 s.
	defaultHandshakeTimeout = 5 * time.Second

	// defaultStallTimeout is how long a peer may make no progress. Much less would disconnect a peer that only applies
	// backpressure, and much more would let a frozen one hold our buffers for that long.
	defaultStallTimeout = 15 * time.Second
)

func (c Config) withDefaults() Config {
	c.HandshakeTimeout = cmp.Or(c.HandshakeTimeout, defaultHandshakeTimeout)
	c.StallTimeout = cmp.Or(c.StallTimeout, defaultStallTimeout)
	if c.Connections == nil {
		c.Connections = func(int) {}
	}
	if c.Credentials != nil {
		c.TLS = c.Credentials.TLSConfig()
	}
	if c.TLS != nil {
		c.TLS = c.TLS.Clone()
		c.TLS.MinVersion = tls.VersionTLS13
	}
	return c
}

// Transport implements [transport.Transport] over TCP.
type Transport struct{ cfg Config }

// New returns a transport. It does not open any sockets.
func New(cfg Config) *Transport { return &Transport{cfg: cfg.withDefaults()} }

// Dial connects to the frame service at addr ("host:port").
func (t *Transport) Dial(ctx context.Context, addr string) (transport.Conn, error) {
	nc, err := t.dial(ctx, addr, serviceFrames)
	if err != nil {
		return nil, err
	}
	return newConnWithOffload(nc, t.cfg), nil
}

// DialStream opens a byte stream, which is accepted through [Listener.Streams] at addr.
func (t *Transport) DialStream(ctx context.Context, addr string) (net.Conn, error) {
	nc, err := t.dial(ctx, addr, serviceStream)
	if err != nil {
		return nil, err
	}
	return nc, nil
}

// dial connects to addr and completes the handshake for service.
func (t *Transport) dial(ctx context.Context, addr string, service byte) (*trackedConn, error) {
	ctx, cancel := context.WithTimeout(ctx, t.cfg.HandshakeTimeout)
	defer cancel()
	nc, err := dialSocket(ctx, addr, t.cfg)
	if err != nil {
		return nil, err
	}
	t.cfg.Connections(+1)
	offload := t.cfg.Offload != nil && service == serviceFrames && transport.IsOffloadAllowed(ctx)
	c := &trackedConn{Conn: nc, checksums: t.cfg.Checksums, offload: offload, onClose: t.cfg.Connections}
	if err := completeOrClose(ctx, c, func() error { return t.handshake(ctx, c, addr, service) }); err != nil {
		if errors.Is(err, context.DeadlineExceeded) {
			err = fmt.Errorf("%w: %w", transport.ErrSlowHandshake, err)
		}
		return nil, fmt.Errorf("connect to %s: %w", addr, err)
	}
	return c, nil
}

// dialSocket opens a TCP connection with dead peer detection.
func dialSocket(ctx context.Context, addr string, cfg Config) (net.Conn, error) {
	nc, err := (&net.Dialer{KeepAliveConfig: net.KeepAliveConfig{Enable: false}}).DialContext(ctx, "tcp", addr)
	if err != nil {
		return nil, err // already includes the operation and address
	}
	if err := setPeerTimeout(nc.(*net.TCPConn), cfg.StallTimeout); err != nil {
		nc.Close()
		return nil, fmt.Errorf("connect to %s: %w", addr, err)
	}
	return nc, nil
}

// completeOrClose runs setup, interrupts its I/O on c when ctx is done, and closes c if it fails.
func completeOrClose(ctx context.Context, c *trackedConn, setup func() error) error {
	// setup replaces c.Conn as it goes, so the interrupting goroutine must not read that field.
	nc := c.Conn
	stop := context.AfterFunc(ctx, func() { nc.SetDeadline(time.Unix(1, 0)) })
	err := setup()

	// If ctx ended just as setup succeeded, the expired deadline is set or about to be. The connection would then
	// fail at its first use, so it counts as failed now.
	if !stop() || err != nil {
		c.Close()
		return cmp.Or(ctx.Err(), err)
	}
	return nil
}

// handshake authenticates the server at addr and requests service.
func (t *Transport) handshake(ctx context.Context, c *trackedConn, addr string, service byte) error {
	if t.cfg.TLS != nil {
		err := c.startTLS(ctx, clientTLS(t.cfg.TLS, addr), nil)
		switch {
		case isPlaintextHello(err):
			// An overloaded server refuses in plaintext to save the cost of TLS. It sends a TLS client no other
			// result that way.
			return transport.ErrBusy
		case isTLSAlert(err):
			// A server with credentials accepts every ClientHello of ours, and has not checked our certificate yet.
			return fmt.Errorf("%w: the server does not use TLS", transport.ErrUntrusted)
		case err != nil:
			return err
		}
		if t.cfg.Credentials != nil {
			// TLS checks a certificate only once. The watch takes it from the TLS connection, and so must start
			// before clientHandshake can leave TLS.
			c.watchCertificate(t.cfg.Credentials)
		}
	}

	// These fields state what we request. clientHandshake clears offload if the server declines it.
	// plaintext asks to leave TLS, so it is false without TLS, and it stays set even if the server declines.
	c.plaintext = t.cfg.Encryption.permitsPlaintext(c.Conn)
	c.member = t.cfg.Member

	err := clientHandshake(c, service)
	switch {
	case isTLSAlert(err):
		// In TLS 1.3 the client's handshake ends before the server verifies its certificate, so the rejection
		// arrives with the first read.
		return fmt.Errorf("%w: server rejected the client certificate: %w", transport.ErrUntrusted, err)
	case err != nil:
		return err
	case c.offload:
		return t.dialSide(ctx, c, addr)
	}
	return nil
}

// clientTLS returns cfg with ServerName defaulting to the host part of addr.
func clientTLS(cfg *tls.Config, addr string) *tls.Config {
	if cfg.ServerName != "" {
		return cfg
	}
	cfg = cfg.Clone()
	cfg.ServerName, _, _ = net.SplitHostPort(addr)
	return cfg
}

// trackedConn holds a connection's negotiated features and reports its close exactly once. Until the hellos have been
// exchanged, the feature fields say only what this side requests or permits.
type trackedConn struct {
	net.Conn
	checksums bool           // bodies carry checksums
	offload   bool           // both sides use Config.Offload
	side      *trackedConn   // nil without offload
	plaintext bool           // both sides stop using TLS after the handshake
	member    bool           // the client is a node of the cluster
	identity  *auth.Identity // of an inbound connection's client

	unwatch func() // see watchCertificate; may be nil
	closed  atomic.Bool
	onClose func(delta int)
}

// watchCertificate closes a TLS connection when the peer's certificate expires or is revoked.
func (c *trackedConn) watchCertificate(creds *auth.Credentials) {
	secure := c.Conn.(*tlsConn)
	state := secure.ConnectionState()

	// The timer closes only the socket, because it can fire while the handshake still changes c.
	socket := secure.socket()
	c.unwatch = creds.Watch(state, func() { socket.Close() })
}

// startTLS wraps the connection in TLS. See handshakeTLS for gate.
func (c *trackedConn) startTLS(ctx context.Context, cfg *tls.Config, gate handshakeGate) error {
	s, err := handshakeTLS(ctx, c.Conn, cfg, gate)
	switch {
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF),
		errors.Is(err, syscall.ECONNRESET), errors.Is(err, syscall.EPIPE):
		// Clients give up after ErrUntrusted. A peer that rejects us sends an alert, whereas a bare disconnect
		// comes from a restart or an eviction and is worth a retry.
		return fmt.Errorf("%w during the TLS handshake: %w", transport.ErrClosed, err)
	case err != nil:
		return fmt.Errorf("%w: %w", transport.ErrUntrusted, err)
	}
	c.Conn = s
	return nil
}

// crypto/tls reports an alert as a net.OpError, whose Op tells which side has sent it.
const (
	remoteAlertOp = "remote error"
	localAlertOp  = "local error"
)

// isTLSAlert reports whether err is an alert from the peer.
func isTLSAlert(err error) bool {
	op, ok := errors.AsType[*net.OpError](err)
	return ok && op.Op == remoteAlertOp
}

// isBadRecord reports whether crypto/tls has rejected data from the peer.
func isBadRecord(err error) bool {
	_, badHeader := errors.AsType[tls.RecordHeaderError](err)
	op, ok := errors.AsType[*net.OpError](err)
	return badHeader || ok && op.Op == localAlertOp
}

// isPlaintextHello reports whether a TLS handshake failed because the peer sent a helloMessage.
func isPlaintextHello(err error) bool {
	header, ok := errors.AsType[tls.RecordHeaderError](err)
	return ok && string(header.RecordHeader[:len(magic)]) == magic
}

// NetConn returns the wrapped connection, as the method of tls.Conn does.
func (c *trackedConn) NetConn() net.Conn { return c.Conn }

// Close implements [net.Conn].
func (c *trackedConn) Close() error {
	if !c.closed.Swap(true) {
		c.onClose(-1)
		if c.unwatch != nil {
			c.unwatch()
		}
		if c.side != nil {
			c.side.Close()
		}
	}
	return c.Conn.Close()
}
