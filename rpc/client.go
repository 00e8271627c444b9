package rpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.opentelemetry.io/otel/trace"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
)

// defaultTimeout applies to calls without a deadline. It can be generous because keepAlive detects a dead peer much
// sooner.
const defaultTimeout = timing.OperationTimeout

// ClientConfig configures a Client.
type ClientConfig struct {
	Transport  transport.Transport   // required
	Timeout    time.Duration         // for calls without a context deadline; 0 means 30 s
	Log        *zap.Logger           // nil disables logging
	Registerer prometheus.Registerer // nil disables metrics export
	Zones      *zones.Set            // per-node call statistics; nil disables them
	Tracer     trace.Tracer          // nil disables tracing
	Job        string                // named in the servers' slow request logs; may be empty
	// SlowTimeout, if it exceeds Timeout, is how long a call for data or metadata without a context deadline may wait
	// while there is progress; see docs/decisions/0053-slow-is-not-dead.md.
	SlowTimeout time.Duration
	// Members returns the addresses of the cluster's nodes. If it is set and the transport is a
	// [transport.Tunneler], a member that does not respond is reached through another one.
	Members func() []string
	OnRelay func() // if set, called whenever the client adopts a relay; it must not block
}

// Client sends RPCs to any number of nodes and is safe for concurrent use. For each node it keeps
// one connection for [Call] and, under load, several for [CallBulk]. Calls made from a handler use a separate
// set of connections for each hop.
type Client struct {
	cfg      ClientConfig
	ctx      context.Context // canceled by Close
	cancel   context.CancelFunc
	wg       sync.WaitGroup
	stats    *trafficStats
	methods  atomic.Pointer[map[uint16]*methodStats] // by ID; copy-on-write, under mu
	failures peerFailures
	redials  chan struct{} // semaphore; see dialInTurn
	routes   routeTable
	observer atomic.Pointer[func(TimedCall)] // see TimeCalls

	bulkLimit atomic.Int64 // connections per pool; updated after each dial

	mu    sync.RWMutex
	pools map[poolKey]*connPool // nil when closed
}

// NewClient returns a client that connects on demand.
func NewClient(cfg ClientConfig) *Client {
	cfg.Timeout = cmp.Or(cfg.Timeout, defaultTimeout)
	if cfg.Log == nil {
		cfg.Log = zap.NewNop()
	}
	c := &Client{cfg: cfg, pools: map[poolKey]*connPool{}, routes: routeTable{routes: map[string]*route{}}}
	c.redials = make(chan struct{}, maxRedials)
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.stats = newTrafficStats(cfg.Registerer, "benchfs_rpc_client_", "RPCs issued.",
		"RPC latency observed by the client.")
	c.bulkLimit.Store(1)
	c.methods.Store(&map[uint16]*methodStats{})
	return c
}

// Close closes all connections and fails the calls in flight.
func (c *Client) Close() error {
	c.mu.Lock()
	c.pools = nil
	c.mu.Unlock()
	c.cancel()
	c.wg.Wait()
	return nil
}

// Call invokes method m on the node at addr. The error is a *[wire.Status] returned by the node, or
// wraps [ErrUnavailable] or [ErrUnknown]. A request that has been sent is never retried.
func Call[Req, Resp any, PQ wire.Ptr[Req], PS wire.Ptr[Resp]](
	ctx context.Context, c *Client, addr string, m wire.Method[Req, Resp], req *Req,
) (*Resp, error) {
	resp := new(Resp)
	q := request{id: m.ID, name: m.Name, fields: PQ(req), reply: PS(resp)}
	if _, err := c.do(ctx, addr, &q); err != nil {
		return nil, err
	}
	return resp, nil
}

// CallBulk is [Call] for methods with a frame body. It sends out as the request body and reads the
// n bytes of the reply body directly into in. Neither buffer is retained. If ctx is canceled during
// a transfer, CallBulk may take up to one second to release them and return; see also [ErrUnneeded].
func CallBulk[Req, Resp any, PQ wire.Ptr[Req], PS wire.Ptr[Resp]](
	ctx context.Context, c *Client, addr string, m wire.Method[Req, Resp], req *Req, out [][]byte, in []byte,
) (resp *Resp, n int, err error) {
	resp = new(Resp)
	q := request{id: m.ID, name: m.Name, fields: PQ(req), reply: PS(resp), bulk: true, out: out, in: in}
	q.confidential = m.Confidential
	n, err = c.do(ctx, addr, &q)
	if err != nil {
		return nil, 0, err
	}
	return resp, n, nil
}

