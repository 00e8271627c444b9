package tcp

import (
	"context"
	"fmt"
	"io"
	"math"
	"net"

	"github.com/benchfs/benchfs/transport"
)

// A relay's response to a tunnel request.
const (
	tunnelOpen        = 0
	tunnelForbidden   = 1
	tunnelUnreachable = 2
)

// DialVia implements [transport.Tunneler].
func (t *Transport) DialVia(ctx context.Context, relay, addr string) (transport.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, t.cfg.HandshakeTimeout)
	defer cancel()
	tunnel, err := t.dial(ctx, relay, serviceTunnel)
	if err != nil {
		return nil, err
	}

	// A second handshake runs through the tunnel, so the relay cannot read or alter an encrypted connection.
	// Without TLS, force checksums: both ends may see a local socket although the whole path is not local.
	c := &trackedConn{Conn: tunnel, checksums: t.cfg.Checksums || t.cfg.TLS == nil, onClose: func(int) {}}
	err = completeOrClose(ctx, c, func() error {
		if err := requestTunnel(tunnel, addr); err != nil {
			return err
		}
		return t.handshake(ctx, c, addr, serviceFrames)
	})
	if err != nil {
		return nil, fmt.Errorf("connect to %s via %s: %w", addr, relay, err)
	}
	return newConn(c, t.cfg.StallTimeout), nil
}

// requestTunnel asks the relay at the other end of c to connect it to addr.
func requestTunnel(c net.Conn, addr string) error {
	if len(addr) > math.MaxUint8 {
		return fmt.Errorf("%w: address too long", transport.ErrNoTunnel)
	}
	if _, err := c.Write(append([]byte{byte(len(addr))}, addr...)); err != nil {
		return err
	}
	var result [1]byte
	if _, err := io.ReadFull(c, result[:]); err != nil {
		return err
	}
	switch result[0] {
	case tunnelOpen:
		return nil
	case tunnelForbidden:
		return fmt.Errorf("%w: not permitted", transport.ErrNoTunnel)
	}
	return fmt.Errorf("%w: destination unreachable", transport.ErrNoTunnel)
}

// ServeTunnels implements [transport.StreamListener].
func (l *Listener) ServeTunnels(admit transport.TunnelPolicy) { l.admit.Store(&admit) }

// readDestination reads a tunnel request.
func readDestination(c net.Conn) (addr string, err error) {
	var b [1 + math.MaxUint8]byte
	if _, err := io.ReadFull(c, b[:1]); err != nil {
		return "", err
	}
	name := b[1:][:b[0]]
	_, err = io.ReadFull(c, name)
	return string(name), err
}

// serveTunnel copies bytes between client and addr until either of them or the listener closes. It
// closes client.
func (l *Listener) serveTunnel(client net.Conn, addr string) {
	// Canceling closes both sockets. That is the only way to end the copy in one direction when the other has
	// ended, or when the listener closes.
	ctx, cancel := context.WithCancel(l.ctx)
	defer cancel()
	context.AfterFunc(ctx, func() { client.Close() })

	// The client chooses addr. Without the policy, it could reach any port that this node can. The policy is not
	// nil, because the handshake refuses tunnels until it is set.
	release, ok := (*l.admit.Load())(client.RemoteAddr().String(), addr)
	if !ok {
		_, _ = client.Write([]byte{tunnelForbidden}) // best effort
		return
	}
	defer release()

	// Open a bare socket, because the client performs the handshake itself. The destination thus sees the client's
	// credentials, and not this node's.
	dialCtx, cancelDial := context.WithTimeout(ctx, l.cfg.HandshakeTimeout)
	defer cancelDial()
	server, err := dialSocket(dialCtx, addr, l.cfg)
	if err != nil {
		_, _ = client.Write([]byte{tunnelUnreachable})
		return
	}
	context.AfterFunc(ctx, func() { server.Close() })
	if _, err := client.Write([]byte{tunnelOpen}); err != nil {
		return
	}

	// Copy errors need no report, since both endpoints see their connection close.
	l.wg.Go(func() {
		_, _ = io.Copy(server, client)
		cancel()
	})
	_, _ = io.Copy(client, server)
}
