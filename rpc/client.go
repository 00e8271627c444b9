package rpc

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.opentelemetry.io/otel/trace"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
)

// ClientConfig configures a Client.
type ClientConfig struct {
	Transport  transport.Transport   // required
	Timeout    time.Duration         // of a call whose context has no deadline; 0 means 30 s
	Log        *zap.Logger           // nil means none
	Registerer prometheus.Registerer // nil means that nothing is exported
	Zones      *zones.Set            // counts calls by node; nil means that nobody wants to know
	Tracer     trace.Tracer          // nil means that calls are not traced
}

// Client calls methods at any number of nodes. It keeps connections: for each node one for [Call] and two for [CallBulk],
// and further ones for calls made within a handler.
type Client struct {
	cfg     ClientConfig
	ctx     context.Context // ends with the client
	cancel  context.CancelFunc
	ended   sync.WaitGroup
	stats   *traffic
	methods atomic.Pointer[map[uint16]*methodStats]

	mu     sync.RWMutex
	routes map[routeKey]*route // nil when closed
}

// NewClient returns a client without connections.
func NewClient(cfg ClientConfig) *Client {
	cfg.Timeout = cmp.Or(cfg.Timeout, 30*time.Second)
	if cfg.Log == nil {
		cfg.Log = zap.NewNop()
	}
	c := &Client{cfg: cfg, routes: map[routeKey]*route{}}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.stats = newTraffic(cfg.Registerer, "benchfs_rpc_client_", "Calls made.", "Time from a call to its answer.")
	c.methods.Store(&map[uint16]*methodStats{})
	return c
}

// Close ends all connections. Calls in progress fail.
func (c *Client) Close() error {
	c.mu.Lock()
	c.routes = nil
	c.mu.Unlock()
	c.cancel()
	c.ended.Wait()
	return nil
}

// Call executes method m at the node that listens on addr. It ends with the reply, with the *[wire.Status] that the node
// answered, with [ErrUnavailable] or with [ErrUnknown]. It does not repeat what was sent.
func Call[Req, Resp any, PQ wire.Ptr[Req], PS wire.Ptr[Resp]](ctx context.Context, c *Client, addr string, m wire.Method[Req, Resp], req *Req) (*Resp, error) {
	resp := new(Resp)
	q := request{id: m.ID, name: m.Name, fields: PQ(req), reply: PS(resp)}
	if _, err := c.do(ctx, addr, &q); err != nil {
		return nil, err
	}
	return resp, nil
}

// CallBulk is [Call] for methods whose frames carry data: out is sent behind the request, and the n bytes that the reply
// carries are put into in. Both belong to the caller again as soon as CallBulk returns; when ctx ends while data is moving,
// that may take a second more.
func CallBulk[Req, Resp any, PQ wire.Ptr[Req], PS wire.Ptr[Resp]](ctx context.Context, c *Client, addr string, m wire.Method[Req, Resp], req *Req,
	out [][]byte, in []byte,
) (resp *Resp, n int, err error) {
	resp = new(Resp)
	q := request{id: m.ID, name: m.Name, fields: PQ(req), reply: PS(resp), bulk: true, out: out, in: in}
	if n, err = c.do(ctx, addr, &q); err != nil {
		return nil, 0, err
	}
	return resp, n, nil
}

// request is what a call wants, with its types erased.
type request struct {
	id     uint16
	name   string
	fields codec.Message
	reply  codec.Message
	bulk   bool
	out    [][]byte
	in     []byte

	hop      uint8
	origin   origin
	before   zones.Retries
	heads    [2]int // bytes of the request and the answer besides their data
	start    time.Time
	sent     time.Time // when a connection had been found, if that is counted
	deadline time.Time
	timed    bool // the context ends at the deadline by itself
}

// outBytes returns the length of the request's data.
func (q *request) outBytes() (n int) {
	for _, p := range q.out {
		n += len(p)
	}
	return n
}

// heavy reports whether much data moves.
func (q *request) heavy() bool { return q.outBytes()+len(q.in) >= heavyBytes }

// do executes q at addr. It returns the bytes put into q.in.
func (c *Client) do(ctx context.Context, addr string, q *request) (n int, err error) {
	caller := serving(ctx)
	if caller != nil {
		if caller.eager {
			return 0, errLater
		}
		q.hop = caller.hop + 1
	} else {
		q.before, _ = ctx.Value(againKey{}).(zones.Retries)
	}
	q.start = time.Now()
	if q.deadline, q.timed = ctx.Deadline(); !q.timed {
		q.deadline = q.start.Add(c.cfg.Timeout)
	}
	var span trace.Span
	if c.cfg.Tracer != nil {
		span = c.traceOut(ctx, caller, addr, q)
	}
	peer := c.upstream(addr, q)
	n, err = c.try(ctx, addr, q, peer != nil)
	elapsed := time.Since(q.start)
	q.count(peer, n, elapsed, err)
	if caller != nil {
		caller.spent[zones.Network].Add(int64(elapsed))
	}
	c.method(q).done(outcomeOfError(err), elapsed)
	if span != nil {
		endSpan(span, outcomeOfError(err))
	}
	return n, err
}

// try calls, and once more when the connection at hand proves to be closed before the call was sent.
func (c *Client) try(ctx context.Context, addr string, q *request, timed bool) (n int, err error) {
	for {
		l, fresh, err := c.line(ctx, addr, q)
		if err != nil {
			return 0, &callError{kind: ErrUnavailable, method: q.name, addr: addr, cause: err}
		}
		if timed {
			q.sent = time.Now()
		}
		n, err = l.call(ctx, q)
		if errors.Is(err, transport.ErrUnsent) && !fresh {
			continue
		}
		return n, q.explain(addr, err)
	}
}

// explain turns what a connection says of a failed call into what callers of the package are told.
func (q *request) explain(addr string, err error) error {
	if err == nil {
		return nil
	}
	if st := (*wire.Status)(nil); errors.As(err, &st) {
		return err
	}
	kind := ErrUnknown
	if errors.Is(err, errNotBegun) || errors.Is(err, transport.ErrUnsent) {
		kind = ErrUnavailable
	}
	return &callError{kind: kind, method: q.name, addr: addr, cause: err}
}

// outcomeOfError is what the label code says of a finished call.
func outcomeOfError(err error) outcome {
	if err == nil {
		return outcomeOK
	}
	var st *wire.Status
	switch {
	case errors.Is(err, ErrUnavailable):
		return outcomeUnavailable
	case errors.As(err, &st):
		return outcomeOf(st)
	}
	return outcomeUnknown
}

// method returns the counters of q's method.
func (c *Client) method(q *request) *methodStats {
	if s := (*c.methods.Load())[q.id]; s != nil {
		return s
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	all := maps.Clone(*c.methods.Load())
	if all[q.id] == nil {
		all[q.id] = c.stats.method(q.name)
		c.methods.Store(&all)
	}
	return all[q.id]
}
