package e2e

import (
	"errors"
	"math/rand/v2"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"
)

// lockFile is an owner of open file description locks.
type lockFile struct{ *os.File }

func openLockFile(t *testing.T, name string) lockFile {
	f, err := os.OpenFile(name, os.O_RDWR|os.O_CREATE, 0o644)
	mustSucceed(t, err)
	t.Cleanup(func() { _ = f.Close() })
	return lockFile{f}
}

func (f lockFile) set(kind int16, off, n int64) error {
	return unix.FcntlFlock(f.Fd(), unix.F_OFD_SETLK, &unix.Flock_t{Type: kind, Start: off, Len: n})
}

func (f lockFile) isBlocked(t *testing.T, kind int16, off, n int64) bool {
	l := unix.Flock_t{Type: kind, Start: off, Len: n}
	mustSucceed(t, unix.FcntlFlock(f.Fd(), unix.F_OFD_GETLK, &l))
	return l.Type != unix.F_UNLCK
}

// earnDelegation locks and unlocks a byte that the tests do not use otherwise, until that costs no request.
func (f lockFile) earnDelegation(t *testing.T, c *Cluster, kind int16) {
	t.Helper()
	for range 200 {
		before := countRPCs(c, "meta.lock")["meta.lock"]
		for range 10 {
			mustSucceed(t, f.set(kind, 100, 1), f.set(unix.F_UNLCK, 100, 1))
		}
		if before > 0 && countRPCs(c, "meta.lock")["meta.lock"] == before {
			return
		}
	}
	t.Fatal("every lock costs a request")
}

// Two owners on each of two mounts get the same results as on a local file, starting under a delegation.
func TestDelegatedLocksMatchLinux(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c, random := Up(t, 1), rand.New(rand.NewPCG(1, 2))
	dirs, local := []string{c.Mount(), c.Mount()}, t.TempDir()
	kinds := []int16{unix.F_RDLCK, unix.F_WRLCK, unix.F_UNLCK}
	for round := range 24 {
		var ours, linux [4]lockFile
		for i := range ours {
			name := "/" + string(rune('a'+round))
			ours[i], linux[i] = openLockFile(t, dirs[i/2]+name), openLockFile(t, local+name)
		}
		mustSucceed(t, ours[1].set(unix.F_RDLCK, 0, 4), linux[1].set(unix.F_RDLCK, 0, 4))
		ours[0].earnDelegation(t, c, kinds[round%2])
		if round%4 == 0 {
			ours[2].earnDelegation(t, c, unix.F_RDLCK)
		}
		for step := range 40 {
			i, kind := random.IntN(min(1+step/5, 4)), kinds[random.IntN(3)]
			off, n := random.Int64N(30), 1+random.Int64N(5)
			if kind != unix.F_UNLCK && random.IntN(4) == 0 {
				if got := ours[i].isBlocked(t, kind, off, n); got != linux[i].isBlocked(t, kind, off, n) {
					t.Fatalf("round %d, step %d: blocked = %t", round, step, got)
				}
			} else if got, want := ours[i].set(kind, off, n), linux[i].set(kind, off, n); got != want {
				t.Fatalf("round %d, step %d: got %v, want %v", round, step, got, want)
			}
		}
	}
}

// The leader has never heard of these locks when their session expires.
func TestDelegatedLocksAcrossExpiry(t *testing.T) {
	NeedMount(t)
	if RunInOwnProcess(t) {
		return
	}
	c := Up(t, 1, "BENCHFS_CLUSTER_SESSION_TIMEOUT=5s")
	local, remote := c.MountForeground(), c.MountForeground()
	kept, lost := openLockFile(t, local.Dir+"/kept"), openLockFile(t, local.Dir+"/lost")
	watcher, taker := openLockFile(t, remote.Dir+"/kept"), openLockFile(t, remote.Dir+"/lost")
	for _, f := range []lockFile{kept, lost} {
		f.earnDelegation(t, c, unix.F_WRLCK)
		mustSucceed(t, f.set(unix.F_WRLCK, 0, 1))
	}
	mustSucceed(t, local.Process.Signal(syscall.SIGSTOP),
		unix.FcntlFlock(taker.Fd(), unix.F_OFD_SETLKW, &unix.Flock_t{Type: unix.F_WRLCK, Len: 1}),
		local.Process.Signal(syscall.SIGCONT))
	if _, err := lost.WriteString("late"); !errors.Is(err, syscall.ESTALE) {
		t.Errorf("write under a lost lock = %v, want ESTALE", err)
	}
	mustSucceed(t, lost.set(unix.F_UNLCK, 0, 0))
	if lost.set(unix.F_WRLCK, 0, 1) != syscall.EAGAIN {
		t.Error("the lost delegation still grants locks")
	}
	if !watcher.isBlocked(t, unix.F_RDLCK, 0, 1) || watcher.isBlocked(t, unix.F_WRLCK, 1, 0) {
		t.Error("the other file's lock was not reclaimed as it was")
	}
}