// request is the type-erased, client-side state of one call.
type request struct {
	id     uint16
	name   string
	fields codec.Message
	reply  codec.Message
	bulk   bool
	out    [][]byte
	in     []byte

	pool           *connPool // set by getConn
	confidential   bool
	hop            uint8
	parent         traceParent
	retries        zones.Retries
	headBytes      [2]int // request and reply sizes, excluding bodies
	start          time.Time
	sent           time.Time // when a connection was obtained; set only if zones are enabled
	deadline       time.Time
	timeout        time.Duration // of the handler, from the arrival of the request
	patient        bool          // it goes by progress; see ClientConfig.SlowTimeout
	ctxHasDeadline bool          // the caller's context enforces the deadline

	timed  bool   // see header.Timed; the other two are set only then
	remote bool   // the server is on another host
	timing Timing // from the reply
}

// outBytes returns the length of the request body.
func (q *request) outBytes() int { return transport.BodyLen(q.out) }

// isLarge reports whether the call transfers at least largeCallBytes.
func (q *request) isLarge() bool { return q.outBytes()+len(q.in) >= largeCallBytes }

// do executes q at addr and returns the number of bytes read into q.in.
func (c *Client) do(ctx context.Context, addr string, q *request) (n int, err error) {
	caller := callFromContext(ctx)
	if caller != nil {
		if caller.eager {
			// The handler runs on its connection's reader, which must not wait for another node. It is rerun on a
			// worker.
			return 0, errWouldBlock
		}

		// Free the handler's worker, or calls to one frozen node could occupy all of them. If parking is refused,
		// waiting on the worker is still free of deadlock, because the next hop has workers of its own.
		_ = caller.call.park()
		q.hop = caller.hop + 1
		q.timed = caller.timed
	} else {
		// Only a top-level call reports earlier attempts, which are the delay that its user has seen.
		q.retries, _ = ctx.Value(retriesKey{}).(zones.Retries)
		q.timed = c.observer.Load() != nil
	}

	q.start = time.Now()
	c.setLimits(ctx, q)
	var span trace.Span
	if c.cfg.Tracer != nil {
		span = c.startClientSpan(ctx, caller, addr, q)
	}

	peer := c.upstreamZone(addr, q)
	n, err = c.roundTrip(ctx, addr, q, peer != nil)
	elapsed := time.Since(q.start)
	q.recordUpstream(peer, n, elapsed, err)
	if caller != nil {
		// The slow request log of the calling handler shows this as time spent on other nodes.
		caller.spent[zones.Network].Add(int64(elapsed))
	}
	if q.timed {
		c.reportTiming(caller, TimedCall{q.id, addr, q.outBytes() + n, q.completeTiming(elapsed, err)})
	}
	result := outcomeOfError(err)
	c.recordProgress(q, result, elapsed)
	c.statsFor(q).recordCall(result, elapsed)
	if span != nil {
		endSpan(span, result)
	}
	return n, err
}

// roundTrip sends q and waits for the reply. It reconnects if a pooled connection turns out to be
// closed before anything was sent.
func (c *Client) roundTrip(ctx context.Context, addr string, q *request, timed bool) (n int, err error) {
	for {
		cc, fresh, err := c.getConn(ctx, addr, q)
		if err != nil {
			return 0, callError(ErrUnavailable, q.name, addr, err)
		}
		if timed {
			q.sent = time.Now()
		}
		n, err = cc.call(ctx, q)

		// Nothing was sent, so another attempt is safe for any method. A pooled connection may just have gone
		// stale. If a new one fails too, the server is at fault and a loop would spin, unless that one was drained
		// in an orderly way.
		if errors.Is(err, transport.ErrUnsent) && (!fresh || errors.Is(err, errDrained)) {
			continue
		}
		return n, q.classifyError(addr, err)
	}
}

// classifyError wraps a connection error in ErrUnavailable or ErrUnknown. A status is returned
// unchanged, unless it stands for a timeout.
func (q *request) classifyError(addr string, err error) error {
	st, isStatus := errors.AsType[*wire.Status](err)

	// A handler that runs out of time reports that it is busy, which would make the caller ask this node again. It
	// should look for another, as after any timeout.
	if isStatus && st.Class == wire.Transient && q.patient && time.Since(q.start) >= q.timeout {
		return callError(ErrUnknown, q.name, addr, fmt.Errorf("%w: %s", context.DeadlineExceeded, st.Text))
	}
	if isStatus || err == nil {
		return err
	}
	kind := ErrUnknown
	if errors.Is(err, errNotStarted) || errors.Is(err, transport.ErrUnsent) {
		kind = ErrUnavailable
	}
	return callError(kind, q.name, addr, err)
}

// outcomeOfError maps a call's error to the value of the "code" label.
func outcomeOfError(err error) outcome {
	switch st, isStatus := errors.AsType[*wire.Status](err); {
	case err == nil:
		return outcomeOK
	case errors.Is(err, ErrUnavailable):
		return outcomeUnavailable
	case isStatus:
		return outcomeOf(st)
	}
	return outcomeUnknown
}

// statsFor returns the counters for q's method, creating them on first use.
func (c *Client) statsFor(q *request) *methodStats {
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
