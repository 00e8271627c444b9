package e2e

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/support/tier"
)

// A source tree is intact both before and after all daemons are killed and restarted. It has over a
// thousand files; in the long tier, ten times as many and over 100 MB.
func TestTreeSurvivesKillOfAll(t *testing.T) {
	t.Parallel()
	root, err := exec.Command("go", "env", "GOROOT").Output() // -trimpath leaves it out of the binary
	mustSucceed(t, err)
	src := filepath.Join(strings.TrimSpace(string(root)), "src")
	if !tier.Is(tier.Long) {
		src = filepath.Join(src, "runtime")
	}
	for _, nodes := range []int{1, 3} {
		t.Run(strconv.Itoa(nodes), func(t *testing.T) {
			t.Parallel()
			c := Up(t, nodes)
			c.Run("put", "-r", src, "/src")
			checkTree(t, c, src, "before")
			for i := range nodes {
				c.Kill(i)
			}
			c.Run("up", "--dir", c.Dir, "--nodes", strconv.Itoa(nodes))
			checkTree(t, c, src, "after")
		})
	}
}

func checkTree(t *testing.T, c *Cluster, want, when string) {
	t.Helper()
	got := filepath.Join(t.TempDir(), when)
	c.Run("get", "-r", "/src", got)

	// A toolchain that Go has downloaded has read-only directories, and so has the copy, which must be removable.
	defer sh(t, got, "chmod -R u+w .")
	if out, err := exec.Command("diff", "-r", want, got).CombinedOutput(); err != nil {
		t.Fatalf("%s the kill: %v\n%s", when, err, out[:min(len(out), 2000)])
	}
}

// If the leader is killed during a series of mkdirs, failover takes at most 5 seconds and no
// acknowledged mkdir is lost.
func TestLeaderKilledWhileWriting(t *testing.T) {
	c := Up(t, 3)
	f := c.Client()
	if err := f.Mkdir("/acked", 0o755); err != nil {
		t.Fatal(err)
	}
	const before, after = 500, 500
	var longest time.Duration
	for i := range before + after {
		if i == before {
			c.Kill(findLeader(t, c))
			longest = 0
		}
		started := time.Now()
		if err := f.Mkdir(fmt.Sprintf("/acked/%d", i), 0o755); err != nil {
			t.Fatalf("mkdir %d: %v", i, err)
		}
		longest = max(longest, time.Since(started))
	}
	t.Logf("maximum mkdir latency: %v", longest)
	if longest > 5*time.Second {
		t.Errorf("writes stalled for %v, want at most 5s", longest)
	}
	entries, err := f.ReadDir("/acked")
	if err != nil || len(entries) != before+after {
		t.Errorf("found %d of %d acknowledged directories, %v", len(entries), before+after, err)
	}
}

func findLeader(t testing.TB, c *Cluster) int {
	t.Helper()
	status := c.Status()
	for i := range c.Servers {
		if strings.Contains(status, "led by node"+strconv.Itoa(i)) {
			return i
		}
	}
	t.Fatal("no leader")
	return 0
}

// Data written before ENOSPC stays intact, and deleting files frees space without a restart.
func TestFullDisk(t *testing.T) {
	t.Parallel()
	c := Up(t, 1, "BENCHFS_STORAGE_MAX_STORAGE_GB=1")
	f := c.Client()
	block := bytes.Repeat([]byte("0123456789abcdef"), 4<<20) // 64 MiB
	var written []string
	var err error
	for i := range 32 {
		name := fmt.Sprintf("/%d", i)
		if err = f.WriteFile(name, block, 0o644); err != nil {
			break
		}
		written = append(written, name)
	}
	if !errors.Is(err, syscall.ENOSPC) || len(written) < 12 {
		t.Fatalf("%d files of 64 MiB fit into 1 GiB, then %v; want ENOSPC", len(written), err)
	}
	for _, name := range written {
		if got, err := f.ReadFile(name); err != nil || !bytes.Equal(got, block) {
			t.Fatalf("%s after ENOSPC: %d bytes, %v", name, len(got), err)
		}
	}
	for _, name := range written[:4] {
		if err := f.Remove(name); err != nil {
			t.Fatalf("remove on a full disk: %v", err)
		}
	}
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(50 * time.Millisecond) {
		err := f.WriteFile("/again", block, 0o644)
		if err == nil {
			return
		}
		if !errors.Is(err, syscall.ENOSPC) || time.Now().After(deadline) {
			t.Fatalf("write after deleting files: %v", err)
		}
	}
}

// An ephemeral cluster, which does not sync to disk, survives a daemon crash but refuses to start
// after a simulated host reboot.
func TestEphemeralCluster(t *testing.T) {
	c := Up(t, 1, "BENCHFS_CLUSTER_DURABILITY=ephemeral")
	if out := c.Status(); !strings.Contains(out, ", ephemeral, ") {
		t.Errorf("status: %s", out)
	}
	if out, _ := c.Get(0, "/metrics"); !strings.Contains(out, `benchfs_cluster_info{durability="ephemeral"} 1`) {
		t.Error("/metrics does not report the durability class")
	}
	c.Run("mkdir", "/kept")
	c.Kill(0)
	c.Run("up", "--dir", c.Dir)
	c.Run("stat", "/kept")
	c.Kill(0)
	if err := os.WriteFile(c.Dir+"/node0/metadata/volatile", []byte("different boot ID"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, errs, code := c.Try("up", "--dir", c.Dir); code != 1 || !strings.Contains(errs, "ephemeral") {
		t.Errorf("after reboot: exit %d, %s", code, errs)
	}
}
