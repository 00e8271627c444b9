package e2e

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// NeedMount skips a test where nothing can be mounted.
func NeedMount(t testing.TB) {
	t.Helper()
	if os.Getuid() != 0 {
		t.Skip("SKIP: only root can mount and call as others")
	}
	f, err := os.OpenFile("/dev/fuse", os.O_RDWR, 0)
	if err != nil {
		t.Skipf("SKIP: no FUSE here: %v", err)
	}
	_ = f.Close()
}

// NeedKernelFaults skips a test that injects faults below the kernel's file system or network
// stack, unless 'make test-full' asked for it. It runs TestKernel* in test/chaos.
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

// Mount shows the cluster in a new directory, served by a process of its own, until the test ends. args are for benchfs mount.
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
			c.t.Logf("the end of the mount's log:\n%s", text[max(0, len(text)-8000):])
		}
	})
	return dir
}
