package e2e

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// The tests in this file must not call t.Parallel; see RunInOwnProcess.

func openMounted(t *testing.T, dir, name string, flag int) *os.File {
	t.Helper()
	f, err := os.OpenFile(filepath.Join(dir, name), os.O_CREATE|flag, 0o644)
	mustSucceed(t, err)
	t.Cleanup(func() { _ = f.Close() })
	return f
}

func writeAt(f *os.File, p []byte, off int) error {
	_, err := f.WriteAt(p, int64(off))
	return err
}

func wantContents(t *testing.T, dir, name, want string) {
	t.Helper()
	if got, err := os.ReadFile(filepath.Join(dir, name)); err != nil || string(got) != want {
		t.Errorf("%s holds %d bytes, %.40q, %v; want %d bytes, %.40q", name, len(got), got, err, len(want), want)
	}
}

// measureRPCs returns the requests that fn causes, apart from periodic ones, and their sum.
func measureRPCs(c *Cluster, fn func()) (counts map[string]int, total int) {
	before := countRPCs(c, "")
	fn()
	counts = countRPCs(c, "")
	for method := range counts {
		isFileRPC := strings.HasPrefix(method, "meta.") || strings.HasPrefix(method, "chunk.")
		counts[method] -= before[method]
		if counts[method] == 0 || !isFileRPC || method == "meta.stream" ||
			method == "meta.keepalive" {
			delete(counts, method)
		}
		total += counts[method]
	}
	return counts, total
}

func TestWriteBackCosts(t *testing.T) {
	NeedMount(t)
	c := Up(t, 1)
	dir, page := c.Mount(), make([]byte, 4096)
	log := openMounted(t, dir, "log", os.O_WRONLY|os.O_APPEND)
	const lines = 2000
	if counts, total := measureRPCs(c, func() {
		for range lines {
			mustSucceed(t, writeText(log, "line\n"))
		}
		mustSucceed(t, log.Close())
	}); total > lines/20 {
		t.Errorf("%d appended lines: %v", lines, counts)
	}
	const files = 200 // enough for async creates
	if counts, _ := measureRPCs(c, func() {
		for i := range files {
			f := openMounted(t, dir, fmt.Sprint(i), os.O_WRONLY)
			mustSucceed(t, writeText(f, "one"), writeText(f, strings.Repeat("two", 9000)),
				writeText(f, "three"), f.Close())
		}
	}); counts["chunk.write"]+counts["chunk.write_many"] > files/2 {
		t.Errorf("%d small files: %v", files, counts)
	}
	db := openMounted(t, dir, "db", os.O_RDWR)
	mustSucceed(t, writeAt(db, make([]byte, 8<<20), 0), writeAt(db, page, 0), db.Sync())
	const writes = 1000
	if counts, total := measureRPCs(c, func() {
		for range writes {
			mustSucceed(t, writeAt(db, page, rand.IntN(2048)*4096))
		}
		mustSucceed(t, db.Sync())
	}); total > writes/20 {
		t.Errorf("%d random overwrites: %v", writes, counts)
	}
	const syncs = 50
	if counts, total := measureRPCs(c, func() {
		for i := range syncs {
			mustSucceed(t, writeAt(db, page, i*8192), db.Sync())
		}
	}); counts["chunk.write"] != syncs || total > syncs+2 { // the reports of the small files may be late
		t.Errorf("%d overwrites with fsync: %v", syncs, counts)
	}
}

