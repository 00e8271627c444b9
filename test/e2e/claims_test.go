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
func create(name, content string) error {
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
func createMany(t *testing.T, c *e2e.Cluster) int {
	t.Helper()
	text, _ := c.Get(0, "/metrics")
	n := 0
	for _, m := range regexp.MustCompile(`(?m)^benchfs_rpc_requests_total{code="ok",method="meta.createmany"} (\d+)$`).FindAllStringSubmatch(text, -1) {
		n, _ = strconv.Atoi(m[1])
	}
	return n
}

// One mount creates files fast enough to acquire a directory delegation, and a second mount
// accesses the directory at varying points. Each mount must see all changes made by the other.
func TestClaims(t *testing.T) {
	e2e.NeedMount(t)
	t.Parallel()
	c := e2e.Up(t, 1)
	here, there := c.Serve().Dir, c.Serve().Dir
	rounds := 0
	for end := time.Now().Add(6 * time.Second); rounds < 13 || time.Now().Before(end); rounds++ {
		dir := fmt.Sprint(rounds)
		if err := os.Mkdir(filepath.Join(here, dir), 0o755); err != nil {
			t.Fatal(err)
		}
		n := 17 + rounds*7%90 // the delegation is acquired after 16 creates
		for i := range n {
			name := fmt.Sprint(i)
			if err := create(filepath.Join(here, dir, name), name[:i%2]); err != nil {
				t.Fatal(err)
			}
		}
		if err := meddle(filepath.Join(here, dir), filepath.Join(there, dir), n, rounds%5); err != nil {
			t.Fatalf("round %d, %d files: %v", rounds, n, err)
		}
	}
	if n := createMany(t, c); n < rounds {
		t.Errorf("%d rounds but only %d async create batches", rounds, n)
	}
	t.Logf("%d rounds", rounds)
}

// checkConflictingAccess runs one of five scenarios on a directory in which n files were just
// created. local and remote are its paths on the creating mount and on another mount.
func meddle(here, there string, n, way int) error {
	last := fmt.Sprint(n - 1)
	var before, after, mine unix.Stat_t
	if err := unix.Stat(here, &before); err != nil {
		return err
	}
	switch way {
	case 0:
		names, err := os.ReadDir(there)
		if err != nil || len(names) != n {
			return fmt.Errorf("readdir returned %d entries, %w", len(names), err)
		}
		if data, err := os.ReadFile(filepath.Join(there, last)); err != nil || string(data) != last[:(n-1)%2] {
			return fmt.Errorf("%s has %q, %w", last, data, err)
		}
	case 1:
		if err := create(filepath.Join(there, last), ""); !errors.Is(err, fs.ErrExist) {
			return fmt.Errorf("duplicate create of %s: %w, want EEXIST", last, err)
		}
	case 2:
		if err := os.Remove(filepath.Join(there, last)); err != nil {
			return err
		}
		if err := create(filepath.Join(here, last), ""); err != nil {
			return fmt.Errorf("recreate file removed through the other mount: %w", err)
		}
		return nil
	case 3:
		if err := create(filepath.Join(there, "new"), ""); err != nil {
			return err
		}
		if err := create(filepath.Join(here, "new"), ""); !errors.Is(err, fs.ErrExist) {
			return fmt.Errorf("duplicate create: %w, want EEXIST", err)
		}
		return nil
	case 4:
		if err := os.WriteFile(filepath.Join(here, last), []byte("x"), 0); err != nil {
			return err
		}
		if data, err := os.ReadFile(filepath.Join(there, last)); err != nil || string(data) != "x" {
			return fmt.Errorf("read %q, %w", data, err)
		}
	}
	err := errors.Join(unix.Stat(there, &after), unix.Stat(here, &mine))
	if before.Mtim != after.Mtim || before.Size != after.Size || before.Mtim != mine.Mtim || before.Ino != after.Ino {
		err = errors.Join(err, fmt.Errorf("directory attributes differ: before %+v, remote %+v, local %+v", before, after, mine))
	}
	return err
}

// After a mount dies holding a delegation, other mounts are blocked only until it expires.
func TestClaimOfDeadMount(t *testing.T) {
	e2e.NeedMount(t)
	t.Parallel()
	c := e2e.Up(t, 1)
	dead, there := c.Serve(), c.Serve().Dir
	const files = 2000
	for i := range files {
		if err := create(filepath.Join(dead.Dir, fmt.Sprint(i)), ""); err != nil {
			t.Fatal(err)
		}
	}
	if createMany(t, c) == 0 {
		t.Error("the directory was not delegated")
	}
	if err := syncDir(dead.Dir); err != nil {
		t.Fatal(err)
	}
	if err := dead.Process.Signal(syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	<-dead.Ended
	if err := unix.Unmount(dead.Dir, unix.MNT_DETACH); err != nil {
		t.Fatal(err)
	}
	names, err := os.ReadDir(there)
	if err != nil || len(names) != files {
		t.Errorf("found %d of %d synced files, %v", len(names), files, err)
	}
	if err := create(filepath.Join(there, "new"), ""); err != nil {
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
func TestClaimsInTurns(t *testing.T) {
	e2e.NeedMount(t)
	t.Parallel()
	c := e2e.Up(t, 1)
	c.Run("mkdir", "/a", "/b")
	mount, f := c.Serve().Dir, c.Client()
	const files = 1000
	name := func(i int) string { return fmt.Sprintf("/%c/%d", 'a'+i%2, i) }
	for i := range files {
		if err := create(mount+name(i), "xx"[:i%3]); err != nil {
			t.Fatal(err)
		}
	}
	for i := range files {
		if got, err := f.ReadFile(name(i)); err != nil || len(got) != i%3 {
			t.Fatalf("%s has %q, %v", name(i), got, err)
		}
	}
	t.Logf("%d files in %d calls", files, createMany(t, c))
}

// If the node dies while creates are pending, fsync of their directory must fail.
func TestUnmadeFilesFailSync(t *testing.T) {
	e2e.NeedMount(t)
	t.Parallel()
	c := e2e.Up(t, 1)
	mount := c.Serve("-o", "timeout=3").Dir
	dir, err := os.Open(mount)
	if err != nil {
		t.Fatal(err)
	}
	defer dir.Close()
	for i := 0; i < 5000 && (i%50 != 0 || createMany(t, c) == 0); i++ {
		if err := create(fmt.Sprint(mount, "/", i), ""); err != nil {
			t.Fatal(err)
		}
	}
	c.Kill(0)
	if err := create(mount+"/last", ""); err != nil {
		t.Skipf("needs a less loaded host: the delegation expired before the create: %v", err)
	}
	if err := dir.Sync(); !errors.Is(err, syscall.EIO) {
		t.Errorf("fsync: %v, want EIO", err)
	}
}
