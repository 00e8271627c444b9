package e2e

import (
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/test/sandbox"
)

// upgradeMount hands the mount on dir over to the cluster's current benchfs, and returns the new process.
func upgradeMount(t *testing.T, c *Cluster, dir string) (pid int) {
	t.Helper()
	words := strings.Fields(c.Run("mount", "--upgrade", dir))
	pid, err := strconv.Atoi(words[len(words)-1])
	mustSucceed(t, err)
	if program, err := os.Readlink(fmt.Sprintf("/proc/%d/exe", pid)); err != nil ||
		program != filepath.Join(c.bin, "benchfs") {
		t.Fatalf("process %d runs %q, %v", pid, program, err)
	}
	return pid
}

// startLockWaiter returns a process that is blocked in flock(2) on the mount.
func startLockWaiter(t *testing.T, name string) *exec.Cmd {
	t.Helper()
	cmd := exec.Command("flock", name, "true")
	mustSucceed(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Process.Kill() })
	waitFor(t, "flock to block", func() bool {
		call, _ := os.ReadFile(fmt.Sprintf("/proc/%d/syscall", cmd.Process.Pid))
		return strings.HasPrefix(string(call), fmt.Sprint(unix.SYS_FLOCK, " "))
	})
	return cmd
}

// Each of these prepares some state in the mount on dir, and returns a check for after the hand-over.
// other is a second mount.
var handOverChecks = map[string]func(t *testing.T, dir, other string) (check func()){
	"buffered writes": func(t *testing.T, dir, other string) func() {
		f := openMounted(t, dir, "log", os.O_WRONLY|os.O_APPEND)
		mustSucceed(t, writeText(f, "before "))
		return func() {
			mustSucceed(t, writeText(f, "after"), f.Sync())
			wantContents(t, other, "log", "before after")
			mustSucceed(t, f.Close())
		}
	},
	"unlinked files": func(t *testing.T, dir, _ string) func() {
		mustSucceed(t, os.WriteFile(dir+"/read", []byte("old"), 0o644))
		r, w := openMounted(t, dir, "read", os.O_RDONLY|unix.O_DIRECT), openMounted(t, dir, "written", os.O_RDWR)
		mustSucceed(t, writeText(w, "o"), os.Remove(r.Name()), os.Remove(w.Name()))
		return func() {
			mustSucceed(t, writeText(w, "ld"))
			for _, f := range []*os.File{r, w} {
				if got, err := io.ReadAll(io.NewSectionReader(f, 0, 10)); err != nil || string(got) != "old" {
					t.Errorf("%s holds %q, %v", f.Name(), got, err)
				}
				mustSucceed(t, f.Close())
			}
		}
	},
	"directory cursor": func(t *testing.T, dir, _ string) func() {
		const files = 600 // more than one getdents(2) returns
		sh(t, dir, fmt.Sprint("mkdir many; cd many; seq ", files, " | xargs touch"))
		d, err := os.Open(dir + "/many")
		mustSucceed(t, err)
		first, err := d.Readdirnames(10)
		mustSucceed(t, err, os.Remove(dir+"/many/"+first[0])) // shifts the offsets of a new listing
		return func() {
			rest, err := d.Readdirnames(0)
			mustSucceed(t, err, d.Close())
			if all := slices.Sorted(slices.Values(append(first, rest...))); len(all) != files ||
				len(slices.Compact(all)) != files {
				t.Errorf("listed %d names, want %d different ones", len(all), files)
			}
		}
	},
	"locks": func(t *testing.T, dir, other string) func() {
		f, g := openMounted(t, dir, "locked", os.O_RDWR), openMounted(t, other, "locked", os.O_RDWR)
		lockRange := func(f *os.File) error {
			return unix.FcntlFlock(f.Fd(), unix.F_OFD_SETLK, &unix.Flock_t{Type: unix.F_WRLCK, Len: 1})
		}
		mustSucceed(t, unix.Flock(int(f.Fd()), unix.LOCK_EX), lockRange(f))
		waiter, killed := startLockWaiter(t, f.Name()), startLockWaiter(t, f.Name())
		return func() {
			if a, b := unix.Flock(int(g.Fd()), unix.LOCK_SH|unix.LOCK_NB), lockRange(g); a != unix.EAGAIN ||
				b != unix.EAGAIN {
				t.Errorf("locking from another mount: %v and %v, want EAGAIN", a, b)
			}
			mustSucceed(t, killed.Process.Kill())
			_ = killed.Wait() // returns only if the interrupt reaches the request
			mustSucceed(t, f.Close(), waiter.Wait())
			waitFor(t, "the close to release the range", func() bool { return lockRange(g) == nil })
			mustSucceed(t, g.Close())
		}
	},
	"mapped page": func(t *testing.T, dir, other string) func() {
		f := openMounted(t, dir, "mapped", os.O_RDWR)
		mustSucceed(t, writeText(f, "abc"))
		page, err := unix.Mmap(int(f.Fd()), 0, 3, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
		mustSucceed(t, err)
		page[0] = 'A'
		return func() {
			g := openMounted(t, other, "mapped", os.O_WRONLY)
			mustSucceed(t, writeAt(g, []byte("C"), 2), g.Close(), unix.Msync(page, unix.MS_SYNC),
				unix.Munmap(page), f.Close())
			wantContents(t, other, "mapped", "AbC") // only the modified byte is written back
		}
	},
	"leased names": func(t *testing.T, dir, other string) func() {
		sh(t, dir, "mkdir leased; touch leased/gone leased/changed")
		stat := func() string {
			return sh(t, dir, "stat -c '%n %a' leased/changed leased/gone leased/new 2>/dev/null; true")
		}
		stat()
		return func() {
			sh(t, other+"/leased", "umask 77; mv gone new; chmod 600 new; chmod 400 changed")
			if got := stat(); got != "leased/changed 400\nleased/new 600\n" {
				t.Errorf("after changes through another mount:\n%s", got)
			}
		}
	},
}

// exerciseHandOver calls upgrade between the two halves of each check, and then deletes all files.
func exerciseHandOver(t *testing.T, c *Cluster, dir, other string, upgrade func()) {
	var checks []func()
	for _, name := range []string{
		"directory cursor", "unlinked files", "locks", "mapped page", "buffered writes", "leased names",
	} {
		checks = append(checks, handOverChecks[name](t, dir, other))
	}
	upgrade()
	for _, check := range slices.Backward(checks) { // the leases are the first to expire
		check()
	}
	sh(t, dir, "rm -r ./*")
	fs := c.Client()
	waitFor(t, "the leader to learn that all files are closed, and collect them", func() bool {
		time.Sleep(50 * time.Millisecond)
		return nodeStatus(t, fs, 0).Chunks == 0
	})
}

func TestMountHandOver(t *testing.T) {
	t.Parallel()
	NeedMount(t)
	c := Up(t, 1)
	c.Run("mkdir", "/sub")
	logs := t.TempDir()
	m := c.MountForeground("--subdir", "/sub", "--log", logs+"/log")
	c.env = append(c.env, "BENCHFS_FAILPOINTS=mount.take-over.restored=kill")
	doomed := c.Mount("--subdir", "/sub") // its successors die at the last moment
	refuse := func(dir, want string) {
		t.Helper()
		if _, errs, code := c.Try("mount", "--upgrade", dir); code != 1 || !strings.Contains(errs, want) {
			t.Fatalf("upgrade of %s: exit %d, want %q: %s", dir, code, want, errs)
		}
	}
	refuse(logs, "not a BenchFS mount")
	exerciseHandOver(t, c, doomed, m.Dir, func() { refuse(doomed, "did not respond") })

	var pid int
	exerciseHandOver(t, c, m.Dir, doomed, func() {
		mustSucceed(t, os.Rename(logs, logs+".away"))
		refuse(m.Dir, "the new process failed: cannot open '"+logs)
		mustSucceed(t, os.Rename(logs+".away", logs))
		upgradeMount(t, c, m.Dir)
		pid = upgradeMount(t, c, m.Dir)
	})
	t.Run("unprivileged", func(t *testing.T) { testUnprivilegedHandOver(t, c, m.Dir) })

	mustSucceed(t, m.Process.Signal(syscall.SIGTERM)) // the first process still stands for the mount
	<-m.Exited
	if err := syscall.Kill(pid, 0); m.Status != 0 || m.IsMounted() || !errors.Is(err, syscall.ESRCH) {
		t.Errorf("after SIGTERM: exit %d, mounted: %v, signal to the last process: %v", m.Status, m.IsMounted(), err)
	}
}

// The session is not renewed during a hand-over, so a successor that hangs must be given up in time.
func TestStalledHandOverKeepsSession(t *testing.T) {
	t.Parallel()
	NeedMount(t)
	c := Up(t, 1, "BENCHFS_CLUSTER_SESSION_TIMEOUT=7s")
	c.env = append(c.env, "BENCHFS_FAILPOINTS=mount.take-over.restored=sleep(1h)")
	dir := c.Mount()
	check := handOverChecks["unlinked files"](t, dir, "")
	if _, errs, code := c.Try("mount", "--upgrade", dir); code != 1 || !strings.Contains(errs, "did not respond") {
		t.Fatalf("exit %d: %s", code, errs)
	}
	check()
}

// testUnprivilegedHandOver checks that a user can upgrade an own mount, but not root's. Nor can UID 0
// without capabilities, as in a container that shares the host's network.
func testUnprivilegedHandOver(t *testing.T, c *Cluster, rootsMount string) {
	sandbox.NeedRoot(t, "create a mount namespace")
	if out, err := exec.Command("unshare", "--mount", "setpriv", "fusermount3", "-V").CombinedOutput(); err != nil {
		t.Skipf("needs a mount namespace, setpriv and fusermount3: %v: %s", err, out)
	}
	confined := exec.Command("setpriv", "--bounding-set=-all", "--inh-caps=-all", c.bin+"/benchfs", "mount",
		"--upgrade", rootsMount)
	if out, err := confined.CombinedOutput(); err == nil || !strings.Contains(string(out), "fewer privileges") {
		t.Errorf("upgrade by root without capabilities: %v: %s", err, out)
	}
	const asRoot = `mount -t tmpfs none /dev; mknod -m 666 /dev/null c 1 3; mknod -m 666 /dev/fuse c 10 229
		mkdir -p /dev/home/mnt /dev/home/roots; cd /dev/home; cp "$1/benchfs" "$2/secret" .; chown -R 65534 .
		mount --bind "$3" roots
		exec setpriv --reuid 65534 --regid 65534 --clear-groups sh -ec "$4"`
	const asUser = `./benchfs mount mnt; trap './benchfs umount --lazy mnt' EXIT
		exec 9>mnt/public/file; echo before >&9
		./benchfs mount --upgrade mnt >/dev/null
		echo after >&9; cat mnt/public/file
		! ./benchfs mount --upgrade roots`
	c.Run("mkdir", "/public")
	c.Run("chmod", "777", "/public")
	cmd := exec.Command("unshare", "--mount", "sh", "-ec", asRoot, "sh", c.bin, c.Dir, rootsMount, asUser)
	cmd.Env = []string{"PATH=" + os.Getenv("PATH"), "BENCHFS_SERVER=" + c.Servers[0], "BENCHFS_SECRET_FILE=secret"}
	if out, err := cmd.CombinedOutput(); err != nil || !strings.HasPrefix(string(out), "before\nafter\n") ||
		!strings.Contains(string(out), "only root and the user") {
		t.Errorf("%v\n%s", err, out)
	}
}
