package chunkio

import (
	"context"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	readsPerHedge   = 20                   // at most one in this many reads is hedged
	minHedgeDelay   = 5 * time.Millisecond // lower bound on the hedge delay
	minHedgeSamples = 32                   // reads needed before the latency estimate is used
)

// replicaSelector tracks this client's read latency and queue depth per target, to select replicas
// and time hedged reads.
type replicaSelector struct {
	mu            sync.Mutex
	targets       map[placement.TargetID]*readStats
	all           readStats // successful reads from any target
	reads, hedged int       // successful reads and hedges so far
}

// readStats estimates read latency with the round-trip time smoothing of RFC 6298.
type readStats struct {
	inFlight        int // reads in flight
	mean, deviation time.Duration
	last            time.Time // of the latest sample
}

func (l *readStats) observeLatency(d time.Duration, now time.Time) {
	if l.last.IsZero() {
		l.mean, l.deviation = d, d/2
	} else {
		d = min(d, 2*l.hedgeDelay()) // limit the effect of a single outlier
		l.deviation += ((d - l.mean).Abs() - l.deviation) / 4
		l.mean += (d - l.mean) / 8
	}
	l.last = now
}

// hedgeDelay returns the latency above which a read is considered slow.
func (l *readStats) hedgeDelay() time.Duration { return max(l.mean+4*l.deviation, minHedgeDelay) }

// cost estimates the latency of one more read. The estimate halves for each second without a
// sample, so that a slow target is eventually tried again.
func (l *readStats) cost(now time.Time) time.Duration {
	if l == nil {
		return 0
	}
	return time.Duration(l.inFlight+1) * (l.mean >> min(max(now.Sub(l.last)/time.Second, 0), 62))
}

// pickReplica returns the chain index to read from. It prefers the head, which never redirects
// readers, unless another replica costs at most half as much.
func (c *replicaSelector) pickReplica(chain []placement.TargetID) (best int) {
	if len(chain) == 1 {
		return 0
	}
	now := time.Now()
	c.mu.Lock()
	defer c.mu.Unlock()
	minCost := c.targets[chain[0]].cost(now)
	for i, t := range chain[1:] {
		if cost := c.targets[t].cost(now); 2*cost <= minCost && minCost > 0 {
			best, minCost = i+1, cost
		}
	}
	return best
}

// beginRead records the start of a read from t. The caller must call end when it completes.
func (c *replicaSelector) beginRead(t placement.TargetID) (end func(ok bool)) {
	start := time.Now()
	c.mu.Lock()
	defer c.mu.Unlock()
	l := c.targets[t]
	if l == nil {
		l = &readStats{}
		c.targets[t] = l
	}
	l.inFlight++
	return func(ok bool) {
		now := time.Now()
		c.mu.Lock()
		defer c.mu.Unlock()
		l.inFlight--
		l.observeLatency(now.Sub(start), now) // a lower bound if the read was canceled
		if ok {
			c.reads++
			c.all.observeLatency(now.Sub(start), now)
		}
	}
}

// hedgeDelay returns how long to wait for a read before hedging it.
func (c *replicaSelector) hedgeDelay() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.all.hedgeDelay()
}

// allowHedge takes one read from the hedging budget and reports whether it succeeded. The budget
// keeps hedging from adding load when every replica is slow.
func (c *replicaSelector) allowHedge() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.reads < minHedgeSamples || c.hedged*readsPerHedge > c.reads {
		return false
	}
	c.hedged++
	return true
}

// readHedged reads from chain[i]. If that is unusually slow, it also reads from the next replica
// and returns the first successful response.
func (c *Client) readHedged(
	ctx context.Context, view *route.View, chain []placement.TargetID, i int, req wire.ReadChunkRequest, p []byte,
) (readResult, error) {
	attemptCtx, cancel := route.WithAttemptTimeout(ctx)
	defer cancel()
	if len(chain) == 1 {
		return c.readReplica(attemptCtx, view, chain[i], req, p)
	}
	attemptCtx, stop := context.WithCancel(attemptCtx)
	defer stop()
	var h struct {
		buf    *bufpool.Buffer // nil if the hedged read was not sent
		result readResult
		err    error
	}
	done := make(chan struct{})
	timer := time.AfterFunc(c.replicas.hedgeDelay(), func() {
		defer close(done)
		if !c.replicas.allowHedge() {
			return
		}
		c.hedged.Inc()
		h.buf = bufpool.Get(len(p))
		if h.result, h.err = c.readReplica(attemptCtx, view, chain[(i+1)%len(chain)], req, h.buf.B); h.err == nil {
			stop() // cancel the original read
		}
	})
	result, err := c.readReplica(attemptCtx, view, chain[i], req, p)
	if timer.Stop() {
		return result, err
	}
	if err == nil {
		stop() // cancel the hedged read
	}
	<-done
	if h.buf == nil {
		return result, err
	}
	defer h.buf.Release()
	if err != nil && h.err == nil {
		copy(p, h.buf.B[:h.result.n])
		return h.result, nil
	}
	return result, err
}

// readResult describes the data that a replica has returned.
type readResult struct {
	n          int
	generation uint64 // see [wire.ReadChunkReply]
}

func (c *Client) readReplica(
	ctx context.Context, view *route.View, t placement.TargetID, req wire.ReadChunkRequest, p []byte,
) (_ readResult, err error) {
	req.Target = t
	end := c.replicas.beginRead(t)
	defer func() { end(err == nil) }()
	if result, ok := c.readLocal(ctx, view, &req, p); ok {
		return result, nil
	}
	reply, n, err := rpc.CallBulk(ctx, c.cluster.RPC, view.Addrs[t], wire.ReadChunk, &req, nil, p)
	if err != nil {
		return readResult{}, err
	}
	return readResult{n, reply.Generation}, nil
}
