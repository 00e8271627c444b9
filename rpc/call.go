package rpc

import (
	"bytes"
	"errors"
	"fmt"
	"runtime/debug"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
)

// maxWait bounds the time that a caller may ask for.
const maxWait = 10 * time.Minute

// call is a request on its way through the server.
type call struct {
	callContext
	p      *peer
	m      *method
	number uint16
	start  time.Time
	before zones.Retries
	fields []byte
	body   load
	next   *call // in the hop's queue
	queued bool  // it had to wait there
}

// begin starts the call that a frame asks for.
func (p *peer) begin(h header, fields []byte, body load) error {
	if p.draining.Load() {
		body.release()
		return p.refuse(h.Call)
	}
	c := p.newCall(h, bytes.Clone(fields), body)
	if c.m.inline || c.m.eager {
		c.eager = !c.m.inline
		if c.runHere() {
			return nil
		}
		c = p.newCall(h, c.fields, body)
	}
	if err := p.acquire(&p.s.hops[h.Hop].heads, len(c.fields)); err != nil {
		body.release()
		return err
	}
	switch free, begun := p.remember(c); {
	case !free:
		c.release()
		return fmt.Errorf("%w: call number %d is in use", transport.ErrGarbage, h.Call)
	case !begun:
		c.release()
		return p.refuse(h.Call)
	}
	if c.m.waits {
		go c.run(func() {})
		return nil
	}
	p.s.hops[h.Hop].run(c)
	return nil
}

func (p *peer) newCall(h header, fields []byte, body load) *call {
	c := &call{p: p, m: p.s.methods[h.Method], number: h.Call, start: time.Now(), before: h.Before, fields: fields, body: body}
	if c.m == nil {
		c.m = p.s.unknown
	}
	if h.Hop >= maxHops {
		c.m = p.s.nested
	}
	wait := time.Duration(min(h.Left, uint64(maxWait.Microseconds()))) * time.Microsecond
	if h.Left == 0 {
		wait = p.s.cfg.Timeout()
	}
	c.callContext = callContext{parent: p.ctx, deadline: c.start.Add(wait), hop: h.Hop, conn: p.conn, answers: &p.s.answers}
	if c.m.waits {
		c.parent = p.soft
	}
	if p.s.cfg.Tracer != nil && !c.m.waits && (h.Hop == 0 || h.Origin != (origin{})) {
		c.traceIn(&h.Origin)
	}
	return c
}

// runHere executes and answers the call on the connection's reader. It is false when the handler has to wait.
func (c *call) runHere() bool {
	s := scratches.Get().(*scratch)
	a := c.execute(s)
	c.end()
	if a.later {
		c.left()
		s.release()
		return false
	}
	c.body.release()
	c.answer(s, a, 0)
	return true
}

// refuse tells the client that a call came too late.
func (p *peer) refuse(number uint16) error {
	s := scratches.Get().(*scratch)
	defer s.release()
	return p.tc.Queue(s.encode(header{Kind: kindRefuse, Call: number}))
}

// run executes the call and answers it. done is called in between.
func (c *call) run(done func()) {
	if c.queued {
		c.spent[zones.Queue].Store(int64(time.Since(c.start)))
	}
	s := scratches.Get().(*scratch)
	a := c.execute(s)
	c.end()
	c.release()
	done()
	calls := c.p.forget(c.number) // before the client knows that the number is free
	c.answer(s, a, calls)
	c.p.done()
}

// release gives back what the request holds.
func (c *call) release() {
	c.body.release()
	heads := &c.p.s.hops[c.hop].heads
	heads.Release(heads.share(len(c.fields)))
}

// remember notes a call in progress, if its number is free and the server has not begun to stop since the call came: whoever
// waits for the last answer may have gone on.
func (p *peer) remember(c *call) (free, begun bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	free = p.calls[c.number] == nil
	begun = free && !p.draining.Load()
	if begun {
		p.calls[c.number] = c
		p.active++
	}
	return free, begun
}

// forget makes a call's number free. It returns how many calls are in progress.
func (p *peer) forget(number uint16) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.calls[number] = nil
	return p.active
}

// cancel ends the context of a call, if it is still in progress.
func (p *peer) cancel(number uint16) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if c := p.calls[number]; c != nil {
		c.end()
	}
}