// Writes that must be on the nodes when they return are, and others get there without a close.
func TestKilledMountKeepsFlushedWrites(t *testing.T) {
	NeedMount(t)
	if RunInOwnProcess(t) {
		return
	}
	c := Up(t, 1)
	back, through, synchronous := c.MountForeground(), c.MountForeground("-o", "write_through"),
		c.MountForeground("-o", "sync")
	write := func(m *Mount, name string, flag int) *os.File {
		f := openMounted(t, m.Dir, name, os.O_WRONLY|flag)
		mustSucceed(t, writeText(f, name))
		return f
	}
	write(back, "aged", 0)
	waitFor(t, "the background flush", func() bool { return countRPCs(c, "chunk.write")["chunk.write"] == 1 })
	mustSucceed(t, write(back, "closed", 0).Close(), write(back, "synced", 0).Sync())
	lock := int(openMounted(t, back.Dir, "lock", os.O_RDWR).Fd())
	mustSucceed(t, unix.Flock(lock, unix.LOCK_EX))
	write(back, "unlocked", 0)
	mustSucceed(t, unix.Flock(lock, unix.LOCK_UN))
	write(back, "dsync", syscall.O_DSYNC)
	write(back, "direct", syscall.O_DIRECT)
	write(through, "through", 0)
	write(synchronous, "sync", 0)
	for _, m := range []*Mount{back, through, synchronous} {
		mustSucceed(t, m.Process.Kill())
		<-m.Exited
		mustSucceed(t, m.Detach())
	}
	fsys := c.Client()
	for _, name := range []string{"aged", "closed", "synced", "unlocked", "dsync", "direct", "through", "sync"} {
		if got, err := fsys.ReadFile("/" + name); err != nil || string(got) != name {
			t.Errorf("%s holds %q, %v", name, got, err)
		}
	}
}

// An fsync after an overwrite commits nothing, so the mtime depends on size recovery.
func TestKilledMountKeepsMtimeOfSyncedOverwrite(t *testing.T) {
	NeedMount(t)
	if RunInOwnProcess(t) {
		return
	}
	c := Up(t, 1)
	m, fsys, past := c.MountForeground(), c.Client(), time.Unix(1000, 0)
	mustSucceed(t, fsys.WriteFile("/f", []byte("old"), 0o644), fsys.Chtimes("/f", past, past))
	f := openMounted(t, m.Dir, "f", os.O_WRONLY)
	mustSucceed(t, writeText(f, "new"), f.Sync(), f.Chmod(0o600), f.Sync(), m.Process.Kill())
	<-m.Exited
	mustSucceed(t, m.Detach())
	if info, err := fsys.Stat("/f"); err != nil || !info.ModTime().After(past) {
		t.Errorf("Stat = %v, %v; want the mtime of the overwrite", info, err)
	}
}

func TestStoppedMountFlushes(t *testing.T) {
	NeedMount(t)
	if RunInOwnProcess(t) {
		return
	}
	c := Up(t, 1)
	m := c.MountForeground()
	f, lines := openMounted(t, m.Dir, "log", os.O_WRONLY|os.O_APPEND), 0
	mustSucceed(t, m.Process.Signal(syscall.SIGTERM))
	for ; writeText(f, "line\n") == nil; lines++ {
		time.Sleep(time.Millisecond)
	}
	<-m.Exited
	if got, err := c.Client().ReadFile("/log"); err != nil || len(got) < lines*len("line\n") {
		t.Errorf("%d bytes after %d lines, %v", len(got), lines, err)
	}
}

// Random writes match a model, on their own mount and through a descriptor that another has open.
func TestBufferedWritesAreVisible(t *testing.T) {
	NeedMount(t)
	if RunInOwnProcess(t) {
		return
	}
	c := Up(t, 3, "BENCHFS_STORAGE_REPLICAS=3", "BENCHFS_STORAGE_CHUNK_SIZE=65536")
	local, remote := c.Mount(), c.Mount("-o", "cache=direct")
	r := rand.New(rand.NewPCG(1, 1))
	for round := range 12 {
		name, model := fmt.Sprint(round), []byte{}
		f := openMounted(t, local, name, os.O_RDWR)
		reader := openMounted(t, local, name, os.O_RDONLY)
		for step := range 4 {
			for range 100 {
				p := bytes.Repeat([]byte{byte(1 + r.IntN(255))}, 1+r.IntN(20_000))
				off := []int{len(model), r.IntN(len(model) + 1), len(model) + r.IntN(9000)}[r.IntN(1+round%3)]
				model = append(model, make([]byte, max(off+len(p)-len(model), 0))...)
				copy(model[off:], p)
				mustSucceed(t, writeAt(f, p, off))
			}
			got := make([]byte, len(model)+1)
			if n, err := reader.ReadAt(got, 0); err != io.EOF || !bytes.Equal(got[:n], model) {
				t.Fatalf("round %d, step %d: read %d of %d bytes, %v, or wrong data", round, step, n, len(model), err)
			}
			if step == round%4 {
				mustSucceed(t, writeAt(f, []byte{1}, 0))
				model[0], reader = 1, openMounted(t, remote, name, os.O_RDONLY)
				mustSucceed(t, writeAt(f, []byte{2}, 1))
				model[1] = 2
				if _, err := reader.ReadAt(got[:2], 0); err != nil || !bytes.Equal(got[:2], model[:2]) {
					t.Fatalf("round %d: the other mount reads %v, %v", round, got[:2], err)
				}
			}
		}
	}
	c.Run("fsck")
}

