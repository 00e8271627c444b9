package zones

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// Part is something that a request spends time with.
type Part int

// The parts. What is left is the processor's time, or waiting for other requests.
const (
	Queue    Part = iota // for a free worker
	Disk                 // for the chunk store
	Network              // for other nodes
	Metadata             // until a change of the metadata was agreed on, durable and applied
	parted
)

// Spent adds up where the time of one request has gone.
type Spent [parted]atomic.Int64

// SpentKey is the key by which a context gives the *Spent of its request.
type SpentKey struct{}

// Spend notes that the request served with ctx, if there is one, has spent d with part.
func Spend(ctx context.Context, part Part, d time.Duration) {
	if s, ok := ctx.Value(SpentKey{}).(*Spent); ok {
		s[part].Add(int64(d))
	}
}

// slowMost is how many slow requests are remembered, and slowRate how many of one second.
const (
	slowMost = 256
	slowRate = 20
)

// Slow is a request that took long. Times are in milliseconds.
type Slow struct {
	Node     string  `json:"node"` // that has answered
	Time     string  `json:"time"` // of its end
	Method   string  `json:"method"`
	Peer     string  `json:"peer"`
	Class    string  `json:"class"`
	In       int64   `json:"in_bytes"`
	Out      int64   `json:"out_bytes"`
	Total    float64 `json:"total_ms"`
	Queue    float64 `json:"queue_ms"`
	Disk     float64 `json:"disk_ms"`
	Network  float64 `json:"network_ms"`
	Metadata float64 `json:"metadata_ms"`
	Retries  int     `json:"retries"`
	Retrying float64 `json:"retries_ms"`
}

// Retries are the attempts that a client had made before the one at hand.
type Retries struct {
	Count   int
	Elapsed time.Duration // with the pauses between them
}

// slowList has the last slow requests.
type slowList struct {
	mu     sync.Mutex
	ring   []Slow // the oldest at next
	next   int
	second int64 // in which so many were noted
	noted  int
	total  uint64
}

// NoteSlow remembers a request that took long. When there are very many, a sample is enough.
func (s *Set) NoteSlow(method, peer string, r *Request, spent *Spent, before Retries) {
	l, now := &s.slow, time.Now()
	l.mu.Lock()
	defer l.mu.Unlock()
	l.total++
	if l.second != now.Unix() {
		l.second, l.noted = now.Unix(), 0
	}
	if l.noted++; l.noted > slowRate {
		return
	}
	ms := func(p Part) float64 { return msecs(time.Duration(spent[p].Load())) }
	x := Slow{
		Time: now.UTC().Format(time.RFC3339Nano), Method: method, Peer: peer, Class: r.Class.String(), In: r.In, Out: r.Out, Total: msecs(before.Elapsed + r.Elapsed),
		Queue: ms(Queue), Disk: ms(Disk), Network: ms(Network), Metadata: ms(Metadata), Retries: before.Count, Retrying: msecs(before.Elapsed),
	}
	if len(l.ring) < slowMost {
		l.ring = append(l.ring, x)
		return
	}
	l.ring[l.next] = x
	l.next = (l.next + 1) % slowMost
}

// SlowReport is the response of /status/slow.
type SlowReport struct {
	Total    uint64 `json:"total"`    // slow requests since startup
	Requests []Slow `json:"requests"` // newest first
}

// SlowReport returns the most recent slow requests, attributed to node.
func (s *Set) SlowReport(node string) SlowReport {
	l := &s.slow
	l.mu.Lock()
	defer l.mu.Unlock()
	r := SlowReport{l.total, make([]Slow, 0, len(l.ring))}
	for i := range l.ring {
		r.Requests = append(r.Requests, l.ring[(l.next+len(l.ring)-1-i)%len(l.ring)])
		r.Requests[i].Node = node
	}
	return r
}
