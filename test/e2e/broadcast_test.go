package e2e

import (
	"bytes"
	"os"
	"os/exec"
	"sync"
	"testing"

	"github.com/prometheus/procfs"
)

// What many mounts read at once comes from the disk at most twice: the second read shows that it is worth keeping.
func TestBroadcastSparesTheDisk(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1, "BENCHFS_NETWORK_LOCAL_READS=false", "BENCHFS_METRICS_STORE=false")
	data := bytes.Repeat(makeShard(), 4)
	source := t.TempDir()
	requireNoErrors(t, os.WriteFile(source+"/model", data, 0o644), c.Client().WriteFile("/model", data, 0o644))
	c.Run("attach", source+":/attached")
	defer c.Try("detach", "/attached")
	var mounts []string
	for range 6 {
		mounts = append(mounts, c.Mount())
	}
	daemon, err := procfs.NewProc(c.PID(0))
	mustSucceed(t, err)

	for _, name := range []string{"/model", "/attached/model"} {
		before, err := daemon.IO()
		mustSucceed(t, err)
		var readers sync.WaitGroup
		for _, mount := range mounts {
			readers.Go(func() {
				if got, err := exec.Command("cat", mount+name).Output(); err != nil || !bytes.Equal(got, data) {
					t.Errorf("read %s: %v, or wrong data", name, err)
				}
			})
		}
		readers.Wait()
		after, err := daemon.IO()
		mustSucceed(t, err)

		// The margin is for requests that overlap only in part, and for the daemon's other files.
		times := float64(after.ReadBytes-before.ReadBytes) / float64(len(data))
		t.Logf("%s was read from disk %.1f times", name, times)
		if times > 3.5 {
			t.Errorf("%d mounts did not share their reads of %s", len(mounts), name)
		}
	}
}
