package e2e_test

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/test/e2e"
)

// eagerLeases makes the server grant leases even on recently modified inodes, so that mounts cache
// them immediately.
const young = "BENCHFS_FAILPOINTS=node.lease.young=error(EAGAIN)"

// countLookups returns the number of lookup RPCs that node0 has served.
func lookups(t *testing.T, c *e2e.Cluster) (n int) {
	t.Helper()
	text, _ := c.Get(0, "/metrics")
	for _, m := range regexp.MustCompile(`(?m)^benchfs_rpc_requests_total{.*method="meta.lookup".*} (\d+)$`).FindAllStringSubmatch(text, -1) {
		count, err := strconv.Atoi(m[1])
		if err != nil {
			t.Fatal(err)
		}
		n += count
	}
	return n
}

func exists(t *testing.T, name string, want bool) {
	t.Helper()
	if _, err := os.Stat(name); (err == nil) != want || err != nil && !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("Stat(%s) = %v, want exists=%t", name, err, want)
	}
}

// Repeated lookups on one mount are served from its cache, and changes through another mount
// invalidate that cache.
func TestLeases(t *testing.T) {
	e2e.NeedMount(t)
	t.Parallel()
	c := e2e.Up(t, 1, young, "BENCHFS_CACHE_LEASE_SECS=60")
	here, there := filepath.Join(c.Serve().Dir, "dir"), filepath.Join(c.Serve().Dir, "dir")
	if err := os.Mkdir(here, 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink("nowhere", filepath.Join(here, "old")); err != nil {
		t.Fatal(err)
	}
	look := func() {
		t.Helper()
		if _, err := os.Lstat(filepath.Join(there, "old")); err != nil {
			t.Error(err)
		}
		exists(t, filepath.Join(there, "new"), false)
	}
	look()
	before := lookups(t, c)
	for range 1000 {
		look()
	}
	if n := lookups(t, c) - before; n > 100 {
		t.Errorf("1000 lookups of two names took %d RPCs, want at most 100", n)
	}
	if err := os.Rename(filepath.Join(here, "old"), filepath.Join(here, "new")); err != nil {
		t.Fatal(err)
	}
	if _, err := os.Lstat(filepath.Join(there, "old")); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("Lstat of the old name = %v after Rename", err)
	}
	if _, err := os.Lstat(filepath.Join(there, "new")); err != nil {
		t.Errorf("Lstat of the new name = %v after Rename", err)
	}
	if err := os.Chmod(here, 0o700); err != nil {
		t.Fatal(err)
	}
	if info, err := os.Stat(there); err != nil || info.Mode().Perm() != 0o700 {
		t.Errorf("Stat after Chmod = %v, %v", info, err)
	}
}

// Concurrent workers modify distinct entries of one directory through two mounts. Each change must
// be immediately visible on the other mount.
func TestLeasesInOneDirectory(t *testing.T) {
	e2e.NeedMount(t)
	t.Parallel()
	c := e2e.Up(t, 1, young)
	mounts := [2]string{c.Serve().Dir, c.Serve().Dir}
	end, rounds := time.Now().Add(5*time.Second), atomic.Int64{}
	var programs errgroup.Group
	for i := range 6 {
		programs.Go(func() error {
			for n := i; time.Now().Before(end); n++ {
				here, there := mounts[n%2], mounts[1-n%2]
				if err := changeNames(here, there, fmt.Sprint(i)); err != nil {
					return err
				}
				rounds.Add(1)
			}
			return nil
		})
	}
	if err := programs.Wait(); err != nil {
		t.Error(err)
	}
	t.Logf("%d rounds", rounds.Load())
}

// checkDentryCoherence creates, renames and removes an entry in local and checks each step in
// remote.
func changeNames(here, there, name string) error {
	see := func(name string, want bool) error {
		_, err := os.Lstat(filepath.Join(there, name))
		if (err == nil) != want {
			return fmt.Errorf("Lstat(%s) = %w, want exists=%t", name, err, want)
		}
		return nil
	}
	old, other := filepath.Join(here, name), filepath.Join(here, name+"x")
	create := func() error { return os.Mkdir(old, 0o755) }
	if name[0]%2 == 0 {
		create = func() error { return os.WriteFile(old, []byte(name), 0o644) }
	}
	return errors.Join(
		see(name, false), create(), see(name, true), see(name+"x", false),
		os.Rename(old, other), see(name, false), see(name+"x", true),
		os.Remove(other), see(name+"x", false),
	)
}

// When two mounts race to create a file with O_EXCL, exactly one succeeds.
func TestOneMaker(t *testing.T) {
	e2e.NeedMount(t)
	t.Parallel()
	c := e2e.Up(t, 1)
	mounts := [2]string{c.Serve().Dir, c.Serve().Dir}
	for n := range 50 {
		var made atomic.Int64
		var programs errgroup.Group
		for _, dir := range mounts {
			programs.Go(func() error {
				f, err := os.OpenFile(filepath.Join(dir, strconv.Itoa(n)), os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o644)
				if errors.Is(err, fs.ErrExist) {
					return nil
				}
				if err == nil {
					made.Add(1)
					err = f.Close()
				}
				return err
			})
		}
		if err := programs.Wait(); err != nil || made.Load() != 1 {
			t.Fatalf("file %d was created %d times, want once: %v", n, made.Load(), err)
		}
	}
}

// Caches stay coherent when a mount that holds leases is killed, and across leader failover.
func TestLeasesEnd(t *testing.T) {
	e2e.NeedMount(t)
	t.Parallel()
	c := e2e.Up(t, 3, young, "BENCHFS_CACHE_LEASE_SECS=3")
	here, there, dead := c.Serve().Dir, c.Serve().Dir, c.Serve()
	names := []string{"a", "b", "c", "d"}
	look := func(dir string, made int) {
		t.Helper()
		for i, name := range names {
			exists(t, filepath.Join(dir, name), i < made)
		}
	}
	mkdir := func(name string) {
		t.Helper()
		if err := os.Mkdir(filepath.Join(here, name), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	look(dead.Dir, 0)
	if err := dead.Process.Kill(); err != nil {
		t.Fatal(err)
	}
	<-dead.Ended
	if err := unix.Unmount(dead.Dir, unix.MNT_DETACH); err != nil {
		t.Fatal(err)
	}
	look(there, 0)
	mkdir("a")
	look(there, 1)
	for i := range c.Servers {
		look(there, i+1)
		c.Signal(i, syscall.SIGKILL)
		mkdir(names[i+1])
		look(there, i+2)
		c.Run("up", "--dir", c.Dir)
	}
}
