package e2e

import (
	"os"
	"strings"
	"testing"
	"time"
)

// A write needs more than timing.AttemptTimeout to pass down its chain, and a reader waits as long at the leader for
// the recall of that write. Neither request is repeated.
func TestSlowChainCausesNoRetries(t *testing.T) {
	NeedMount(t)
	if RunInOwnProcess(t) {
		return
	}
	c := Up(t, 3, "BENCHFS_STORAGE_REPLICAS=3",
		"BENCHFS_FAILPOINTS=chunk.data.before-write=1*off->1*sleep(12s)", "BENCHFS_STORAGE_DISK_TIMEOUT=1m")
	writer := c.Mount("-o", "hard")
	reader := c.Mount("-o", "hard")
	count := func(prefix string) (n int) {
		for node := range c.Servers {
			for _, calls := range countNodeRPCs(c, node, prefix) {
				n += calls
			}
		}
		return n
	}

	text := strings.Repeat("x", 64<<10) // large enough for the members to write at the same time
	f := openMounted(t, writer, "f", os.O_WRONLY)
	mustSucceed(t, writeText(f, text), f.Sync()) // the head learns that the others have room
	start := time.Now()
	mustSucceed(t, writeText(f, text))
	wantContents(t, reader, "f", text+text)
	if time.Since(start) < 12*time.Second {
		t.Fatal("the write was not delayed")
	}
	if writes, forwarded := count("chunk.write"), count("chunk.replicate"); writes != 2 || forwarded != 4 {
		t.Errorf("%d writes and %d forwarded ones, want 2 and 4", writes, forwarded)
	}
	for node := range c.Servers {
		metrics, _ := c.Get(node, "/metrics")
		for _, m := range requestCounter.FindAllStringSubmatch(metrics, -1) {
			if m[1] == "meta.lookup" && strings.Contains(m[0], `"transient"`) && m[2] != "0" {
				t.Errorf("a lookup was repeated: %s", m[0])
			}
		}
	}
}
