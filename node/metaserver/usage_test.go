package metaserver

import (
	"testing"

	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/rpc/wire"
)

func TestRetriedReportCountsOnce(t *testing.T) {
	c := newCrowd(t, 1)
	var one zones.Counters
	one.Record(zones.Request{Class: zones.OK})
	usage := []wire.Usage{{Filter: "job", Name: "job", Counters: one.Snapshot()}}

	for i, tt := range []struct{ client, seq, want uint64 }{
		{1000, 1, 1}, {1000, 1, 1}, {1000, 2, 2}, {1000, 1, 2}, {1001, 1, 3},
	} {
		report := wire.UsageReport{Client: tt.client, Seq: tt.seq, Usage: usage}
		r, err := c.keepAlive(c.ctx, &wire.KeepAliveRequest{Session: c.ids[0], Report: report})
		if err != nil {
			t.Fatal(err)
		}
		got := c.cfg.Zones.Zone(zones.Filters+"@job", "job").Requests()
		if got != tt.want || len(r.Limits) != 1 {
			t.Errorf("report %d: %d requests and limits %+v, want %d and one limit", i, got, r.Limits, tt.want)
		}
	}
}
