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

	"github.com/benchfs/benchfs/test/e2e"
)

// countLookups returns the number of lookup RPCs that node0 has served.
func countLookups(t *testing.T, c *e2e.Cluster) (n int) {
	t.Helper()
	text, _ := c.Get(0, "/metrics")
	for _, m := range regexp.MustCompile(`(?m)^benchfs_rpc_requests_total{.*method="meta.lookup".*} (\d+)$`).
		FindAllStringSubmatch(text, -1) {
		count, err := strconv.Atoi(m[1])
		if err != nil {
			t.Fatal(err)
		}
		n += count
	}
	return n
}

func checkExists(t *testing.T, name string, want bool) {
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
	c := e2e.Up(t, 1, "BENCHFS_CACHE_LEASE_SECS=60")
	local, remote := filepath.Join(c.MountForeground().Dir, "dir"), filepath.Join(c.MountForeground().Dir, "dir")
	if err := os.Mkdir(local, 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink("nowhere", filepath.Join(local, "old")); err != nil {
		t.Fatal(err)
	}
	checkEntries := func() {
		t.Helper()
		if _, err := os.Lstat(filepath.Join(remote, "old")); err != nil {
			t.Error(err)
		}
		checkExists(t, filepath.Join(remote, "new"), false)
	}
	checkEntries()
	before := countLookups(t, c)
	for range 1000 {
		checkEntries()
	}
	if n := countLookups(t, c) - before; n > 100 {
		t.Errorf("1000 lookups of two names took %d RPCs, want at most 100", n)
	}
	if err := os.Rename(filepath.Join(local, "old"), filepath.Join(local, "new")); err != nil {
		t.Fatal(err)
	}
	if _, err := os.Lstat(filepath.Join(remote, "old")); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("Lstat of the old name = %v after Rename", err)
	}
	if _, err := os.Lstat(filepath.Join(remote, "new")); err != nil {
		t.Errorf("Lstat of the new name = %v after Rename", err)
	}
	if err := os.Chmod(local, 0o700); err != nil {
		t.Fatal(err)
	}
	if info, err := os.Stat(remote); err != nil || info.Mode().Perm() != 0o700 {
		t.Errorf("Stat after Chmod = %v, %v", info, err)
	}
}

// Concurrent workers modify distinct entries through two mounts. Each change must be immediately visible on the
// other mount, unless that is modifying the same directory.
func TestLeasesInOneDirectory(t *testing.T) {
	e2e.NeedMount(t)
	t.Parallel()
	c := e2e.Up(t, 1)
	mounts := [2]string{c.MountForeground().Dir, c.MountForeground().Dir}
	end, rounds := time.Now().Add(5*time.Second), atomic.Int64{}
	var workers errgroup.Group
	for i, dir := range []string{"/own0", "/own1", "/shared", "/shared", "/shared", "/shared"} {
		if err := os.MkdirAll(mounts[0]+dir, 0o755); err != nil {
			t.Fatal(err)
		}
		lag := time.Duration(0)
		if dir == "/shared" {
			lag = time.Second
		}
		workers.Go(func() error {
			for n := i; time.Now().Before(end); n++ {
				local, remote := mounts[n%2]+dir, mounts[1-n%2]+dir
				if err := checkDentryCoherence(local, remote, fmt.Sprint(i), lag); err != nil {
					return err
				}
				rounds.Add(1)
			}
			return nil
		})
	}
	if err := workers.Wait(); err != nil {
		t.Error(err)
	}
	t.Logf("%d rounds", rounds.Load())
}

// checkDentryCoherence creates, renames and removes an entry in local and checks each step in
// remote, where it may take lag to appear.
func checkDentryCoherence(local, remote, name string, lag time.Duration) error {
	expect := func(name string, want bool) error {
		for deadline := time.Now().Add(lag); ; time.Sleep(time.Millisecond) {
			late := !time.Now().Before(deadline)
			_, err := os.Lstat(filepath.Join(remote, name))
			if (err == nil) == want {
				return nil
			}
			if late {
				return fmt.Errorf("Lstat(%s) = %w, want exists=%t", name, err, want)
			}
		}
	}
	old, other := filepath.Join(local, name), filepath.Join(local, name+"x")
	create := func() error { return os.Mkdir(old, 0o755) }
	if name[0]%2 == 0 {
		create = func() error { return os.WriteFile(old, []byte(name), 0o644) }
	}
	return errors.Join(
		expect(name, false), create(), expect(name, true), expect(name+"x", false),
		os.Rename(old, other), expect(name, false), expect(name+"x", true),
		os.Remove(other), expect(name+"x", false),
	)
}

// When two mounts race to create a file with O_EXCL, exactly one succeeds.
func TestExclusiveCreateRace(t *testing.T) {
	e2e.NeedMount(t)
	t.Parallel()
	c := e2e.Up(t, 1)
	mounts := [2]string{c.MountForeground().Dir, c.MountForeground().Dir}
	for n := range 50 {
		var created atomic.Int64
		var workers errgroup.Group
		for _, dir := range mounts {
			workers.Go(func() error {
				f, err := os.OpenFile(filepath.Join(dir, strconv.Itoa(n)), os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o644)
				if errors.Is(err, fs.ErrExist) {
					return nil
				}
				if err == nil {
					created.Add(1)
					err = f.Close()
				}
				return err
			})
		}
		if err := workers.Wait(); err != nil || created.Load() != 1 {
			t.Fatalf("file %d was created %d times, want once: %v", n, created.Load(), err)
		}
	}
}

// Caches stay coherent when a mount that holds leases is killed, and across leader failover.
func TestLeaseExpiry(t *testing.T) {
	e2e.NeedMount(t)
	t.Parallel()
	c := e2e.Up(t, 3, "BENCHFS_CACHE_LEASE_SECS=3")
	local, remote, dead := c.MountForeground().Dir, c.MountForeground().Dir, c.MountForeground()
	names := []string{"a", "b", "c", "d"}
	checkEntries := func(dir string, created int) {
		t.Helper()
		for i, name := range names {
			checkExists(t, filepath.Join(dir, name), i < created)
		}
	}
	mkdir := func(name string) {
		t.Helper()
		if err := os.Mkdir(filepath.Join(local, name), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	checkEntries(dead.Dir, 0)
	if err := dead.Process.Kill(); err != nil {
		t.Fatal(err)
	}
	<-dead.Exited
	if err := dead.Detach(); err != nil {
		t.Fatal(err)
	}
	checkEntries(remote, 0)
	mkdir("a")
	checkEntries(remote, 1)
	for i := range c.Servers {
		checkEntries(remote, i+1)
		c.Signal(i, syscall.SIGKILL)
		mkdir(names[i+1])
		checkEntries(remote, i+2)
		c.Run("up", "--dir", c.Dir)
	}
}
