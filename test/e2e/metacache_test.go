package e2e

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/test/support/sandbox"
)

// runAsUser runs a shell script in dir, as an ordinary user even if the test runs as root.
func runAsUser(t *testing.T, dir, script string) string {
	t.Helper()
	d, err := os.Open(dir) // the user may be unable to reach it by name
	mustSucceed(t, err)
	defer d.Close()
	cmd := exec.Command("bash", "-ec", "cd /proc/self/fd/3; exec 3<&-; "+script)
	cmd.ExtraFiles = []*os.File{d}
	if os.Geteuid() == 0 {
		cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: 4000, Gid: 4000}}
	}
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%s: %v\n%s", script, err, out)
	}
	return string(out)
}

// mountScratch returns a mount of a cluster whose root every user may write to.
func mountScratch(t *testing.T, c *Cluster, args ...string) *Mount {
	t.Helper()
	m := c.MountForeground(args...)
	mustSucceed(t, os.Chmod(m.Dir, 0o777))
	return m
}

// checkRPCs runs a script of n operations, and fails if they cost more than limit RPCs each. It leaves
// out those that are sent at a fixed rate, so that the speed of the host does not matter.
func checkRPCs(t *testing.T, c *Cluster, dir, script string, n int, limit float64) {
	t.Helper()
	before := countRPCs(c, "")
	runAsUser(t, dir, script+"; sync .")
	counts, total := countRPCs(c, ""), 0
	for method := range counts {
		counts[method] -= before[method]
		if counts[method] == 0 || method == "meta.stream" || method == "meta.keepalive" ||
			!strings.HasPrefix(method, "meta.") && !strings.HasPrefix(method, "chunk.") {
			delete(counts, method)
		}
		total += counts[method]
	}
	t.Logf("%s: %.3f RPCs per operation: %v", script, float64(total)/float64(n), counts)
	if float64(total) > limit*float64(n) {
		t.Errorf("want at most %g", limit)
	}
}

// TestRPCsOfEverydayWork counts the requests of a client that is alone with a source tree.
func TestRPCsOfEverydayWork(t *testing.T) {
	sandbox.NeedRoot(t, "work as a user who does not own the root directory")
	NeedMount(t)
	const dirs, files = 40, 1200
	src := t.TempDir()
	for i := range files {
		name := filepath.Join(src, "tree", fmt.Sprint(i%dirs%5), fmt.Sprint(i%dirs), fmt.Sprint("f", i))
		mustSucceed(t, os.MkdirAll(filepath.Dir(name), 0o755),
			os.WriteFile(name, []byte(strings.Repeat("line\n", 1+i*7%6000)), 0o644))
	}
	c := Up(t, 1)
	dir := mountScratch(t, c).Dir
	mustSucceed(t, exec.Command("tar", "cf", dir+"/tree.tar", "-C", src, "tree").Run())
	runAsUser(t, dir, "until cat tree.tar >/dev/null; [ $((++i)) = 2 ]; do sleep 0.1; done") // caches the archive

	checkRPCs(t, c, dir, "tar xf tree.tar", files, 1.5)
	mustSucceed(t, exec.Command("diff", "-r", src+"/tree", c.MountForeground().Dir+"/tree").Run())

	dir = c.MountForeground().Dir // has nothing cached
	runAsUser(t, dir, "grep -rq line tree; ! grep -r absent tree")
	checkRPCs(t, c, dir, "! grep -r absent tree", files, 0.1)
	checkRPCs(t, c, dir, "for ((i = 0; i < 2000; i++)); do : <>tree/0/0/f0; done", 2000, 0.05)
	checkRPCs(t, c, dir, "for f in tree/*/*/f*; do : <>$f; done", files, 0.1)
	// This comes last, because its delegations are returned after a fixed time, which costs RPCs.
	runAsUser(t, dir, "chmod -R g+w tree; mv tree moved")
	reads := countRPCs(c, "chunk.")
	runAsUser(t, dir, "! grep -r absent moved")
	if now := countRPCs(c, "chunk."); now["chunk.read"]-reads["chunk.read"] > files/2 { // the kernel may evict some
		t.Errorf("a change of metadata has invalidated cached pages: RPCs went from %v to %v", reads, now)
	}

	c = Up(t, 1) // without other mounts' leases
	m := mountScratch(t, c)
	mustSucceed(t, exec.Command("tar", "cf", m.Dir+"/tree.tar", "-C", src, "tree").Run())
	runAsUser(t, m.Dir, "tar xf tree.tar")
	c.Run("umount", m.Dir)
	<-m.Exited
	checkRPCs(t, c, c.MountForeground().Dir, "rm -rf tree", files, 0.2)
	if out := c.Run("ls", "/"); strings.TrimSpace(out) != "tree.tar" {
		t.Errorf("left after rm -rf: %s", out)
	}
}

