package rpc

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/transport"
)

// lingerTime is how long a client may take to hang up after it was told that the server stops.
const lingerTime = time.Second

// peer is a client's connection.
type peer struct {
	s    *Server
	tc   transport.Conn
	conn *zones.Connection
	ctx  context.Context // of its calls
	soft context.Context // of those that only wait; ends when the server is asked to stop

	find transport.Place // place, made once
	body load            // of the frame that is being received

	getting, giving transit

	mu       sync.Mutex
	calls    [maxCalls]*call // that can be cancelled
	active   int             // calls not yet answered, Inline ones aside
	quiet    chan struct{}   // closed when active is 0; nil while nobody waits for that
	draining atomic.Bool     // no call is begun; set with mu held
}

// serve answers the calls on tc until the client hangs up, or until soft ends and they are all answered. hard ends them.
func (s *Server) serve(soft, hard context.Context, tc transport.Conn) {
	defer s.open.Add(-1)
	s.conns.total.Inc()
	s.conns.open.Inc()
	defer s.conns.open.Dec()
	ctx, cancel := context.WithCancel(hard)
	defer cancel()
	waits, stopWaiting := context.WithCancel(ctx)
	defer stopWaiting()
	who := ""
	if c, ok := tc.(interface{ PeerName() string }); ok {
		who = c.PeerName()
	}
	p := &peer{s: s, tc: tc, ctx: ctx, soft: waits, conn: s.cfg.Zones.Connect(routeName, tc.RemoteAddr(), who)}
	p.find = p.place
	s.peers.Store(p, nil)
	defer s.peers.Delete(p)
	drained := make(chan struct{})
	stop := context.AfterFunc(soft, func() {
		stopWaiting()
		p.drain()
		close(drained)
	})
	err := tc.Send([]byte{byte(kindWelcome)})
	for err == nil {
		err = p.receive()
	}
	tc.Close()
	cancel()
	<-p.answered()
	if !stop() {
		<-drained
	}
	if isFault(err) {
		s.refuse(tc.RemoteAddr(), err)
	}
	p.conn.Close(err.Error())
}

// drain makes the client leave, and hangs up when it does not.
func (p *peer) drain() {
	p.mu.Lock()
	p.draining.Store(true)
	p.mu.Unlock()
	defer p.tc.Close()
	if p.tc.Send([]byte{byte(kindDrain)}) != nil {
		return
	}
	select {
	case <-p.answered():
	case <-p.ctx.Done():
		return
	}
	select {
	case <-p.ctx.Done():
	case <-time.After(lingerTime):
	}
}

// answered returns a channel that is closed when no call is in progress.
func (p *peer) answered() <-chan struct{} {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.quiet == nil {
		p.quiet = make(chan struct{})
		if p.active == 0 {
			close(p.quiet)
		}
	}
	return p.quiet
}

// receive handles the next frame.
func (p *peer) receive() error {
	if !p.tc.Ready() {
		if err := p.tc.Flush(); err != nil {
			return err
		}
	}
	head, _, err := p.tc.Recv(p.find)
	body := p.body
	p.body = load{}
	if body.Buffer != nil {
		p.getting.end()
	}
	if err != nil {
		body.release()
		return err
	}
	s := scratches.Get().(*scratch)
	h, fields, err := s.open(head)
	s.release()
	if err == nil && h.Kind == kindCall {
		p.s.stats.received.Add(uint64(len(head) + body.n))
		return p.begin(h, fields, body)
	}
	body.release()
	if err == nil && h.Kind == kindCancel {
		p.cancel(h.Call)
		return nil
	}
	return fmt.Errorf("%w: frame of kind %d: %v", transport.ErrGarbage, h.Kind, err)
}

// place finds memory for the body of a request, and makes the client wait while there is none.
func (p *peer) place(head []byte, n int) ([]byte, error) {
	s := scratches.Get().(*scratch)
	h, _, err := s.open(head)
	s.release()
	if err != nil {
		return nil, fmt.Errorf("%w: %w", transport.ErrGarbage, err)
	}
	if m := p.s.methods[h.Method]; m == nil || !m.bulk || h.Kind != kindCall || h.Hop >= maxHops {
		return nil, nil
	}
	hop := p.s.hops[h.Hop]
	if err := p.acquire(&hop.bodies, n); err != nil {
		return nil, err
	}
	p.body = load{Buffer: bufpool.Get(n), n: n, room: &hop.bodies}
	p.getting.begin(n)
	return p.body.B, nil
}

// acquire takes room for n bytes. Replies that were queued do not wait with it.
func (p *peer) acquire(r *room, n int) error {
	if r.TryAcquire(r.share(n)) {
		return nil
	}
	if err := p.tc.Flush(); err != nil {
		return err
	}
	if r.wait(p.ctx, n) != nil {
		return transport.ErrClosed
	}
	return nil
}

// load is a request's body and the room that it takes.
type load struct {
	*bufpool.Buffer
	n    int
	room *room
}

func (l load) release() {
	if l.Buffer != nil {
		l.room.Release(l.room.share(l.n))
		l.Buffer.Release()
	}
}
