package loopback

import (
	"context"
	"fmt"
	"net"
	"strings"
	"syscall"

	"github.com/benchfs/benchfs/transport"
)

// Transport is one node's attachment to a [Network]. It implements [transport.StreamTransport].
type Transport struct {
	net  *Network
	name string
}

// Dial implements [transport.Transport].
func (t *Transport) Dial(ctx context.Context, addr string) (transport.Conn, error) {
	e, err := t.dial(ctx, addr, func(l *Listener) *backlog { return &l.frames })
	if err != nil {
		return nil, err
	}
	return e, nil
}

// DialStream implements [transport.StreamTransport].
func (t *Transport) DialStream(ctx context.Context, addr string) (net.Conn, error) {
	e, err := t.dial(ctx, addr, func(l *Listener) *backlog { return &l.streams })
	if err != nil {
		return nil, err
	}
	return &stream{conn: e}, nil
}

// dial connects to the frame or stream service at addr.
func (t *Transport) dial(ctx context.Context, addr string, service func(*Listener) *backlog) (*conn, error) {
	return t.connect(ctx, addr, func(l *Listener, remote *conn) bool {
		b := service(l)
		if b.open {
			b.conns = append(b.conns, remote)
		}
		return b.open
	})
}

// connect offers a connection to the listener at addr by calling accept with Network.mu held. It
// blocks while either direction is partitioned.
func (t *Transport) connect(ctx context.Context, addr string, accept func(*Listener, *conn) bool) (*conn, error) {
	n := t.net
	n.mu.Lock()
	defer n.mu.Unlock()
	l := n.listeners[addr]
	isCut := func(from, to string) bool { return n.partitionedLocked(direction{from, to}) }

	// As in TCP, a dial needs both directions, and a partition makes it hang rather than fail. The listener may be
	// gone or replaced after each wait.
	for ; l != nil && (isCut(t.name, l.node) || isCut(l.node, t.name)); l = n.listeners[addr] {
		if err := n.wait(ctx); err != nil {
			return nil, fmt.Errorf("dial %s: %w", addr, err)
		}
	}
	if l != nil {
		local, remote := n.newConnPair(t.name, l.node, addr)
		if accept(l, remote) {
			n.notifyWaiters()
			return local, nil
		}
		delete(n.conns, local)
		delete(n.conns, remote)
	}
	return nil, fmt.Errorf("dial %s: %w", addr, syscall.ECONNREFUSED)
}

// wait releases n.mu until the network changes or ctx is done.
func (n *Network) wait(ctx context.Context) error {
	changed := n.changed
	n.mu.Unlock()
	defer n.mu.Lock()
	select {
	case <-changed:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Listener accepts connections to one address. It implements [transport.StreamListener].
type Listener struct {
	net             *Network
	node, addr      string
	frames, streams backlog
	admit           transport.TunnelPolicy // guarded by Network.mu
	ctx             context.Context        // canceled by Close
	cancel          context.CancelFunc
}

// backlog holds connections waiting to be accepted. It is guarded by Network.mu.
type backlog struct {
	open  bool
	conns []*conn
}

// Listen implements [transport.Transport].
func (t *Transport) Listen(_ context.Context, addr string) (transport.Listener, error) {
	n := t.net
	n.mu.Lock()
	defer n.mu.Unlock()
	if host, ok := strings.CutSuffix(addr, ":0"); ok {
		n.ports++
		addr = fmt.Sprintf("%s:%d", host, n.ports)
	}
	if n.listeners[addr] != nil {
		return nil, fmt.Errorf("listen on %s: %w", addr, syscall.EADDRINUSE)
	}
	l := &Listener{net: n, node: t.name, addr: addr, frames: backlog{open: true}}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	n.listeners[addr] = l
	return l, nil
}

// Accept implements [transport.Listener].
func (l *Listener) Accept(ctx context.Context) (transport.Conn, error) {
	e, err := l.accept(ctx, &l.frames)
	if err != nil {
		return nil, err
	}
	return e, nil
}

func (l *Listener) accept(ctx context.Context, b *backlog) (*conn, error) {
	l.net.mu.Lock()
	defer l.net.mu.Unlock()
	for {
		switch {
		case !b.open:
			return nil, transport.ErrClosed
		case len(b.conns) > 0:
			e := b.conns[0]
			b.conns = b.conns[1:]
			return e, nil
		}
		if err := l.net.wait(ctx); err != nil {
			return nil, err
		}
	}
}

// Addr implements [transport.Listener].
func (l *Listener) Addr() string { return l.addr }

// Close implements [transport.Listener].
func (l *Listener) Close() error {
	l.net.mu.Lock()
	if l.net.listeners[l.addr] == l {
		delete(l.net.listeners, l.addr)
	}
	l.net.mu.Unlock()
	l.cancel()
	l.closeBacklog(&l.frames)
	l.closeBacklog(&l.streams)
	return nil
}

// closeBacklog closes a service's pending connections and refuses new ones.
func (l *Listener) closeBacklog(b *backlog) {
	l.net.mu.Lock()
	conns := b.conns
	b.conns = nil
	b.open = false
	l.net.notifyWaiters()
	l.net.mu.Unlock()
	for _, e := range conns {
		e.Close()
	}
}

// Streams implements [transport.StreamListener].
func (l *Listener) Streams() net.Listener {
	l.net.mu.Lock()
	defer l.net.mu.Unlock()
	l.streams.open = l.frames.open // stays closed if the listener is closed
	return streamListener{l}
}

// streamListener accepts the streams of a Listener.
type streamListener struct{ l *Listener }

// Accept implements [net.Listener].
func (s streamListener) Accept() (net.Conn, error) {
	e, err := s.l.accept(context.Background(), &s.l.streams)
	if err != nil {
		return nil, net.ErrClosed
	}
	return &stream{conn: e}, nil
}

// Close implements [net.Listener].
func (s streamListener) Close() error {
	s.l.closeBacklog(&s.l.streams)
	return nil
}

// Addr implements [net.Listener].
func (s streamListener) Addr() net.Addr { return addr(s.l.addr) }
