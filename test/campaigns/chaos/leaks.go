package chaos

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"testing"
	"time"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/test/e2e"
)

// idleLimits bounds a daemon's resource usage after a campaign of any length.
var idleLimits = map[string]int{
	"go_goroutines": 300, "process_open_fds": 200, "go_memstats_heap_inuse_bytes": 256 << 20,
}

// checkLeaks fails unless every daemon falls within idleLimits once it has closed its idle connections.
func checkLeaks(t testing.TB, c *e2e.Cluster, report *Report) {
	report.FinalUsage = map[string]int{}

	// A daemon closes a connection after one to two idle timeouts. Until then, the full pools of a leader with four
	// peers can exceed the limits by themselves.
	patience := 2*time.Duration(config.Default().Network.IdleTimeout) + timing.AttemptTimeout
	end := time.Now().Add(patience)
	for i := range c.Servers {
		for name, limit := range idleLimits {
			usage := readGauge(t, c, i, name)
			for ; usage > limit && time.Now().Before(end); usage = readGauge(t, c, i, name) {
				time.Sleep(time.Second)
			}
			report.FinalUsage[name] = max(report.FinalUsage[name], usage)
			if usage > limit {
				t.Errorf("node%d: %s is %d, %v after the campaign; want at most %d", i, name, usage, patience, limit)
				saveProfiles(t, c, i, report.Seed)
			}
		}
	}
	t.Logf("final resource usage: %v", report.FinalUsage)
}

// saveProfiles saves a daemon's heap and goroutine profiles, for 'go tool pprof'.
func saveProfiles(t testing.TB, c *e2e.Cluster, node int, seed uint64) {
	for _, kind := range []string{"heap", "goroutine"} {
		profile, _ := c.Get(node, "/debug/pprof/"+kind)
		// The test's temporary directory is removed when it ends.
		name := filepath.Join("/var/tmp", fmt.Sprintf("benchfs-chaos-%d-node%d-%s.pprof", seed, node, kind))
		if err := os.WriteFile(name, []byte(profile), 0o644); err != nil {
			t.Error(err)
		} else {
			t.Logf("saved %s", name)
		}
	}
}

func readGauge(t testing.TB, c *e2e.Cluster, node int, name string) int {
	c.Get(node, "/debug/pprof/heap?gc=1") // garbage, such as a journal read at startup, is not a leak
	text, _ := c.Get(node, "/metrics")
	m := regexp.MustCompile(`(?m)^` + name + `\S* (\S+)$`).FindStringSubmatch(text)
	if m == nil {
		t.Fatalf("node%d has no metric %s", node, name)
	}
	v, err := strconv.ParseFloat(m[1], 64)
	if err != nil {
		t.Fatal(err)
	}
	return int(v)
}
