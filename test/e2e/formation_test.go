package e2e

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/support/tier"
)

// The start takes all CPUs of a small machine, so this test does not run in parallel with others.
func TestManyNodesStartAtOnce(t *testing.T) {
	nodes := 24
	if tier.Is(tier.Long) {
		nodes = 64
	}
	c := Up(t, nodes, "BENCHFS_METRICS_NICE=10") // the default
	if got := len(clusterStatus(t, c.Client()).Nodes); got != nodes {
		t.Errorf("the cluster has %d nodes, want %d", got, nodes)
	}
}

// All nodes share one CPU with each other and with 8 busy loops, which leaves the leader about 5 % of it. With 16, the
// heartbeats of so many nodes use up the leader's share, and not even a running cluster keeps its leader.
func TestOverloadOnlySlowsStart(t *testing.T) {
	tier.Require(t, tier.Long)
	const nodes = 64
	cpu := strings.TrimSpace(sh(t, t.TempDir(), `awk '{ print $39 }' /proc/self/stat`))
	for range 8 {
		loop := exec.CommandContext(t.Context(), "taskset", "-c", cpu,
			"bash", "-ec", "while ((SECONDS < 500)); do :; done")

		// The kernel may divide the CPU among sessions, and each node has a session of its own.
		loop.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
		if err := loop.Start(); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = loop.Wait() }) // the end of the test has killed it
	}

	c, args := planCluster(t, Build(t), nodes, "BENCHFS_METRICS_NICE=10")
	up := c.Command(append(args, "--timeout", "8m")...)
	confined := exec.Command("taskset", append([]string{"-c", cpu}, up.Args...)...)
	confined.Env = up.Env
	if out, err := confined.CombinedOutput(); err != nil {
		t.Fatalf("the cluster did not start: %v\n%s", err, out)
	}
	c.Run("mkdir", "--timeout", "8m", "/usable") // elections remain frequent and slow
}

func TestFilesSpreadOverAddedNodes(t *testing.T) {
	t.Parallel()
	c := Up(t, 3, "BENCHFS_METRICS_STORE=false", "BENCHFS_STORAGE_CHUNK_SIZE=65536")
	const chunks = 24
	dir := t.TempDir()
	sh(t, dir, fmt.Sprintf("head -c %d /dev/urandom >file", chunks*65536))

	// The chains of a cluster that holds data are changed step by step, which has left neighbors on the same nodes.
	c.Run("put", filepath.Join(dir, "file"), "/old")
	for range 3 {
		c.AddNodes(1)
	}
	c.Run("cluster", "wait", "--nodes", "6", "--clean")
	f := c.Client()

	before := map[string]int{}
	c.Run("rm", "/old")
	waitFor(t, "the old file's chunks to be deleted", func() bool {
		for _, n := range clusterStatus(t, f).Nodes {
			if n.Chunks > 0 {
				return false
			}
		}
		return true
	})
	for file := 1; file <= 6; file++ {
		c.Run("put", filepath.Join(dir, "file"), fmt.Sprint("/", file))

		// The counts reach the leader with the nodes' heartbeats.
		after := map[string]int{}
		deadline := time.Now().Add(time.Minute)
		for total := 0; total != file*chunks; time.Sleep(50 * time.Millisecond) {
			if time.Now().After(deadline) {
				t.Fatalf("after %d files, the nodes report these chunks: %v", file, after)
			}
			total = 0
			for _, n := range clusterStatus(t, f).Nodes {
				after[n.ID] = int(n.Chunks)
				total += int(n.Chunks)
			}
		}
		for id := range after {
			if n := after[id] - before[id]; n < 2 || n > 6 {
				t.Errorf("%s got %d of the %d chunks of file %d, want 2 to 6", id, n, chunks, file)
			}
		}
		before = after
	}
}