// Removing subdirectories requests a few more ahead if their parent has been listed. Others can still use them.
func TestRemovalRequestsDelegationsAhead(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1)
	fsys := c.Client()
	for i := range 40 {
		mustSucceed(t, fsys.MkdirAll(fmt.Sprintf("/top/%02d/%02d", i/10*10, i), 0o755),
			fsys.MkdirAll(fmt.Sprintf("/wide/%02d", i), 0o755))
	}
	dir := c.MountForeground().Dir
	time.Sleep(time.Second) // what another session has just modified is not delegated
	requests := func() int {
		counts := countRPCs(c, "meta.delegate")
		return counts["meta.delegate"] + counts["meta.delegatemany"]
	}

	mustSucceed(t, exec.Command("rm", "-r", dir+"/top/00").Run())
	if n := requests(); n > 12 {
		t.Errorf("%d requests to remove 11 directories from a twelfth", n)
	}

	before := requests()
	_, err := os.ReadDir(dir + "/wide")
	for i := range 8 {
		mustSucceed(t, err, syscall.Rmdir(fmt.Sprintf("%s/wide/%02d", dir, i)))
	}
	if n := requests() - before; n == 0 || n >= 8 {
		t.Errorf("%d requests for 8 removals, want a few batches", n)
	}
	mustSucceed(t, fsys.WriteFile("/wide/10/f", nil, 0o644))
	if err := syscall.Rmdir(dir + "/wide/10"); err != syscall.ENOTEMPTY {
		t.Errorf("rmdir after another client's create: %v", err)
	}
}

// Each unlink holds its kernel's directory lock, which the other's recall needs. Neither may wait for a dentry to
// expire, which takes seconds.
func TestTwoMountsRemoveSameNames(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1)
	fsys, mounts := c.Client(), []string{c.MountForeground().Dir, c.MountForeground().Dir}
	for round := range 10 {
		dir := fmt.Sprint("/", round)
		mustSucceed(t, fsys.Mkdir(dir, 0o755))
		names := []string{"a", "b", "c", "d", "e", "f"}
		_, err := fsys.CreateMany(dir, names, 0o644)
		mustSucceed(t, err)
		var removals errgroup.Group
		var cached sync.WaitGroup
		cached.Add(len(mounts))
		for i, m := range mounts {
			removals.Go(func() error {
				for _, name := range names {
					_, _ = os.Lstat(m + dir + "/" + name)
				}
				cached.Done()
				cached.Wait()
				for j := range names {
					start := time.Now()
					err := syscall.Unlink(m + dir + "/" + names[(j+3*i)%len(names)])
					if took := time.Since(start); took > 2*time.Second || err != nil && err != syscall.ENOENT {
						return fmt.Errorf("unlink took %v: %v", took, err)
					}
				}
				return nil
			})
		}
		mustSucceed(t, removals.Wait())
	}
}

// An rmdir also locks the directory that it removes. A stall recurs in most rounds, unlike a delay on a busy host.
func TestTwoMountsRemoveNestedDirectories(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1)
	fsys, mounts := c.Client(), []string{c.MountForeground().Dir, c.MountForeground().Dir}
	const rounds = 12
	stalls := 0
	for round := range rounds {
		dir := fmt.Sprint("/", round, "/dir")
		mustSucceed(t, fsys.MkdirAll(dir+"/a", 0o755), fsys.Mkdir(dir+"/b", 0o755))
		for i := range 4 {
			_, _ = os.Lstat(mounts[i/2] + dir + "/a")
		}
		mustSucceed(t, syscall.Rmdir(mounts[0]+dir+"/b"))
		start := time.Now()
		removals, ctx := errgroup.WithContext(t.Context())
		removals.Go(func() error { return syscall.Rmdir(mounts[0] + dir + "/a") })
		for _, m := range mounts {
			removals.Go(func() error {
				for syscall.Rmdir(m+dir) == syscall.ENOTEMPTY && ctx.Err() == nil {
				}
				return nil
			})
		}
		mustSucceed(t, removals.Wait())
		if time.Since(start) > 2*time.Second {
			stalls++
		}
	}
	if stalls >= rounds/3 {
		t.Errorf("%d of %d rounds stalled", stalls, rounds)
	}
}

