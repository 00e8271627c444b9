package volume

import (
	"context"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	hedgeShare = 20                   // one read in so many may be sent to a second copy
	leastHedge = 5 * time.Millisecond // no read is late before that
	settledIn  = 32                   // reads after which the mean says something
)

// copies knows how busy each target is with this client's reads, and how long those take.
type copies struct {
	mu            sync.Mutex
	targets       map[placement.TargetID]*load
	all           load
	reads, hedged int
}

// load is what reads of one target cost. Times are smoothed as RFC 6298 does it for round trips.
type load struct {
	busy         int // reads under way
	mean, spread time.Duration
	last         time.Time
}

func (l *load) took(d time.Duration, now time.Time) {
	if l.last.IsZero() {
		l.mean, l.spread = d, d/2
	} else {
		d = min(d, 2*l.late()) // a single outlier says little about the next read
		l.spread += ((d - l.mean).Abs() - l.spread) / 4
		l.mean += (d - l.mean) / 8
	}
	l.last = now
}

// late returns after how long a read is late.
func (l *load) late() time.Duration { return max(l.mean+4*l.spread, leastHedge) }

// cost estimates how long one more read takes. What was slow is believed a little less each second, so that it is tried again.
func (l *load) cost(now time.Time) time.Duration {
	if l == nil {
		return 0
	}
	return time.Duration(l.busy+1) * (l.mean >> min(max(now.Sub(l.last)/time.Second, 0), 62))
}

// choose returns the index of the target to read from: the first, which never has to send a reader on, unless another one costs half.
func (c *copies) choose(chain []placement.TargetID) (best int) {
	if len(chain) == 1 {
		return 0
	}
	now := time.Now()
	c.mu.Lock()
	defer c.mu.Unlock()
	least := c.targets[chain[0]].cost(now)
	for i, t := range chain[1:] {
		if cost := c.targets[t].cost(now); 2*cost <= least && least > 0 {
			best, least = i+1, cost
		}
	}
	return best
}

// begin notes a read. The caller calls the function it gets when the read is over.
func (c *copies) begin(t placement.TargetID) (end func(ok bool)) {
	start := time.Now()
	c.mu.Lock()
	defer c.mu.Unlock()
	l := c.targets[t]
	if l == nil {
		if c.targets == nil {
			c.targets = map[placement.TargetID]*load{}
		}
		l = &load{}
		c.targets[t] = l
	}
	l.busy++
	return func(ok bool) {
		now := time.Now()
		c.mu.Lock()
		defer c.mu.Unlock()
		l.busy--
		l.took(now.Sub(start), now) // one that was given up took at least as long
		if ok {
			c.reads++
			c.all.took(now.Sub(start), now)
		}
	}
}

// late returns after how long a read is late.
func (c *copies) late() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.all.late()
}

// mayHedge allows a read to be sent twice, unless too many are already: when everything is slow, more work does not help.
func (c *copies) mayHedge() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.reads < settledIn || c.hedged*hedgeShare > c.reads {
		return false
	}
	c.hedged++
	return true
}

// readCopy reads from target i of a chain. When that takes unusually long it asks the next one too, and whoever answers first counts.
func (v *Volume) readCopy(ctx context.Context, view *view, chain []placement.TargetID, i int, req wire.ReadChunkRequest, p []byte) (int, error) {
	once, cancel := attempt(ctx)
	defer cancel()
	if len(chain) == 1 {
		return v.readFrom(once, view, chain[i], req, p)
	}
	once, stop := context.WithCancel(once)
	defer stop()
	h := &hedge{done: make(chan struct{})}
	timer := time.AfterFunc(v.copies.late(), func() {
		defer close(h.done)
		if !v.copies.mayHedge() {
			return
		}
		v.metrics.hedged.Inc()
		h.buf = bufpool.Get(len(p))
		if h.n, h.err = v.readFrom(once, view, chain[(i+1)%len(chain)], req, h.buf.B); h.err == nil {
			stop() // the first one
		}
	})
	n, err := v.readFrom(once, view, chain[i], req, p)
	if timer.Stop() {
		return n, err
	}
	if err == nil {
		stop() // the second one
	}
	<-h.done
	if h.buf == nil {
		return n, err
	}
	defer h.buf.Release()
	if err != nil && h.err == nil {
		return copy(p, h.buf.B[:h.n]), nil
	}
	return n, err
}

// hedge is a read's second attempt.
type hedge struct {
	done chan struct{}
	buf  *bufpool.Buffer // nil when it was not made
	n    int
	err  error
}

func (v *Volume) readFrom(ctx context.Context, view *view, t placement.TargetID, req wire.ReadChunkRequest, p []byte) (n int, err error) {
	req.Target = t
	end := v.copies.begin(t)
	defer func() { end(err == nil) }()
	if n, ok := v.readLocal(ctx, view, t, &req, p); ok {
		return n, nil
	}
	_, n, err = rpc.CallBulk(ctx, v.rpc, view.addrs[t], wire.ReadChunk, &req, nil, p)
	return n, err
}
