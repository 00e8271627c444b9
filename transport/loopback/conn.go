package loopback

import (
	"fmt"
	"slices"
	"time"

	"github.com/benchfs/benchfs/transport"
)

// conn is one side of a connection. It implements [transport.Conn].
type conn struct {
	net     *Network
	in, out *pipe
	addr    string // remote address
	dialed  bool   // this side opened the connection
}

// newConnPair returns both sides of a new connection. n.mu must be held.
func (n *Network) newConnPair(dialer, listener, addr string) (local, remote *conn) {
	to := newPipe(n, direction{dialer, listener})
	from := newPipe(n, direction{listener, dialer})
	local = &conn{net: n, in: from, out: to, addr: addr, dialed: true}
	remote = &conn{net: n, in: to, out: from, addr: dialer}
	n.conns[local] = true
	n.conns[remote] = true
	return local, remote
}

// Send implements [transport.Conn].
func (e *conn) Send(head []byte, body ...[]byte) error {
	if n := transport.BodyLen(body); len(head) > transport.MaxHead || n > transport.MaxBody {
		return fmt.Errorf("%w: head of %d bytes, body of %d", transport.ErrTooLong, len(head), n)
	}
	k := packet{head: slices.Clone(head), body: slices.Concat(body...)}
	if err := e.send(k); err != nil {
		return err
	}
	e.net.maybeDuplicate(e, packet{head: head, body: k.body})
	return nil
}

// send applies fault injection to k and enqueues it.
func (e *conn) send(k packet) error {
	delay, lost := e.net.pickFault()
	if lost && e.out.isOpen() {
		// A reliable connection cannot skip a frame, so a loss ends it.
		e.Close()
		return nil // the sender does not observe the loss
	}
	k.due = time.Now().Add(delay)
	return e.out.put(k)
}

// Queue implements [transport.Conn].
func (e *conn) Queue(head []byte, body ...[]byte) error { return e.Send(head, body...) }

// Flush implements [transport.Conn]. Nothing is ever queued.
func (e *conn) Flush() error { return nil }

// Ready implements [transport.Conn]. It is always false, because batching has no benefit here.
func (e *conn) Ready() bool { return false }

// Recv implements [transport.Conn].
func (e *conn) Recv(alloc transport.BodyAllocator) (head, body []byte, err error) {
	k, err := e.in.get()
	if err != nil || len(k.body) == 0 {
		return k.head, nil, err
	}
	body, err = alloc(k.head, len(k.body))
	if err != nil {
		e.Close()
		return nil, nil, err
	}
	copy(body, k.body)
	return k.head, body, nil
}

// Wake implements [transport.Conn].
func (e *conn) Wake() { e.in.update(func() { e.in.woken = true }) }

// Close implements [transport.Conn].
func (e *conn) Close() error {
	e.out.update(func() { e.out.sendClosed = true })
	e.in.update(func() { e.in.recvClosed = true })
	e.net.mu.Lock()
	defer e.net.mu.Unlock()
	delete(e.net.conns, e)
	return nil
}

// RemoteAddr implements [transport.Conn].
func (e *conn) RemoteAddr() string { return e.addr }

// NeedsRenewal implements [transport.Conn]. The simulated network has no keys.
func (e *conn) NeedsRenewal() bool { return false }