func TestTwoMountsRemoveOneTree(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1)
	fsys := c.Client()
	for i := range 80 {
		dir := fmt.Sprintf("/tree/%02d/%d", i/4, i)
		mustSucceed(t, fsys.MkdirAll(dir, 0o755), fsys.WriteFile(dir+"/a", nil, 0o644),
			fsys.WriteFile(dir+"/b", nil, 0o644))
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute) // a stall in each would take several
	defer cancel()
	var removals errgroup.Group
	for _, m := range []string{c.MountForeground().Dir, c.MountForeground().Dir} {
		removals.Go(exec.CommandContext(ctx, "rm", "-rf", m+"/tree").Run)
	}
	mustSucceed(t, removals.Wait())
	if out := c.Run("ls", "/"); out != "" {
		t.Errorf("left after rm -rf: %s", out)
	}
}

// Symbolic links, ACLs and extended attributes are served locally, until another client changes them.
func TestCachedLinksAndXattrs(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1)
	a, b := c.MountForeground().Dir, c.MountForeground().Dir
	mustSucceed(t, os.WriteFile(b+"/f", nil, 0o644), os.Symlink("f", b+"/link"),
		syscall.Setxattr(b+"/f", "user.k", []byte("old"), 0))
	read := func(want string) {
		t.Helper()
		value := make([]byte, 8)
		n, err := syscall.Getxattr(a+"/link", "user.k", value)
		if _, missing := syscall.Getxattr(a+"/link", "system.posix_acl_access", value[n:n]); err != nil ||
			string(value[:n]) != want || missing != syscall.ENODATA {
			t.Fatalf("got %q, %v and %v, want %q", value, err, missing, want)
		}
	}
	mustSucceed(t, exec.Command("sync", b+"/f").Run())
	before := countRPCs(c, "meta.")
	for range 1000 {
		read("old")
	}
	if now := countRPCs(c,
		"meta."); now["meta.lookup"]+now["meta.xattr"]-before["meta.lookup"]-before["meta.xattr"] > 200 {
		t.Errorf("RPCs went from %v to %v", before, now)
	}
	mustSucceed(t, syscall.Setxattr(b+"/f", "user.k", []byte("new"), 0))
	read("new")
}

// A file that was opened without an RPC outlives its last link, even if the mount is paused before it
// can report the open.
func TestLocalOpenPinsFile(t *testing.T) {
	NeedMount(t)
	if RunInOwnProcess(t) {
		return
	}
	c := Up(t, 1, "BENCHFS_CLUSTER_SESSION_TIMEOUT=60s")
	fsys, m := c.Client(), c.MountForeground()
	mustSucceed(t, fsys.WriteFile("/f", []byte("data"), 0o644), fsys.Sync())
	var f *os.File
	for try, local := 0, false; !local; try++ {
		_, err := os.Stat(m.Dir + "/f")
		before := countRPCs(c, "meta.lookup")["meta.lookup"]
		mustSucceed(t, err)
		f, err = os.Open(m.Dir + "/f")
		mustSucceed(t, err, m.Process.Signal(syscall.SIGSTOP))
		local = countRPCs(c, "meta.lookup")["meta.lookup"] == before
		if !local {
			mustSucceed(t, m.Process.Signal(syscall.SIGCONT), f.Close())
			time.Sleep(time.Second)
			if try == 10 {
				t.Fatal("every open needs an RPC")
			}
		}
	}
	defer f.Close()
	err := fsys.Remove("/f")
	time.Sleep(3 * time.Second) // garbage collection runs every second
	mustSucceed(t, m.Process.Signal(syscall.SIGCONT), err)
	time.Sleep(3 * time.Second)
	if data, err := io.ReadAll(f); err != nil || string(data) != "data" {
		t.Errorf("read %q, %v", data, err)
	}
}

// A scan of a directory prefetches the next files, but does not return what another client has changed since.
func TestSmallFilePrefetch(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1)
	const files = 40
	fsys, name := c.Client(), func(i int) string { return fmt.Sprintf("/%02d", i) }
	for i := range files {
		mustSucceed(t, fsys.WriteFile(name(i), []byte("old"), 0o644))
	}
	mustSucceed(t, fsys.Sync())
	dir, reads := c.MountForeground().Dir, 0
	read := func(want string) {
		t.Helper()
		if data, err := os.ReadFile(dir + name(reads)); err != nil || string(data) != want {
			t.Fatalf("%s has %q, %v, want %q", name(reads), data, err, want)
		}
		reads++
	}
	for countRPCs(c, "chunk.read")["chunk.read_many"] == 0 {
		if _, err := os.ReadDir(dir); err != nil || reads > files/2 {
			t.Fatalf("nothing was prefetched after %d files, %v", reads, err)
		}
		read("old")
		read("old")
		read("old")
	}
	for i := reads; i < reads+2; i++ {
		f, err := fsys.OpenFile(name(i), os.O_WRONLY, 0)
		mustSucceed(t, err, writeText(f, "new"))
		defer f.Close()
		if i == reads {
			mustSucceed(t, f.Close(), fsys.Sync())
		}
	}
	read("new")
	read("new")
	read("old")
}

