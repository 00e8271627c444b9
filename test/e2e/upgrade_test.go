package e2e

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/support/tier"
)

// verifyingLoad is a run of fio that reads back and verifies what it writes.
type verifyingLoad struct {
	t         *testing.T
	dir, stop string
	out       bytes.Buffer
	ended     chan struct{}
	err       error
}

var verifyingJobs = map[string][]string{
	"buffered": {"--ioengine=psync", "--fsync=16"},
	"direct":   {"--ioengine=libaio", "--direct=1", "--iodepth=4"},
	"mapped":   {"--ioengine=mmap", "--fsync=16"},
}

func startVerifyingLoad(t *testing.T, dir string) *verifyingLoad {
	l := &verifyingLoad{t: t, dir: dir, stop: filepath.Join(t.TempDir(), "stop"), ended: make(chan struct{})}
	// With --time_based, fio would not notice a stale block.
	args := []string{
		"--directory=" + dir, "--filename_format=$jobname", "--trigger-file=" + l.stop, "--output-format=json",
		"--rw=randwrite", "--bs=8k",
		"--size=2m", "--loops=100000", "--thinktime=20ms", "--thinktime_blocks=4", "--verify=crc32c",
		"--verify_backlog=16", "--verify_fatal=1",
	}
	for name, options := range verifyingJobs {
		args = append(append(args, "--name="+name), options...)
	}
	cmd := exec.Command("fio", args...)
	cmd.Dir, cmd.Stdout, cmd.Stderr = filepath.Dir(l.stop), &l.out, &l.out
	mustSucceed(t, cmd.Start())
	go func() {
		l.err = cmd.Wait()
		close(l.ended)
	}()
	t.Cleanup(func() { _ = cmd.Process.Signal(syscall.SIGTERM) })
	l.awaitProgress()
	return l
}

// awaitProgress waits until every job has written again.
func (l *verifyingLoad) awaitProgress() {
	l.t.Helper()
	for name := range verifyingJobs {
		mtimes := map[int64]bool{}
		waitFor(l.t, "writes by fio's job "+name, func() bool {
			select {
			case <-l.ended:
				l.t.Fatalf("fio has ended: %v\n%.3000s", l.err, &l.out)
			default:
			}
			time.Sleep(10 * time.Millisecond)
			if info, err := os.Stat(filepath.Join(l.dir, name)); err == nil {
				mtimes[info.ModTime().UnixNano()] = true
			}
			return len(mtimes) > 2
		})
	}
}

func (l *verifyingLoad) finish() {
	l.t.Helper()
	mustSucceed(l.t, os.WriteFile(l.stop, nil, 0o644))
	<-l.ended
	before, report, _ := strings.Cut(l.out.String(), "{")
	if l.err != nil || strings.Contains(before, "verify") || strings.Contains(before, "error") {
		l.t.Fatalf("fio: %v\n%.3000s", l.err, &l.out)
	}
	var result struct {
		Jobs []struct {
			Jobname string
			Error   int
			Read    struct {
				Bytes int64 `json:"io_bytes"`
			}
		}
	}
	parseJSON(l.t, "{"+report, &result)
	for _, job := range result.Jobs {
		if job.Error != 0 || job.Read.Bytes == 0 {
			l.t.Errorf("fio's job %s has verified %d bytes, with error %d", job.Jobname, job.Read.Bytes, job.Error)
		}
	}
}

// stopNode shuts a daemon down in order.
func stopNode(t *testing.T, c *Cluster, i int) {
	t.Helper()
	c.Signal(i, syscall.SIGTERM)
	waitFor(t, "the node to exit", func() bool { return c.PID(i) == 0 && !c.isExiting(i) })
}

// TestRollingUpgrade follows docs/operations.md while fio runs. One of the nodes is storage-only.
func TestRollingUpgrade(t *testing.T) {
	tier.Require(t, tier.Long)
	t.Parallel()
	NeedMount(t)
	if _, err := exec.LookPath("fio"); err != nil {
		t.Skip("needs fio")
	}
	previous := findBuild(t, "bin/test-previous")
	c := upFrom(t, previous, 4, "BENCHFS_STORAGE_REPLICAS=3", "BENCHFS_CLUSTER_METADATA_REPLICAS=3")
	dir := c.Mount("--hard")
	mustSucceed(t, os.WriteFile(dir+"/file", []byte("contents"), 0o644))
	load := startVerifyingLoad(t, dir)
	setReplicas := []string{"layout", "set", "--replicas", "2", "/file"}

	const behind = "1; 4 needs an upgrade of "
	c.bin = Build(t)
	for i, want := range []string{
		behind + "node1, node2, node3\n", behind + "node2, node3\n", behind + "node3\n", "4\n",
	} {
		if _, errs, code := c.Try(setReplicas...); code == 0 ||
			!strings.Contains(errs, "needs feature version 2, but the cluster uses 1") {
			t.Fatalf("layout set with %d nodes upgraded: exit %d: %s", i, code, errs)
		}
		stopNode(t, c, i)
		c.Start(i)
		waitFor(t, "feature version "+want, func() bool {
			time.Sleep(100 * time.Millisecond)
			return strings.Contains(c.Status(), "Feature version: "+want)
		})
		c.Run("cluster", "wait", "--nodes", "4", "--clean", "--timeout", "2m")
		load.awaitProgress()
	}
	load.finish()
	c.Run(setReplicas...)
	wantContents(t, dir, "file", "contents")
	c.Run("umount", dir)
	c.Run("mount", dir, "--hard")
	wantContents(t, dir, "file", "contents")

	c.bin = previous
	stopNode(t, c, 2)
	c.Start(2)
	const refusal = "too old: the cluster uses feature version 4, and it supports at most 1; install the release"
	waitFor(t, "the old build to be refused", func() bool {
		return strings.Contains(c.Log(2), refusal) && c.PID(2) == 0
	})
	c.bin = Build(t)
	c.Start(2)
	c.Run("cluster", "wait", "--nodes", "4", "--clean", "--timeout", "2m")
}