// A mappedCounter is the first byte of a file, which is changed through a mapping and under a lock.
type mappedCounter struct {
	lockFile
	page []byte
}

func openCounter(t *testing.T, name string) mappedCounter {
	f := openLockFile(t, name)
	mustSucceed(t, f.Truncate(1))
	page, err := unix.Mmap(int(f.Fd()), 0, 1, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	mustSucceed(t, err)
	t.Cleanup(func() { _ = unix.Munmap(page) })
	return mappedCounter{f, page}
}

// add returns the new value.
func (m mappedCounter) add(t *testing.T, n byte) byte {
	t.Helper()
	mustSucceed(t, unix.FcntlFlock(m.Fd(), unix.F_OFD_SETLKW, &unix.Flock_t{Type: unix.F_WRLCK, Len: 1}))
	m.page[0] += n
	value := m.page[0]
	mustSucceed(t, m.set(unix.F_UNLCK, 0, 1))
	return value
}

func TestDelegationDefersMappedStores(t *testing.T) {
	NeedMount(t)
	if RunInOwnProcess(t) {
		return
	}
	c := Up(t, 1, "BENCHFS_CLUSTER_SESSION_TIMEOUT=5s")
	local := c.MountForeground()
	remote := c.MountForeground()
	mine := openCounter(t, local.Dir+"/counter")
	theirs := openCounter(t, remote.Dir+"/counter")

	const rounds = 200
	mine.earnDelegation(t, c, unix.F_WRLCK)
	for range rounds {
		mine.add(t, 1)
	}
	if got := theirs.add(t, 1); got != rounds+1 {
		t.Errorf("the other mount has counted to %d, want %d", got, rounds+1)
	}
	if n := countRPCs(c, "chunk.write")["chunk.write"]; n == 0 || n > rounds/4 {
		t.Errorf("%d unlocks have caused %d writes, want a few", rounds, n)
	}

	// The kernel may cache the file's pages a second time under its new name.
	mustSucceed(t, os.Rename(remote.Dir+"/counter", remote.Dir+"/moved"))
	moved := openCounter(t, local.Dir+"/moved")
	mine.earnDelegation(t, c, unix.F_WRLCK)
	for range 3 {
		want := mine.add(t, 1) + 1
		if got := moved.add(t, 1); got != want {
			t.Errorf("the counter is %d under its new name, want %d", got, want)
		}
	}

	// A deferred store must not replace the value of a mount that has taken the lock during a pause.
	mine.earnDelegation(t, c, unix.F_WRLCK)
	before := mine.add(t, 1)
	mustSucceed(t, local.Process.Signal(syscall.SIGSTOP))
	want := theirs.add(t, 10)
	mustSucceed(t, local.Process.Signal(syscall.SIGCONT))
	err := unix.Msync(mine.page, unix.MS_SYNC)
	if err == nil && want != before+10 {
		t.Error("msync succeeded although a store was lost")
	}
	if got := mine.add(t, 0); got != want {
		t.Errorf("the counter is %d after the pause, want the other mount's %d", got, want)
	}
}

func TestSQLiteLocksNeedNoRequests(t *testing.T) {
	NeedMount(t)
	if _, err := exec.LookPath("sqlite3"); err != nil {
		t.Skip("needs sqlite3")
	}
	t.Parallel()
	c := Up(t, 1)
	dir := c.Mount()
	for _, mode := range []string{"delete", "wal"} {
		const rows = 200 // with at least six lock calls each
		before, cmd := countRPCs(c, "meta."), exec.Command("sqlite3", "-bail", dir+"/"+mode)
		cmd.Stdin = strings.NewReader("pragma journal_mode=" + mode + "; create table t (n);\n" +
			strings.Repeat("insert into t values (1); select count(*) from t;\n", rows))
		out, err := cmd.CombinedOutput()
		if err != nil || !strings.HasSuffix(string(out), "\n200\n") {
			t.Fatalf("%s: %v: %s", mode, err, out)
		}
		counts := countRPCs(c, "meta.")
		t.Log(mode, counts)
		for _, method := range []string{"meta.lock", "meta.delegatelocks", "meta.returnlocks", "meta.lookup"} {
			if n := counts[method] - before[method]; n > rows {
				t.Errorf("%s: %d calls of %s", mode, n, method)
			}
		}
	}
}
