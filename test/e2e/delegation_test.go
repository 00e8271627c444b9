package e2e_test

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/test/e2e"
)

// createExclusive creates a file with O_EXCL and writes content to it.
func createExclusive(name, content string) error {
	f, err := os.OpenFile(name, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	if content != "" {
		_, err = f.WriteString(content)
	}
	return errors.Join(err, f.Close())
}

// countCreateBatches returns the number of async create batches that node0 has served.
func countCreateBatches(t *testing.T, c *e2e.Cluster) int {
	t.Helper()
	text, _ := c.Get(0, "/metrics")
	n := 0
	for _, m := range regexp.MustCompile(`(?m)^benchfs_rpc_requests_total{code="ok",method="meta.batch"} (\d+)$`).
		FindAllStringSubmatch(text, -1) {
		n, _ = strconv.Atoi(m[1])
	}
	return n
}

// One mount creates files fast enough to acquire a directory delegation, and a second mount
// accesses the directory at varying points. Each mount must see all changes made by the other.
func TestDelegationRecall(t *testing.T) {
	e2e.NeedMount(t)
	t.Parallel()
	c := e2e.Up(t, 1)
	// If the first is granted only a share, the size of the directory lags except in strict mode.
	local, remote := c.MountForeground().Dir, c.MountForeground("-o", "cache=direct").Dir
	rounds := 0
	for end := time.Now().Add(6 * time.Second); rounds < 13 || time.Now().Before(end); rounds++ {
		dir := fmt.Sprint(rounds)
		if err := os.Mkdir(filepath.Join(local, dir), 0o755); err != nil {
			t.Fatal(err)
		}
		n := 17 + rounds*7%90 // the delegation is acquired after 16 creates
		for i := range n {
			name := fmt.Sprint(i)
			if err := createExclusive(filepath.Join(local, dir, name), name[:i%2]); err != nil {
				t.Fatal(err)
			}
		}
		if err := checkConflictingAccess(filepath.Join(local, dir), filepath.Join(remote, dir), n,
			rounds%5); err != nil {
			t.Fatalf("round %d, %d files: %v", rounds, n, err)
		}
	}
	if n := countCreateBatches(t, c); n < rounds {
		t.Errorf("%d rounds but only %d async create batches", rounds, n)
	}
	t.Logf("%d rounds", rounds)
}

// checkConflictingAccess runs one of five scenarios on a directory in which n files were just
// created. local and remote are its paths on the creating mount and on another mount.
func checkConflictingAccess(local, remote string, n, scenario int) error {
	last := fmt.Sprint(n - 1)
	var before, after, localAfter unix.Stat_t
	if err := unix.Stat(local, &before); err != nil {
		return err
	}
	switch scenario {
	case 0:
		names, err := os.ReadDir(remote)
		if err != nil || len(names) != n {
			return fmt.Errorf("readdir returned %d entries, %w", len(names), err)
		}
		if data, err := os.ReadFile(filepath.Join(remote, last)); err != nil || string(data) != last[:(n-1)%2] {
			return fmt.Errorf("%s has %q, %w", last, data, err)
		}
	case 1:
		if err := createExclusive(filepath.Join(remote, last), ""); !errors.Is(err, fs.ErrExist) {
			return fmt.Errorf("duplicate create of %s: %w, want EEXIST", last, err)
		}
	case 2:
		if err := os.Remove(filepath.Join(remote, last)); err != nil {
			return err
		}
		if err := createExclusive(filepath.Join(local, last), ""); err != nil {
			return fmt.Errorf("recreate file removed through the other mount: %w", err)
		}
		return nil
	case 3:
		if err := createExclusive(filepath.Join(remote, "new"), ""); err != nil {
			return err
		}
		if err := createExclusive(filepath.Join(local, "new"), ""); !errors.Is(err, fs.ErrExist) {
			return fmt.Errorf("duplicate create: %w, want EEXIST", err)
		}
		return nil
	case 4:
		if err := os.WriteFile(filepath.Join(local, last), []byte("x"), 0); err != nil {
			return err
		}
		if data, err := os.ReadFile(filepath.Join(remote, last)); err != nil || string(data) != "x" {
			return fmt.Errorf("read %q, %w", data, err)
		}
	}
	err := errors.Join(unix.Stat(remote, &after), unix.Stat(local, &localAfter))
	if before.Mtim != after.Mtim || before.Size != after.Size || before.Mtim != localAfter.Mtim ||
		before.Ino != after.Ino {
		err = errors.Join(err, fmt.Errorf("directory attributes differ: before %+v, remote %+v, local %+v",
			before, after, localAfter))
	}
	return err
}

// After a mount dies holding a delegation, other mounts are blocked only until it expires.
func TestDelegationOfDeadMount(t *testing.T) {
	e2e.NeedMount(t)
	t.Parallel()
	c := e2e.Up(t, 1)
	dead, remote := c.MountForeground(), c.MountForeground().Dir
	const files = 2000
	for i := range files {
		if err := createExclusive(filepath.Join(dead.Dir, fmt.Sprint(i)), ""); err != nil {
			t.Fatal(err)
		}
	}
	if countCreateBatches(t, c) == 0 {
		t.Error("the directory was not delegated")
	}
	if err := syncDir(dead.Dir); err != nil {
		t.Fatal(err)
	}
	if err := dead.Process.Signal(syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	<-dead.Exited
	if err := dead.Detach(); err != nil {
		t.Fatal(err)
	}
	names, err := os.ReadDir(remote)
	if err != nil || len(names) != files {
		t.Errorf("found %d of %d synced files, %v", len(names), files, err)
	}
	if err := createExclusive(filepath.Join(remote, "new"), ""); err != nil {
		t.Error(err)
	}
}

func syncDir(name string) error {
	d, err := os.Open(name)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

// No file is lost when creates alternate between two directories.
func TestAlternatingDelegations(t *testing.T) {
	e2e.NeedMount(t)
	t.Parallel()
	c := e2e.Up(t, 1)
	c.Run("mkdir", "/a", "/b")
	mount, f := c.MountForeground().Dir, c.Client()
	const files = 1000
	name := func(i int) string { return fmt.Sprintf("/%c/%d", 'a'+i%2, i) }
	for i := range files {
		if err := createExclusive(mount+name(i), "xx"[:i%3]); err != nil {
			t.Fatal(err)
		}
	}
	for i := range files {
		if got, err := f.ReadFile(name(i)); err != nil || len(got) != i%3 {
			t.Fatalf("%s has %q, %v", name(i), got, err)
		}
	}
	t.Logf("%d files in %d calls", files, countCreateBatches(t, c))
}

// If the node dies while creates are pending, fsync of their directory must fail.
func TestPendingCreatesFailSync(t *testing.T) {
	e2e.NeedMount(t)
	t.Parallel()
	c := e2e.Up(t, 1, "BENCHFS_CACHE_LEASE_SECS=10") // the delegation must outlast the kill
	mount := c.MountForeground("-o", "timeout=3").Dir
	dir, err := os.Open(mount)
	if err != nil {
		t.Fatal(err)
	}
	defer dir.Close()
	for i := 0; i < 5000 && (i%50 != 0 || countCreateBatches(t, c) == 0); i++ {
		if err := createExclusive(fmt.Sprint(mount, "/", i), ""); err != nil {
			t.Fatal(err)
		}
	}
	c.Kill(0)
	if err := createExclusive(mount+"/last", ""); err != nil {
		t.Fatalf("create under a delegation: %v", err)
	}
	if err := dir.Sync(); !errors.Is(err, syscall.EIO) {
		t.Errorf("fsync: %v, want EIO", err)
	}
}
