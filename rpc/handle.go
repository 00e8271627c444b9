package rpc

import (
	"context"
	"fmt"

	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/rpc/wire"
)

// method is a handler with its types erased.
type method struct {
	id            uint16
	name          string
	bulk          bool
	inline, waits bool
	eager         bool
	stats         *methodStats
	// handle decodes the request's fields, calls the handler and returns the reply. It keeps fields.
	handle func(ctx context.Context, fields []byte, body *bufpool.Buffer) (codec.Message, *bufpool.Buffer, error)
}

// Option changes how a method is served.
type Option func(*method)

// Inline serves the method on the goroutine that reads the connection, which is fastest. The handler must never wait: not
// for a disk, a peer or a lock that is held for long. Its context does not end early.
func Inline(m *method) { m.inline = true }

// Eager serves the method like Inline as long as the handler need not wait, and on a worker when it must. The handler asks
// [MayWait], and has changed nothing when the answer is no.
func Eager(m *method) { m.eager = true }

// Waits is for a handler that mostly waits for something to happen. It takes no worker from others, and its context ends
// as soon as the server is asked to stop.
func Waits(m *method) { m.waits = true }

// Handle makes s answer calls of m with h. The request is h's to keep, and a nil reply is an empty one. An error of h reaches the caller as follows:
// a *[wire.Status] as it is, an errno as class Errno, the end of a context as class Transient, and anything else as class
// Broken, with a line in the log. Handle panics when m's ID is taken, and must not be called once s serves.
func Handle[Req, Resp any, PQ wire.Ptr[Req], PS wire.Ptr[Resp]](s *Server, m wire.Method[Req, Resp],
	h func(ctx context.Context, req *Req) (*Resp, error), opts ...Option,
) {
	s.add(&method{id: m.ID, name: m.Name, handle: func(ctx context.Context, fields []byte, _ *bufpool.Buffer) (codec.Message, *bufpool.Buffer, error) {
		req := new(Req)
		if err := decode(fields, PQ(req)); err != nil {
			return nil, nil, malformed(m.Name, err)
		}
		resp, err := h(ctx, req)
		if resp == nil && err == nil {
			resp = new(Resp)
		}
		return PS(resp), nil, err
	}}, opts)
}

// HandleBulk is Handle for methods whose frames carry data. body is nil without any, and borrowed until h returns; Retain it
// to keep it longer. The buffer that h returns belongs to the server, which releases it when it is sent.
func HandleBulk[Req, Resp any, PQ wire.Ptr[Req], PS wire.Ptr[Resp]](s *Server, m wire.Method[Req, Resp],
	h func(ctx context.Context, req *Req, body *bufpool.Buffer) (*Resp, *bufpool.Buffer, error), opts ...Option,
) {
	s.add(&method{id: m.ID, name: m.Name, bulk: true, handle: func(ctx context.Context, fields []byte, body *bufpool.Buffer) (codec.Message, *bufpool.Buffer, error) {
		req := new(Req)
		if err := decode(fields, PQ(req)); err != nil {
			return nil, nil, malformed(m.Name, err)
		}
		resp, out, err := h(ctx, req, body)
		if resp == nil && err == nil {
			resp = new(Resp)
		}
		return PS(resp), out, err
	}}, opts)
}

func (s *Server) add(m *method, opts []Option) {
	if old := s.methods[m.id]; old != nil {
		panic(fmt.Sprintf("rpc: %s and %s share the method id %#x", old.name, m.name, m.id))
	}
	for _, o := range opts {
		o(m)
	}
	m.stats = s.stats.method(m.name)
	s.methods[m.id] = m
}

// malformed is the answer to a request that cannot be read.
func malformed(method string, err error) error {
	return wire.Damaged("%s: request: %v", method, err)
}
