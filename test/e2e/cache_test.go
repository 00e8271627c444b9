package e2e

import (
	"context"
	"testing"

	"github.com/benchfs/benchfs/client"
)

// A follower serves lookups from its metadata cache to clients that accept cached results, and
// counts the hits and misses.
func TestMetadataCache(t *testing.T) {
	c := Up(t, 3, "BENCHFS_METRICS_PUSH_INTERVAL=500ms", "BENCHFS_CACHE_CACHE_TTL_SECS=3600")
	node := (findLeader(t, c) + 1) % 3
	f, err := client.Dial(context.Background(), client.Config{Servers: c.Servers[node : node+1], Cached: true})
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if err := f.WriteFile("/f", []byte("1"), 0o600); err != nil {
		t.Fatal(err)
	}
	for range 10 {
		if i, err := f.Stat("/f"); err != nil || i.Name() != "f" {
			t.Fatal(i, err)
		}
	}
	for status, want := range map[string]float64{"miss": 1, "hit": 9} {
		awaitValue(t, c, node, `sum(benchfs_cache_hits_total{zone="metadata", status="`+status+`"})`, want)
	}
}
