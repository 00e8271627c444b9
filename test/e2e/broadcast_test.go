package e2e

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"testing"

	"github.com/prometheus/procfs"
	"golang.org/x/sync/errgroup"
)

// What many mounts read at once comes from the disk at most twice: the second read shows that it is worth keeping.
func TestBroadcastSparesTheDisk(t *testing.T) { checkBroadcast(t, 6, 6, 2) }

// Hosts come too far apart for the node's read cache. The third read fills the page cache.
func TestLateReadersSpareTheDisk(t *testing.T) {
	checkBroadcast(t, 8, 1, 3, "BENCHFS_CACHE_CHUNK_CACHE_MB=1")
}

// checkBroadcast has a mount for each host read a model that lies on one disk, as it does within a local prefix.
func checkBroadcast(t *testing.T, hosts, atOnce int, wantTimes float64, env ...string) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1, append(env, "BENCHFS_NETWORK_LOCAL_READS=false", "BENCHFS_METRICS_STORE=false")...)
	data := bytes.Repeat(makeShard(), 4)
	source := t.TempDir()
	requireNoErrors(t, os.WriteFile(source+"/model", data, 0o644), c.Client().WriteFile("/model", data, 0o644))
	c.Run("attach", source+":/attached")
	defer c.Try("detach", "/attached")
	var mounts []string
	for range hosts {
		mounts = append(mounts, c.Mount())
	}
	daemon, err := procfs.NewProc(c.PID(0))
	mustSucceed(t, err)

	for _, name := range []string{"/model", "/attached/model"} {
		before, err := daemon.IO()
		mustSucceed(t, err)
		var readers errgroup.Group
		readers.SetLimit(atOnce)
		for _, mount := range mounts {
			readers.Go(func() error {
				if got, err := exec.Command("cat", mount+name).Output(); err != nil || !bytes.Equal(got, data) {
					return fmt.Errorf("read %s: %v, or wrong data", name, err)
				}
				return nil
			})
		}
		mustSucceed(t, readers.Wait())
		after, err := daemon.IO()
		mustSucceed(t, err)

		// The margin is for requests that overlap only in part, and for the daemon's other files.
		times := float64(after.ReadBytes-before.ReadBytes) / float64(len(data))
		t.Logf("%s was read from disk %.1f times", name, times)
		if times > wantTimes+1.5 {
			t.Errorf("%d mounts did not share their reads of %s", len(mounts), name)
		}
	}
}
