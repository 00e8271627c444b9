package tcp

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/benchfs/benchfs/internal/base/preauth"
	"github.com/benchfs/benchfs/transport"
)

// Listener accepts framed connections and byte streams on one port.
type Listener struct {
	cfg     Config
	ln      net.Listener
	gate    handshakeGate
	frames  chan acceptResult
	streams streamListener
	admit   atomic.Pointer[transport.TunnelPolicy] // nil until ServeTunnels
	awaited sync.Map                               // sideToken to chan *trackedConn

	ctx    context.Context // canceled by Close
	cancel context.CancelFunc
	wg     sync.WaitGroup

	closeOnce sync.Once
	closeErr  error
}

// acceptResult is the outcome of a handshake: a connection or a refusal.
type acceptResult struct {
	conn *trackedConn
	err  *transport.Refusal
}

// Listen opens addr ("host:port", port 0 for any free one). The result is a *[Listener].
func (t *Transport) Listen(ctx context.Context, addr string) (transport.Listener, error) {
	ln, err := (&net.ListenConfig{KeepAliveConfig: net.KeepAliveConfig{Enable: false}}).Listen(ctx, "tcp", addr)
	if err != nil {
		return nil, err
	}
	ln = preauth.Listen(ln, preauth.DefaultLimit())
	l := &Listener{cfg: t.cfg, ln: ln, gate: newHandshakeGate(), frames: make(chan acceptResult)}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	l.streams = streamListener{l: l, conns: make(chan net.Conn)}
	l.streams.ctx, l.streams.cancel = context.WithCancel(l.ctx)
	l.wg.Go(l.acceptLoop)
	return l, nil
}

// Addr returns the bound address, including the assigned port.
func (l *Listener) Addr() string { return l.ln.Addr().String() }

// Close stops listening and aborts pending handshakes and tunnels. Accepted connections stay open.
func (l *Listener) Close() error {
	l.closeOnce.Do(func() {
		l.cancel()
		l.closeErr = l.ln.Close()
		l.wg.Wait()
	})
	return l.closeErr
}

