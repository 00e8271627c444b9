package bench

import (
	"cmp"
	"context"
	"strconv"
	"time"

	"github.com/benchfs/benchfs/client/admin"
)

// RPC measures the way between two nodes of a cluster, or from this process to one.
type RPC struct {
	Config
	From, To string // names of nodes; From is "" for this process, To for any node
	Count    int    // small pings; 0 means 10,000
}

// Run sends empty pings one at a time and many at a time, then large ones.
func (b RPC) Run(ctx context.Context) (*Report, error) {
	b.Count = cmp.Or(b.Count, 10_000)
	b.Depth = cmp.Or(b.Depth, smallDepth)
	b.Config = b.Config.withDefaults()
	b.Place, b.Clients = Place{Servers: b.Place.Servers}, -1 // no client processes
	r, err := b.run(ctx, "rpc", func(*watch) []string { return []string{TCP, TCP4K} }, func(s *session) error {
		if b.To == "" {
			b.To = s.watch.Nodes[0].ID
		}
		return b.once(s)
	})
	if err != nil {
		return nil, err
	}
	r.Target.Durability = "nothing is kept"
	r.Settings = []Setting{
		{"from", cmp.Or(b.From, "this process")},
		{"to", b.To},
		{"pings", strconv.Itoa(b.Count)},
		{"depth", strconv.Itoa(b.Depth)},
		{"repetitions", strconv.Itoa(b.Repeat)},
		{"warm-up", strconv.Itoa(b.Warmup)},
	}
	return r, nil
}

func (b RPC) once(s *session) error {
	for _, c := range []struct {
		name, unit, limit string
		pings             admin.PingOptions
	}{
		{"ping", Persec, "", admin.PingOptions{Count: max(b.Count/10, 1), Depth: 1}},
		{"pings", Persec, TCP4K, admin.PingOptions{Count: b.Count, Depth: b.Depth}},
		{"bandwidth", MiBps, TCP, admin.PingOptions{Count: max(b.Count/100, 1), Depth: 4, Bytes: large}},
	} {
		s.Progress(c.name, 0, 0)
		c.pings.From, c.pings.To = b.From, b.To
		took, times, err := admin.New(s.watch.cluster).Ping(s.ctx, c.pings)
		if err != nil {
			return err
		}
		s.note(c.name, c.unit, c.limit, pinged(c.pings, took, times))
	}
	return nil
}

func pinged(p admin.PingOptions, took time.Duration, times []int64) *total {
	t := &total{ops: int64(p.Count), bytes: int64(p.Count) * int64(p.Bytes), seconds: took.Seconds(), latency: newHistogram()}
	for _, ns := range times {
		_ = t.latency.RecordValue(min(ns, longest)) // it is within the range
	}
	return t
}
