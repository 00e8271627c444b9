package main

import (
	"testing"

	"github.com/benchfs/benchfs/internal/telemetry/zones"
)

func TestNodesCountRequestsOnce(t *testing.T) {
	set := zones.New(10)
	for _, name := range []string{"rpc", zones.Bulk, zones.Fuse} {
		set.Zone(zones.Servers, name).Done(zones.Request{})
	}
	got := uint64(0)
	views[0].of(&reading{Status: set.Status("node0", "", nil)}, func(_ string, c tally) { got += c.requests })
	if got != 2 {
		t.Errorf("%d requests, want those of rpc and bulk", got)
	}
}