// Names that count up are sorted only ten at a time. The wrong guesses that follow must not end the prefetching.
func TestScanReadsInBatches(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1)
	const files = 400
	fsys, dir := c.Client(), c.MountForeground().Dir
	content := func(i int) []byte { return bytes.Repeat(fmt.Append(nil, i), 5*i+1) }
	for i := range files {
		mustSucceed(t, fsys.WriteFile(fmt.Sprint("/", i), content(i), 0o644))
	}
	mustSucceed(t, fsys.Sync())
	for i := range files {
		if data, err := os.ReadFile(fmt.Sprint(dir, "/", i)); err != nil || !bytes.Equal(data, content(i)) {
			t.Fatalf("file %d has %d other bytes, %v", i, len(data), err)
		}
	}
	if n := countRPCs(c, "chunk.read"); n["chunk.read"]+n["chunk.read_many"] > files/2 {
		t.Errorf("%v for %d files", n, files)
	}
}

// A file that was opened without an RPC can be read to its end right after its unlink, before the mount
// has reported the open.
func TestLocalOpenOfUnlinkedFile(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1)
	dir, fsys := c.MountForeground().Dir, c.Client()
	for i := range 12 {
		name := fmt.Sprint("/", i)
		mustSucceed(t, fsys.WriteFile(name, []byte("data"), 0o644), fsys.Sync())
		f, err := os.OpenFile(dir+name, []int{os.O_RDONLY, os.O_RDWR}[i%2], 0)
		mustSucceed(t, err)
		if i%4 < 2 {
			mustSucceed(t, os.Remove(dir+name))
		} else {
			mustSucceed(t, fsys.Remove(name))
		}
		if data, err := io.ReadAll(f); err != nil || string(data) != "data" {
			t.Errorf("file %d: read %q, %v", i, data, err)
		}
		mustSucceed(t, f.Close())
	}
}

// The kernel keeps a renamed file's dentry and attributes. They must be recalled, although the mount has
// no lease on the new directory.
func TestRenameIntoUnleasedDirectory(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1)
	fsys, dir := c.Client(), c.MountForeground().Dir
	for i := range 6 {
		from, to := fmt.Sprint("/from", i), fmt.Sprint("/to", i)
		mustSucceed(t, os.Mkdir(dir+from, 0o755), fsys.Mkdir(to, 0o755))
		for j := range 8 { // acquires the delegation
			mustSucceed(t, os.WriteFile(fmt.Sprint(dir, from, "/", j), []byte("old"), 0o644))
		}
		mustSucceed(t, exec.Command("sync", dir+from+"/7").Run())
		time.Sleep(50 * time.Millisecond) // the close is reported
		f, err := os.Open(dir + from + "/7")
		mustSucceed(t, err)
		_, err = f.Stat()
		mustSucceed(t, err, fsys.Mkdir(to+"/busy", 0o755), syscall.Rename(dir+from+"/7", dir+to+"/f"))
		if i%2 == 0 {
			mustSucceed(t, fsys.Rename(to+"/f", to+"/g"))
			if _, err := os.Lstat(dir + to + "/f"); !os.IsNotExist(err) {
				t.Errorf("lstat of a name that another client has removed: %v", err)
			}
		} else {
			mustSucceed(t, fsys.WriteFile(to+"/f", []byte("longer"), 0o644))
			if data, err := io.ReadAll(f); err != nil || string(data) != "longer" {
				t.Errorf("read %q, %v after another client's write", data, err)
			}
		}
		mustSucceed(t, f.Close())
	}
}

// Two mounts that append alternately need no commit for each line.
func TestRPCsOfAlternatingAppends(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	const lines = 200
	c := Up(t, 1)
	var files [2]*os.File
	for i := range files {
		var err error
		files[i], err = os.OpenFile(c.Mount()+"/log", os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
		mustSucceed(t, err)
		defer files[i].Close()
	}
	var want []byte
	before := countRPCs(c, "meta.")
	for i := range lines {
		line := fmt.Appendln(nil, "line", i)
		want = append(want, line...)
		_, err := files[i%2].Write(line)
		mustSucceed(t, err)
	}
	after := countRPCs(c, "meta.")
	if commits := after["meta.acquirewrite"] +
		after["meta.report"] - before["meta.acquirewrite"] - before["meta.report"]; commits > lines/2 {
		t.Errorf("%d commits for %d lines", commits, lines)
	}
	if got, err := c.Client().ReadFile("/log"); err != nil || string(got) != string(want) {
		t.Errorf("the log holds %q, %v", got, err)
	}
}
