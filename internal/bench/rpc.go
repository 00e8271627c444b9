package bench

import (
	"cmp"
	"context"
	"strconv"
	"time"

	"github.com/benchfs/benchfs/client/admin"
)

// RPC benchmarks latency and throughput between two nodes, or between this process and a node.
type RPC struct {
	Config
	From, To string // node IDs; an empty From means this process, an empty To any node
	Count    int    // number of empty pings; 0 means 10,000
}

// Run measures serial empty pings, concurrent empty pings and 4 MiB pings.
func (b RPC) Run(ctx context.Context) (*Report, error) {
	b.Count = cmp.Or(b.Count, 10_000)
	b.Depth = cmp.Or(b.Depth, smallDepth)
	b.Config = b.Config.withDefaults()
	b.Location, b.Clients = Location{Servers: b.Location.Servers}, -1 // no client processes
	r, err := b.run(ctx, "rpc", func(*monitor) []string { return []string{TCP, TCP4K} }, func(s *runner) error {
		if b.To == "" {
			b.To = s.monitor.Nodes[0].ID
		}
		return b.runOnce(s)
	})
	if err != nil {
		return nil, err
	}
	r.Target.Durability = "no data is stored"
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

func (b RPC) runOnce(s *runner) error {
	for _, c := range []struct {
		name, unit, limit string
		pings             admin.PingOptions
	}{
		{"ping", PerSec, "", admin.PingOptions{Count: max(b.Count/10, 1), Depth: 1}},
		{"pings", PerSec, TCP4K, admin.PingOptions{Count: b.Count, Depth: b.Depth}},
		{"bandwidth", MiBps, TCP, admin.PingOptions{Count: max(b.Count/100, 1), Depth: 4, Bytes: largeBlockBytes}},
	} {
		s.Progress(c.name, 0, 0)
		c.pings.From, c.pings.To = b.From, b.To
		elapsed, times, err := admin.New(s.monitor.cluster).Ping(s.ctx, c.pings)
		if err != nil {
			return err
		}
		s.recordResult(c.name, c.unit, c.limit, pingStats(c.pings, elapsed, times))
	}
	return nil
}

func pingStats(p admin.PingOptions, elapsed time.Duration, times []int64) *phaseStats {
	t := &phaseStats{ops: int64(p.Count), bytes: int64(p.Count) * int64(p.Bytes), seconds: elapsed.Seconds(), latency: newHistogram()}
	for _, ns := range times {
		_ = t.latency.RecordValue(min(ns, maxLatency)) // clamped, so it cannot fail
	}
	return t
}