// The leader has not heard yet of a reader that opened the file under a lease.
func TestLocalOpenSeesOverwrite(t *testing.T) {
	NeedMount(t)
	c := Up(t, 1)
	local, remote, got := c.Mount(), c.Mount("-o", "cache=direct"), make([]byte, 3)
	for i := range 10 {
		name := fmt.Sprint(i)
		mustSucceed(t, c.Client().WriteFile("/"+name, []byte("old"), 0o644))
		reader, err := os.Open(filepath.Join(remote, name))
		mustSucceed(t, err, writeAt(openMounted(t, local, name, os.O_WRONLY), []byte("new"), 0))
		if _, err := reader.ReadAt(got, 0); err != nil || string(got) != "new" {
			t.Errorf("read = %q, %v", got, err)
		}
		mustSucceed(t, reader.Close())
	}
}

func TestBufferedWritesKeepTheirTimes(t *testing.T) {
	NeedMount(t)
	c := Up(t, 1)
	local, remote, past := c.Mount(), c.Mount(), time.Unix(1000, 0)
	f := openMounted(t, local, "f", os.O_WRONLY)
	mustSucceed(t, writeText(f, strings.Repeat("x", 10_000)))
	var before, after unix.Stat_t
	mustSucceed(t, unix.Fstat(int(f.Fd()), &before), unix.Stat(filepath.Join(remote, "f"), &after))
	if before.Size != 10_000 || before.Blocks != after.Blocks || before.Mtim != after.Mtim {
		t.Errorf("before the flush: %+v\nafter it: %+v", before, after)
	}
	g := openMounted(t, local, "g", os.O_WRONLY)
	mustSucceed(t, writeText(g, "x"), os.Chtimes(g.Name(), past, past), g.Close())
	if info, err := os.Stat(filepath.Join(remote, "g")); err != nil || !info.ModTime().Equal(past) {
		t.Errorf("after write, utimensat and close: %v, %v", info, err)
	}
}

// A flush that outlasts the recall timeout delays the reader instead of hiding data from it.
func TestSlowFlushKeepsDelegation(t *testing.T) {
	NeedMount(t)
	if RunInOwnProcess(t) {
		return
	}
	c := Up(t, 1, "BENCHFS_FAILPOINTS=chunk.data.before-write=1*sleep(6s)")
	local, remote, text := c.Mount(), c.Mount(), strings.Repeat("x", 8192)
	mustSucceed(t, writeText(openMounted(t, local, "f", os.O_WRONLY), text))
	wantContents(t, remote, "f", text)
	if counts := countRPCs(c, "chunk.fence"); len(counts) > 0 {
		t.Errorf("the delegation was revoked: %v", counts)
	}
}

func TestFlushReportsFullDisk(t *testing.T) {
	NeedMount(t)
	c := Up(t, 1, "BENCHFS_FAILPOINTS=chunk.data.before-write=4*error(ENOSPC)") // a node tries each write twice
	dir, text := c.Mount(), strings.Repeat("x", 8192)
	wantFull := func(call string, err error) {
		t.Helper()
		if !errors.Is(err, syscall.ENOSPC) {
			t.Errorf("%s: %v, want ENOSPC", call, err)
		}
	}
	f := openMounted(t, dir, "closed", os.O_WRONLY)
	mustSucceed(t, writeText(f, text))
	fd, err := unix.Dup(int(f.Fd()))
	mustSucceed(t, err)
	wantFull("close of a duplicate", unix.Close(fd))
	wantFull("close", f.Close())
	wantContents(t, dir, "closed", "")

	f = openMounted(t, dir, "log", os.O_WRONLY|os.O_APPEND)
	mustSucceed(t, writeText(f, text))
	wantContents(t, dir, "log", "") // flushes
	wantFull("next write", writeText(f, "lost"))
	wantFull("fsync", f.Sync())
	mustSucceed(t, writeText(f, "kept"), f.Sync(), f.Close())
	wantContents(t, dir, "log", "kept")
}

