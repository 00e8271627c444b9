package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"
)

// A node follows a CPU limit that is lowered while it runs, and both it and a mount work with one P. The test lowers
// the affinity, which needs no privilege; the runtime follows that and the cgroup's quota by the same mechanism.
func TestFollowsCPULimit(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1, "GOMAXPROCS=", "GODEBUG=")

	var allowed, one unix.CPUSet
	if err := unix.SchedGetaffinity(0, &allowed); err != nil {
		t.Fatal(err)
	}
	for cpu := 0; one.Count() == 0; cpu++ {
		if allowed.IsSet(cpu) {
			one.Set(cpu)
		}
	}
	waitFor(t, "the node to use one P", func() bool {
		threads, _ := os.ReadDir(fmt.Sprintf("/proc/%d/task", c.PID(0)))
		for _, thread := range threads {
			tid, _ := strconv.Atoi(thread.Name())
			_ = unix.SchedSetaffinity(tid, &one) // fails if the thread has exited
		}
		body, _ := c.Get(0, "/metrics")
		return strings.Contains(body, "\ngo_sched_gomaxprocs_threads 1\n")
	})

	c.Setenv("GOMAXPROCS=1")
	dir := c.Mount()
	const ranks, files = 8, 10
	var writers errgroup.Group
	for rank := range ranks {
		writers.Go(func() error {
			for i := range files {
				name := fmt.Sprint(rank, "-", i)
				if err := os.WriteFile(filepath.Join(dir, name), []byte(name), 0o644); err != nil {
					return err
				}
			}
			return nil
		})
	}
	if err := writers.Wait(); err != nil {
		t.Fatal(err)
	}
	for rank := range ranks {
		name := fmt.Sprint(rank, "-", files-1)
		if got := c.Run("cat", "/"+name); got != name {
			t.Errorf("%s contains %q", name, got)
		}
	}
}
