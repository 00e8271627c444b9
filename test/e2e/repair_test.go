package e2e

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"
)

// reloadConfig replaces old with next in every node's configuration and reloads the running nodes.
func (c *Cluster) reloadConfig(old, next string) {
	c.t.Helper()
	for i := range c.Servers {
		name := filepath.Join(c.Dir, fmt.Sprintf("node%d.toml", i))
		text, err := os.ReadFile(name)
		if err != nil || !strings.Contains(string(text), old) {
			c.t.Fatalf("%s has no %q: %v", name, old, err)
		}
		if err := os.WriteFile(name, []byte(strings.Replace(string(text), old, next, 1)), 0o644); err != nil {
			c.t.Fatal(err)
		}
		reloads := func() int { return strings.Count(c.Log(i), "configuration reloaded") }
		before := reloads()
		if c.Signal(i, syscall.SIGHUP) {
			waitFor(c.t, "the configuration reload", func() bool { return reloads() > before })
		}
	}
}

// A dead node is marked out after the reloaded out_after and its data is re-replicated: first
// throttled, with an estimate of the remaining time, then at full speed.
func TestRepairThrottle(t *testing.T) {
	t.Parallel()
	c := Up(t, 3, "BENCHFS_STORAGE_REPLICAS=2")
	c.reloadConfig(`out_after = "10m"`, `out_after = "1s"`)
	c.reloadConfig("repair_mb_per_sec = 0", "repair_mb_per_sec = 2")
	f := c.Client()
	data := make([]byte, 60<<20)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	if err := f.WriteFile("/f", data, 0o644); err != nil {
		t.Fatal(err)
	}
	c.Kill((findLeader(t, c) + 1) % 3)
	var s struct {
		Resync struct {
			Done  int64 `json:"done_bytes"`
			Total int64 `json:"total_bytes"`
			Left  int64 `json:"remaining_secs"`
		}
	}
	for deadline := time.Now().Add(time.Minute); s.Resync.Left == 0; time.Sleep(50 * time.Millisecond) {
		if err := json.Unmarshal([]byte(c.Status("--json")), &s); err != nil {
			t.Fatal(err)
		}
		if time.Now().After(deadline) {
			t.Fatalf("no repair time estimate one minute after the failure: %+v", s)
		}
	}
	if s.Resync.Done <= 0 || s.Resync.Done >= s.Resync.Total {
		t.Errorf("implausible repair progress: %+v", s.Resync)
	}
	c.reloadConfig("repair_mb_per_sec = 2", "repair_mb_per_sec = 0")
	c.Run("cluster", "rebalance")
	if out, code := c.Get(findLeader(t, c), "/metrics"); code != 200 ||
		!strings.Contains(out, "benchfs_replica_copied_bytes_total") {
		t.Errorf("replication metrics missing: status %d, %d bytes", code, len(out))
	}
	if out := c.Status(); strings.Contains(out, " degraded,") {
		t.Errorf("still degraded after the repair:\n%s", out)
	}
}
