package e2e

import (
	"fmt"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/test/support/tier"
)

// sumCounter adds up a counter over all nodes and targets.
func (c *Cluster) sumCounter(name string) (sum float64) {
	for node := range c.HTTP {
		for _, m := range c.scrapeFamilies(node)[name].GetMetric() {
			sum += m.GetCounter().GetValue()
		}
	}
	return sum
}

// A node that was away briefly is resynced at a cost that does not depend on what it stores.
func TestCatchUpIsProportional(t *testing.T) {
	tier.Require(t, tier.Long)
	t.Parallel()
	const files, missed = 2000, 5
	c := Up(t, 3, "BENCHFS_STORAGE_REPLICAS=3")
	f := c.Client()
	write := func(n int, data string) {
		for i := range n {
			if err := f.WriteFile(fmt.Sprint("/", i), []byte(data), 0o644); err != nil {
				t.Fatal(err)
			}
		}
	}
	write(files, "old")
	away := (findLeader(t, c) + 1) % 3
	c.Signal(away, syscall.SIGTERM)
	waitFor(t, "the node to stop", func() bool { return c.PID(away) == 0 && !c.isExiting(away) })
	write(missed, "missed")
	c.Run("up", "--dir", c.Dir)
	c.Run("cluster", "rebalance")
	compared, lookups := c.sumCounter("benchfs_replica_compared_entries_total"),
		c.sumCounter("benchfs_replica_file_lookups_total")
	copied := c.sumCounter("benchfs_replica_copied_bytes_total")
	t.Logf("%d of %d files missed: %.0f entries compared, %.0f lookups, %.0f bytes copied",
		missed, files, compared, lookups, copied)
	// Each of the 256 chains takes one digest. The margins allow for repeated rounds.
	if compared == 0 || compared >= files || lookups == 0 || lookups > files/10 || copied == 0 ||
		copied > 10*missed*4096 {
		t.Error("the cost is not proportional to what was missed")
	}
	if out, _, code := c.Try("fsck"); code != 0 {
		t.Errorf("fsck after the resync: exit %d, %s", code, out)
	}
}