// Accept implements [transport.Listener].
func (l *Listener) Accept(ctx context.Context) (transport.Conn, error) {
	select {
	case a := <-l.frames:
		if a.err != nil {
			return nil, a.err
		}
		return newConnWithOffload(a.conn, l.cfg), nil
	case <-l.ctx.Done():
		return nil, transport.ErrClosed
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// acceptLoop accepts TCP connections until the listener is closed.
func (l *Listener) acceptLoop() {
	for {
		// Wait behind the handshakes that need a CPU, so that we accept no faster than we complete them. In a
		// burst, new clients then wait in the kernel's backlog, instead of crowding out handshakes that are half
		// done.
		l.gate.enter()
		l.gate.leave()
		nc, err := l.ln.Accept()
		if err != nil {
			return
		}
		l.wg.Go(func() { l.handleConn(preauth.Find(nc)) })
	}
}

// handleConn performs the handshake and passes the connection to the requested service.
func (l *Listener) handleConn(pending *preauth.Conn) {
	nc := pending.NetConn().(*net.TCPConn)
	l.cfg.Connections(+1)
	c := &trackedConn{Conn: nc, checksums: l.cfg.Checksums, offload: l.cfg.Offload != nil, onClose: l.cfg.Connections}

	// Close waits for this goroutine, so it must interrupt the handshake, including the steps after admission.
	stop := context.AfterFunc(l.ctx, func() { nc.Close() })
	service, destination, err := l.handshake(c, nc, pending.Admit)
	stop()
	if err != nil {
		// Both wrap the same socket. The first corrects the count of connections, and the second frees the place
		// among the pending handshakes.
		c.Close()
		pending.Close()

		// A peer that merely arrives while the node starts or stops is not reported as misbehaving.
		if err != errNotServing {
			l.reportRefusal(nc.RemoteAddr().String(), err)
		}
		return
	}

	// Each service takes ownership of c.
	switch {
	case service == serviceTunnel:
		l.serveTunnel(c, destination)
	case service == serviceSide:
		// The handshake has already passed c to its main connection, which will close it.
	case service == serviceStream:
		l.streams.deliver(c)
	case !l.deliver(acceptResult{conn: c}):
		c.Close()
	}
}

// deliver passes a to Accept. It returns false if the listener closes or the handshake timeout expires first. The
// timeout keeps connections from piling up in front of a server that is not accepting.
func (l *Listener) deliver(a acceptResult) bool {
	select {
	case l.frames <- a:
		return true
	case <-l.ctx.Done():
	case <-time.After(l.cfg.HandshakeTimeout):
	}
	return false
}

// handshake returns the requested service and, for a tunnel, its destination. It calls admit once the peer has
// authenticated.
func (l *Listener) handshake(
	c *trackedConn, nc *net.TCPConn, admit func(),
) (service byte, destination string, err error) {
	if err := setPeerTimeout(nc, l.cfg.StallTimeout); err != nil {
		return 0, "", err
	}

	// One deadline covers all steps, so a peer cannot extend it by sending a byte at a time. It is cleared at the
	// end, because an established connection may be idle.
	if err := nc.SetDeadline(time.Now().Add(l.cfg.HandshakeTimeout)); err != nil {
		return 0, "", err
	}

	if l.cfg.TLS != nil {
		// The backlog is served in order. Under overload, we would spend all CPU time on clients that time out
		// before their handshake ends, and none would get in. Refusing the old ones is cheap, and lets us catch up.
		// The queue at the gate counts too, and most of the client's time must be left for the later steps.
		l.gate.enter()
		if wait := measureBacklogWait(nc); wait > l.cfg.HandshakeTimeout/4 {
			l.gate.leave()
			refuse(nc, newRefusal(resultBusy), true)
			return 0, "", fmt.Errorf("%w, or this node was paused: the peer has waited for %v", transport.ErrBusy, wait)
		}
		err := c.startTLS(context.Background(), l.cfg.TLS, l.gate)
		l.gate.leave()
		if err != nil {
			if isPlaintextHello(err) {
				refuse(nc, newRefusal(resultTLSRequired), false)
			}
			return 0, "", err
		}
		if err := l.identify(c); err != nil {
			return 0, "", err
		}

		// The certificate has authenticated the peer, so new connections must no longer evict it. The second
		// call below then does nothing.
		admit()
	}

	c.plaintext = l.cfg.Encryption.permitsPlaintext(c.Conn)
	service, err = serverHandshake(c, l.serves)
	if err != nil {
		return 0, "", err
	}
	admit() // without TLS, a valid hello is all that a peer can present

	// Some features and services need one more exchange. The connection is admitted by now, so it cannot be evicted
	// while, for example, its side connection waits in the backlog.
	switch {
	case c.offload:
		err = l.awaitSide(c)
	case service == serviceSide:
		err = l.deliverSide(c)
	case service == serviceTunnel:
		destination, err = readDestination(c)
	}
	if err != nil {
		return 0, "", err
	}
	return service, destination, c.SetDeadline(time.Time{})
}

// identify determines who the client on a TLS connection is.
func (l *Listener) identify(c *trackedConn) (err error) {
	if l.cfg.Credentials == nil {
		return nil
	}
	state := c.Conn.(*tlsConn).ConnectionState()
	c.identity, err = l.cfg.Credentials.Identify(state)
	if err != nil {
		refuse(c, newRefusal(resultBadCertificate), true)
		return fmt.Errorf("%w: %q: %w", transport.ErrUntrusted, state.PeerCertificates[0].Subject.CommonName, err)
	}
	c.watchCertificate(l.cfg.Credentials)
	return nil
}

func (l *Listener) serves(service byte) bool {
	return service == serviceFrames || service == serviceStream && l.streams.accepting() ||
		service == serviceTunnel && l.admit.Load() != nil || service == serviceSide && l.cfg.Offload != nil
}

// reportRefusal reports a failed handshake to Accept.
func (l *Listener) reportRefusal(peer string, err error) {
	// A peer that leaves, or is evicted, before it completes the handshake is counted like one that stays silent.
	// Neither has sent anything wrong.
	if errors.Is(err, os.ErrDeadlineExceeded) || errors.Is(err, io.EOF) || errors.Is(err, net.ErrClosed) {
		err = transport.ErrTimeout
	}
	l.deliver(acceptResult{err: &transport.Refusal{Peer: peer, Err: err}})
}
