package e2e

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// NeedMount skips the test unless it runs as root and FUSE is available.
func NeedMount(t testing.TB) {
	t.Helper()
	if os.Getuid() != 0 {
		t.Skip("needs root to mount and to switch credentials")
	}
	f, err := os.OpenFile("/dev/fuse", os.O_RDWR, 0)
	if err != nil {
		t.Skipf("needs /dev/fuse: %v", err)
	}
	_ = f.Close()
}

// NeedKernelFaults skips a test that injects faults below the kernel's file system or network
// stack, unless it is run by 'make test-full'. That target selects TestKernel* in test/chaos.
func NeedKernelFaults(t testing.TB) {
	t.Helper()
	if !strings.HasPrefix(t.Name(), "TestKernel") {
		t.Fatal("name this test TestKernel*, or 'make test-full' will not run it")
	}
	if os.Getenv("BENCHFS_TEST_KERNEL") == "" {
		t.Skip("kernel-level fault test: run 'make test-full' as root")
	}
	NeedMount(t)
}

// Mount mounts the cluster on a new directory, using a background process, until the test ends.
// args are passed to 'benchfs mount'.
func (c *Cluster) Mount(args ...string) string {
	c.t.Helper()
	dir := c.t.TempDir()
	log := filepath.Join(c.t.TempDir(), "mount.log")
	c.Run(append([]string{"mount", dir, "--log", log}, args...)...)
	c.t.Cleanup(func() {
		if _, errs, code := c.Try("umount", "--lazy", dir); code != 0 {
			c.t.Errorf("benchfs umount: exit %d\n%s", code, errs)
		}
		if text, err := os.ReadFile(log); c.t.Failed() && err == nil {
			c.t.Logf("tail of the mount's log:\n%s", text[max(0, len(text)-8000):])
		}
	})
	return dir
}
