package bench

import (
	"cmp"
	"context"

	"github.com/benchfs/benchfs/client/admin"
)

// RPC benchmarks latency and throughput between two nodes, or between this process and a node.
type RPC struct {
	Config
	From, To string // node IDs; an empty From means this process, an empty To any node
	Count    int    // number of empty pings; 0 means 10,000
}

// Name returns the name of the report.
func (RPC) Name() string { return "rpc" }

// Run measures serial empty pings, concurrent empty pings and 4 MiB pings.
func (b RPC) Run(ctx context.Context) (*Report, error) {
	b.Count = cmp.Or(b.Count, 10_000)
	if err := b.setDepth(smallDepth, b.Count); err != nil {
		return nil, SettingError{err}
	}
	b.Config = b.Config.withDefaults()
	b.Location = Location{Servers: b.Location.Servers}
	b.Clients = -1 // no client processes
	r, err := b.run(ctx, &b)
	if err != nil {
		return nil, err
	}
	r.Target.Durability = "no data is stored"
	r.Settings = b.listSettings(setting("from", cmp.Or(b.From, "this process")), setting("to", b.To),
		setting("pings", b.Count), setting("depth", b.Depth))
	return r, nil
}

func (*RPC) listLimits(*monitor) []string { return []string{TCP, TCP4K} }

func (b *RPC) runOnce(s *runner) error {
	// The default is known only once the cluster has been contacted. It is stored in b, so that the report can name
	// it.
	b.To = cmp.Or(b.To, s.monitor.Nodes[0].ID)

	// Serial and large pings take longer each, so there are fewer of them. The serial ones measure latency, for
	// which none of the limits is a fair comparison.
	for _, c := range []struct {
		name, unit, limit string
		pings             admin.PingOptions
	}{
		{"ping", PerSec, "", admin.PingOptions{Count: max(b.Count/10, 1), Depth: 1}},
		{"pings", PerSec, TCP4K, admin.PingOptions{Count: b.Count, Depth: b.Depth}},
		{"bandwidth", MiBps, TCP, admin.PingOptions{Count: max(b.Count/100, 1), Depth: 4, Bytes: largeBlockBytes}},
	} {
		s.Progress(c.name, 0, 0)
		c.pings.From = b.From
		c.pings.To = b.To

		// The sender times the pings. If that is a node, our own round trip to it is therefore not included.
		elapsed, times, err := admin.New(s.monitor.cluster).Ping(s.ctx, c.pings)
		if err != nil {
			return err
		}
		t := &phaseStats{ops: int64(len(times)), seconds: elapsed.Seconds(), latency: newHistogram()}
		for _, ns := range times {
			t.bytes += int64(c.pings.Bytes)
			_ = t.latency.RecordValue(min(ns, maxLatency)) // clamped, so it cannot fail
		}
		s.recordResult(c.name, c.unit, c.limit, t)
	}
	return nil
}