// done notes that a call is answered.
func (p *peer) done() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.active--; p.active == 0 && p.quiet != nil {
		close(p.quiet)
	}
}

// answer is what a call came to.
type answer struct {
	head    []byte
	body    *bufpool.Buffer
	outcome outcome
	later   bool // none: the handler has to wait
}

// execute calls the handler and encodes the answer with s. A handler's panic is its error.
func (c *call) execute(s *scratch) (a answer) {
	defer func() {
		if p := recover(); p != nil {
			c.p.s.cfg.Log.Error("handler panicked", zap.String("method", c.m.name), zap.Any("error", p), zap.ByteString("stack", debug.Stack()))
			a = c.failure(s, wire.Damaged("%s: internal error", c.m.name))
		}
	}()
	if c.queued && c.Err() != nil {
		return c.failure(s, c.Err())
	}
	resp, body, err := c.m.handle(c, c.fields, c.body.Buffer)
	if err != nil {
		body.Release()
		if c.eager && errors.Is(err, errLater) {
			return answer{later: true}
		}
		return c.failure(s, err)
	}
	head := s.encode(header{Kind: kindReply, Call: c.number}, &s.st, resp)
	if body != nil && len(body.B) > transport.MaxBody || len(head) > transport.MaxHead {
		body.Release()
		return c.failure(s, fmt.Errorf("%w: reply of %s", transport.ErrTooLong, c.m.name))
	}
	return answer{head: head, body: body}
}

// failure returns the answer for a handler's error.
func (c *call) failure(s *scratch, err error) answer {
	st, known := statusOf(err)
	if !known {
		c.p.s.cfg.Log.Error("call failed", zap.String("method", c.m.name), zap.String("peer", c.p.tc.RemoteAddr()), zap.Error(err))
	}
	return answer{head: s.encode(header{Kind: kindReply, Call: c.number}, st), outcome: outcomeOf(st)}
}

// traceLevel is the log level at which every call has its line.
const traceLevel = zap.DebugLevel - 1

// answer counts the call and transmits a, as one of so many calls in progress. It gives back s and the body.
func (c *call) answer(s *scratch, a answer, calls int) {
	defer s.release()
	defer c.left()
	elapsed := time.Since(c.start)
	if c.m.waits {
		elapsed = 0 // nobody worked
	}
	c.m.stats.done(a.outcome, elapsed)
	if c.span != nil {
		c.endTrace(a.outcome)
	}
	if l := c.p.s.cfg.Log; l.Core().Enabled(traceLevel) {
		l.Log(traceLevel, "call answered", zap.String("method", c.m.name), zap.String("peer", c.p.tc.RemoteAddr()),
			zap.Stringer("code", a.outcome), zap.Duration("elapsed", elapsed))
	}
	r := zones.Request{In: int64(len(c.fields) + c.body.n), Out: int64(len(a.head)), Class: classOf(a.outcome), Elapsed: elapsed}
	var body [][]byte
	if a.body != nil {
		r.Out += int64(len(a.body.B))
		defer a.body.Release()
		c.p.giving.begin(len(a.body.B))
		defer c.p.giving.end()
		s.parts[0] = a.body.B
		body = s.parts[:]
		c.p.s.stats.sent.Add(uint64(len(a.body.B)))
	}
	c.p.s.stats.sent.Add(uint64(len(a.head)))
	route := c.p.s.routes[0]
	if c.m.bulk {
		route = c.p.s.routes[1]
		c.p.conn.CarryBulk()
	}
	c.p.conn.Done(route, r)
	if r.Class != zones.Retry && !c.m.waits { // it is the last attempt
		elapsed += c.before.Elapsed
	}
	if slow := c.p.s.cfg.Slow(); slow > 0 && elapsed >= slow {
		c.p.s.cfg.Zones.NoteSlow(c.m.name, c.p.tc.RemoteAddr(), &r, &c.spent, c.before)
	}
	// A lost connection shows in its reader, which also flushes what it queues.
	if c.m.inline || c.eager {
		_ = c.p.tc.Queue(a.head, body...)
	} else {
		_ = transmit(c.p.tc, calls, a.head, body...)
	}
}
