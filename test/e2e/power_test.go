package e2e

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/volume"
)

// All machines lose their power after a write and before its fsync, which says so once. The daemons are only told that their machines were
// started anew.
func TestSyncAfterPowerLoss(t *testing.T) {
	t.Parallel()
	boot := filepath.Join(t.TempDir(), "boot_id")
	if err := os.WriteFile(boot, []byte("another start of the machine\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	const inNewMachine = `mount --bind "$1" /proc/sys/kernel/random/boot_id && shift && exec "$@"`
	if err := exec.Command("unshare", "--mount", "sh", "-c", inNewMachine, "sh", boot, "true").Run(); err != nil {
		t.Skipf("SKIP: this needs root and a mount namespace: %v", err)
	}
	c := Up(t, 2, "BENCHFS_STORAGE_REPLICAS=2")
	fsys := c.Client()
	f, err := fsys.Create("/f")
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	write := func() {
		t.Helper()
		if _, err := f.WriteAt([]byte("data"), 0); err != nil {
			t.Fatal(err)
		}
	}
	restart := func(args ...string) {
		t.Helper()
		c.Kill(0)
		c.Kill(1)
		cmd := c.Command("up", "--dir", c.Dir)
		cmd.Args = append(args, append([]string{cmd.Path}, cmd.Args[1:]...)...)
		if len(args) > 0 {
			if cmd.Path, err = exec.LookPath(args[0]); err != nil {
				t.Fatal(err)
			}
		}
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%v\n%s", err, out)
		}
	}
	write()
	restart()
	if err := f.Sync(); err != nil {
		t.Errorf("fsync after all daemons have ended: %v", err)
	}
	write()
	other, err := fsys.Open("/f")
	if err != nil {
		t.Fatal(err)
	}
	defer other.Close()
	restart("unshare", "--mount", "sh", "-c", inNewMachine, "sh", boot)
	if first, second := other.Sync(), f.Sync(); !errors.Is(first, syscall.EIO) || !errors.Is(second, syscall.EIO) {
		t.Errorf("fsync of what may be gone: %v and %v, want EIO for each", first, second)
	}
	write()
	start := time.Now()
	if err := f.Sync(); err != nil {
		t.Errorf("fsync of what was written since: %v, after %v", err, time.Since(start))
	}
}

// On a disk that takes data and never flushes it, no way to ask for a flush succeeds.
func TestNoFlushNoSuccess(t *testing.T) {
	t.Parallel()
	c := Up(t, 1, "BENCHFS_FAILPOINTS=chunk.flush.before=sleep(1h)")
	fsys, data := c.Client(), []byte("data")
	open := func(fsys *client.FS, name string, flag int) *volume.Handle {
		t.Helper()
		f, err := fsys.OpenFile(name, os.O_CREATE|os.O_RDWR|flag, 0o644)
		if err != nil {
			t.Fatal(err)
		}
		return volume.Unwrap(f)
	}
	mine, synced := open(fsys, "/mine", 0), open(fsys, "/synced", os.O_SYNC)
	open(fsys, "/theirs", 0)
	for _, h := range []*volume.Handle{mine, open(c.Client(), "/theirs", 0)} {
		if _, err := h.WriteAt(t.Context(), data, 0); err != nil {
			t.Fatal(err)
		}
	}
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()
	var all sync.WaitGroup
	for name, flush := range map[string]func(context.Context) error{
		"fsync":                             mine.Sync,
		"fsync beside another":              mine.Sync,
		"fsync of what another has written": open(fsys, "/theirs", 0).Sync,
		"copy to a file with O_SYNC": func(ctx context.Context) error {
			_, err := mine.CopyTo(ctx, synced, 0, 0, 4)
			return err
		},
	} {
		all.Go(func() {
			if flush(ctx) == nil {
				t.Errorf("%s has succeeded", name)
			}
		})
	}
	all.Wait()
}
