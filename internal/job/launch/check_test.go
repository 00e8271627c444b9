package launch

import (
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/test/support/treetest"
)

func checkStageOut(t *testing.T, dir string) error {
	return checkSpec(t.Context(), stage.Spec{Out: true, Path: "/", External: dir}, func(string) {})
}

// Whatever the check creates would stay after a kill, so none of it may be among the results.
func TestCheckCreatesOnlyTheWorkArea(t *testing.T) {
	dir := t.TempDir()
	fd, err := unix.InotifyInit1(unix.IN_CLOEXEC | unix.IN_NONBLOCK)
	treetest.Must(t, err)
	defer unix.Close(fd)
	_, err = unix.InotifyAddWatch(fd, dir, unix.IN_CREATE)
	treetest.Must(t, err, checkStageOut(t, dir))

	events := make([]byte, 4096)
	n, err := unix.Read(fd, events)
	treetest.Must(t, err)
	if names := strings.TrimRight(string(events[unix.SizeofInotifyEvent:n]), "\x00"); names != store.WorkDir {
		t.Errorf("the check has created %q", names)
	}
}

func TestCheckRemovesWhatKilledChecksHaveLeft(t *testing.T) {
	dir := t.TempDir()
	left := filepath.Join(dir, store.WorkDir, store.NewTempName(store.Entry{}))
	treetest.Must(t, os.MkdirAll(left+"/file0", 0o700))
	created := time.Now()

	synctest.Test(t, func(t *testing.T) {
		// A recent one may belong to a job that is starting.
		for _, age := range []time.Duration{time.Minute, 2 * time.Hour} {
			time.Sleep(time.Until(created.Add(age)))
			treetest.Must(t, checkStageOut(t, dir))
			if _, err := os.Stat(left); (err == nil) != (age == time.Minute) {
				t.Errorf("after %v, Stat returned %v", age, err)
			}
		}
	})
	if entries, err := os.ReadDir(dir); err != nil || len(entries) > 0 {
		t.Errorf("the destination holds %v, %v", entries, err)
	}
}

// The tasks of a job array share a destination, and each removes the work area when it finds that empty.
func TestConcurrentChecks(t *testing.T) {
	dir := t.TempDir()
	var tasks sync.WaitGroup
	for range 4 {
		tasks.Go(func() {
			for range 10 {
				if err := checkStageOut(t, dir); err != nil {
					t.Error(err)
				}
			}
		})
	}
	tasks.Wait()
}

// Root passes the test of permissions, so only the attempt to create a file refuses that user.
func TestCheckRefusesUnwritableDirectory(t *testing.T) {
	err := checkStageOut(t, "/proc/self")
	if err == nil || !strings.Contains(err.Error(), "cannot create files there") {
		t.Errorf("the check returned %v", err)
	}
}
