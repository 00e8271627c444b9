package loopback

import (
	"os"
	"sync"
	"time"

	"github.com/benchfs/benchfs/transport"
)

// pipeBytes limits the bytes in flight, like a socket buffer. An empty pipe accepts a frame of any
// size.
const pipeBytes = 1 << 20

// packet is an in-flight frame or stream segment.
type packet struct {
	due        time.Time
	head, body []byte
}

// pipe is one direction of a connection. It has no goroutine: the receiver waits until a packet is
// due.
type pipe struct {
	net *Network
	dir direction

	mu           sync.Mutex
	changed      chan struct{} // closed and replaced when a field below changes
	queue        []packet
	bytes        int
	sendClosed   bool
	recvClosed   bool
	woken        bool      // the next get returns ErrWoken
	sendDeadline time.Time // zero means none
	recvDeadline time.Time
}

func newPipe(n *Network, dir direction) *pipe {
	return &pipe{net: n, dir: dir, changed: make(chan struct{})}
}

// update runs f under p.mu and wakes all waiters.
func (p *pipe) update(f func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	f()
	p.wake()
}

// isOpen reports whether the sender has not closed.
func (p *pipe) isOpen() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return !p.sendClosed
}

func (p *pipe) wake() {
	close(p.changed)
	p.changed = make(chan struct{})
}

// wait releases p.mu until the pipe or network changes, or until the earlier of a and b. A zero
// time is ignored.
func (p *pipe) wait(net <-chan struct{}, a, b time.Time) {
	changed := p.changed
	p.mu.Unlock()
	defer p.mu.Lock()
	if a.IsZero() || !b.IsZero() && b.Before(a) {
		a = b
	}
	var timeout <-chan time.Time
	if !a.IsZero() {
		timeout = time.After(time.Until(a))
	}
	select {
	case <-changed:
	case <-net:
	case <-timeout:
	}
}

func expired(t time.Time) bool { return !t.IsZero() && !time.Now().Before(t) }

// put enqueues k and takes ownership of it. It blocks while the pipe is full.
func (p *pipe) put(k packet) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	for {
		// The sender sees the receiver's close only if the reverse link is up.
		cut, healed := p.net.partitioned(direction{p.dir.to, p.dir.from})
		switch {
		case p.sendClosed, p.recvClosed && !cut:
			return transport.ErrUnsent
		case expired(p.sendDeadline):
			return os.ErrDeadlineExceeded
		case p.bytes == 0 || p.bytes+len(k.head)+len(k.body) <= pipeBytes:
			// Random delays must not reorder the packets of one connection.
			if n := len(p.queue); n > 0 && k.due.Before(p.queue[n-1].due) {
				k.due = p.queue[n-1].due
			}
			p.queue = append(p.queue, k)
			p.bytes += len(k.head) + len(k.body)
			p.wake()
			return nil
		}
		p.wait(healed, p.sendDeadline, time.Time{})
	}
}

// get returns the next packet when it is due.
func (p *pipe) get() (packet, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for {
		cut, healed := p.net.partitioned(p.dir)
		var due time.Time
		switch {
		// The sender's close travels like a FIN: behind its data, and not across a partition.
		case p.recvClosed, p.sendClosed && len(p.queue) == 0 && !cut:
			return packet{}, transport.ErrClosed
		case p.woken:
			p.woken = false
			return packet{}, transport.ErrWoken
		case expired(p.recvDeadline):
			return packet{}, os.ErrDeadlineExceeded
		case len(p.queue) > 0 && !cut:
			due = p.queue[0].due
			if !due.After(time.Now()) {
				return p.pop(), nil
			}
		}
		p.wait(healed, p.recvDeadline, due)
	}
}

func (p *pipe) pop() packet {
	k := p.queue[0]
	p.queue[0] = packet{}
	p.queue = p.queue[1:]
	if len(p.queue) == 0 {
		p.queue = nil
	}
	p.bytes -= len(k.head) + len(k.body)
	p.wake()
	return k
}
