package rpc

import (
	"context"
	"fmt"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/rpc/wire"
)

// method is a handler with its types erased.
type method struct {
	name             string
	bulk             bool
	inline, longPoll bool
	eager            bool
	rule             Rule
	stats            *methodStats
	subject          func(fields []byte) wire.Subject // may be nil
	// handle decodes the request, calls the handler and returns the reply. It may retain fields,
	// but must not modify them.
	handle func(ctx context.Context, fields []byte, body *bufpool.Buffer) (codec.Message, *bufpool.Buffer, error)
}

// Option changes how a method is served.
type Option func(*method)

// Inline runs the handler on the connection's reader goroutine, for the lowest latency. The handler
// must never block on disk, network or a long-held lock. The client cannot cancel it.
func Inline(m *method) { m.inline = true }

// Eager runs the handler like [Inline], and reruns it on a worker if it would block. The handler
// must call [MayWait] before blocking, and must have had no side effects if that fails.
func Eager(m *method) { m.eager = true }

// LongPoll marks a handler that mostly waits for an event. It starts out parked (see [Park]), and
// its context is canceled as soon as shutdown begins.
func LongPoll(m *method) { m.longPoll = true }

// Handle registers h as the handler for m. h may retain the request. A nil reply is sent as an
// empty message.
//
// A *[wire.Status] error reaches the caller unchanged. An errno becomes class Errno, and a context
// error class Transient. Any other error is logged and becomes class Broken.
//
// Handle panics if m's ID is already registered. It must be called before [Server.Serve].
func Handle[Req, Resp any, PQ wire.Ptr[Req], PS wire.Ptr[Resp]](s *Server, m wire.Method[Req, Resp],
	h func(ctx context.Context, req *Req) (*Resp, error), opts ...Option,
) {
	withoutBody := func(ctx context.Context, req *Req, _ *bufpool.Buffer) (*Resp, *bufpool.Buffer, error) {
		resp, err := h(ctx, req)
		return resp, nil, err
	}
	HandleBulk[Req, Resp, PQ, PS](s, m, withoutBody, opts...)
	s.methods[m.ID].bulk = false
}

// HandleBulk is [Handle] for methods with a frame body. body is nil if the request has none, and is
// valid until h returns unless h calls Retain. The server takes ownership of the buffer that h
// returns and releases it after sending.
func HandleBulk[Req, Resp any, PQ wire.Ptr[Req], PS wire.Ptr[Resp]](s *Server, m wire.Method[Req, Resp],
	h func(ctx context.Context, req *Req, body *bufpool.Buffer) (*Resp, *bufpool.Buffer, error), opts ...Option,
) {
	if old := s.methods[m.ID]; old != nil {
		panic(fmt.Sprintf("rpc: %s and %s share the method id %#x", old.name, m.Name, m.ID))
	}

	// Look up the rule and the counters once, rather than for each call. The closure hides the message types, so
	// that one table can hold all methods.
	rule := s.cfg.Rules(m.Name)

	// Handle registers its methods through here too, and clears bulk afterwards.
	e := &method{name: m.Name, rule: rule, bulk: true, stats: s.stats.method(m.Name), subject: decodeSubject[Req, PQ]}
	e.handle = func(ctx context.Context, fields []byte, body *bufpool.Buffer) (codec.Message, *bufpool.Buffer, error) {
		req := new(Req)
		if err := decode(fields, PQ(req)); err != nil {
			return nil, nil, wire.IOError("%s: decode request: %v", m.Name, err)
		}

		// The audit must see the request before the handler, which may modify it.
		endAudit := rule.beginAudit(ctx, req)
		resp, out, err := h(ctx, req, body)
		endAudit(err)
		if resp == nil && err == nil {
			resp = new(Resp)
		}
		return PS(resp), out, err
	}
	for _, o := range opts {
		o(e)
	}
	s.methods[m.ID] = e
}