// A mount is paused with buffered appends, until its delegations are revoked or its session expires.
func TestPausedMountWithBufferedWrites(t *testing.T) {
	NeedMount(t)
	if RunInOwnProcess(t) {
		return
	}
	for _, fault := range []string{"revoked", "expired", "lost lock"} {
		t.Run(fault, func(t *testing.T) {
			timeout := map[bool]string{true: "60s", false: "5s"}[fault == "revoked"]
			c := Up(t, 1, "BENCHFS_CLUSTER_SESSION_TIMEOUT="+timeout)
			t.Setenv("BENCHFS_FAILPOINTS", "mount.buffer.age=error(EAGAIN)")
			m, other := c.MountForeground(), c.Client()
			lock := openMounted(t, m.Dir, "lock", os.O_RDWR)
			if fault == "lost lock" {
				mustSucceed(t, unix.Flock(int(lock.Fd()), unix.LOCK_EX))
			}
			kept, taken := openMounted(t, m.Dir, "kept", os.O_WRONLY|os.O_APPEND),
				openMounted(t, m.Dir, "taken", os.O_WRONLY|os.O_APPEND)
			pin := openMounted(t, m.Dir, "pin", os.O_RDWR)
			mustSucceed(t, writeText(pin, "x"), os.Remove(pin.Name()), pin.Sync())
			remoteLock := openMounted(t, c.Mount(), "lock", os.O_RDWR)
			mustSucceed(t, writeText(kept, "mine"), writeText(taken, "mine"), m.Process.Signal(syscall.SIGSTOP))
			defer func() { _ = m.Process.Signal(syscall.SIGCONT) }()
			// the signal is asynchronous
			mustSucceed(t, unix.Waitid(unix.P_PID, m.Process.Pid, &unix.Siginfo{}, unix.WSTOPPED, nil))
			seen, err := other.ReadFile("/kept")
			mustSucceed(t, err, other.WriteFile("/taken", []byte("theirs"), 0o644))
			if fault != "revoked" {
				waitFor(t, "the session to expire", func() bool { return len(countRPCs(c, "chunk.remove")) > 0 })
				mustSucceed(t, unix.Flock(int(remoteLock.Fd()), unix.LOCK_EX))
			}
			mustSucceed(t, m.Process.Signal(syscall.SIGCONT))
			if len(seen) > 0 {
				t.Fatalf("%q was flushed before the pause", seen)
			}
			want, keptErr, takenErr := "mine", kept.Close(), taken.Close()
			if fault == "lost lock" {
				want = ""
			}
			if takenErr == nil || (keptErr == nil) != (want != "") {
				t.Errorf("close of the untouched file: %v; of the overwritten one: %v", keptErr, takenErr)
			}
			for name, want := range map[string]string{"/kept": want, "/taken": "theirs"} {
				if got, err := other.ReadFile(name); err != nil || string(got) != want {
					t.Errorf("%s holds %q, %v; want %q", name, got, err, want)
				}
			}
		})
	}
}

// A writer that outruns a stalled disk is held back.
func TestWriteBufferIsBounded(t *testing.T) {
	NeedMount(t)
	if RunInOwnProcess(t) {
		return
	}
	c := Up(t, 1, "BENCHFS_FAILPOINTS=chunk.data.before-write=1*sleep(3s)")
	m, block := c.MountForeground(), make([]byte, 1<<20)
	f := openMounted(t, m.Dir, "f", os.O_WRONLY)
	for i := range 256 {
		mustSucceed(t, writeAt(f, block, i<<20))
	}
	mustSucceed(t, f.Close())
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", m.Process.Pid))
	_, peak, _ := strings.Cut(string(status), "VmHWM:")
	var kiB int
	if _, scanErr := fmt.Sscan(peak, &kiB); err != nil || scanErr != nil || kiB > 160<<10 && !raceEnabled {
		t.Errorf("peak RSS of the mount: %d KiB, %v, %v", kiB, err, scanErr)
	}
}
