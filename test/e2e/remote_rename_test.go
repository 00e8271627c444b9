package e2e

import (
	"errors"
	"fmt"
	"os"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
)

// These tests cover names that another mount has changed. test/campaigns/nsoracle does so with generated programs.

func TestOneWorkerClaimsEachTask(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1)
	mounts := []string{c.Mount(), c.Mount(), c.Mount()}
	mustSucceed(t, os.Mkdir(mounts[0]+"/todo", 0o755), os.Mkdir(mounts[0]+"/running", 0o755))

	// Tasks are files or directories, and are renamed within their directory or into another.
	var wins [120]atomic.Int32
	targets := []string{"%s/running/%d", "%s/todo/%d.running"}
	for task := range wins {
		name := fmt.Sprint(mounts[0], "/todo/", task)
		if task%3 == 0 {
			mustSucceed(t, os.Mkdir(name, 0o755))
		} else {
			mustSucceed(t, os.WriteFile(name, nil, 0o644))
		}
	}

	// All workers start on each task together. Otherwise one would get ahead, and they would rarely race.
	for task := range wins {
		var workers sync.WaitGroup
		for _, mount := range append(mounts, mounts...) {
			workers.Go(func() {
				err := syscall.Rename(fmt.Sprint(mount, "/todo/", task), fmt.Sprintf(targets[task%2], mount, task))
				if err == nil {
					wins[task].Add(1)
				} else if err != syscall.ENOENT {
					t.Errorf("rename of task %d = %v, want success or ENOENT", task, err)
				}
			})
		}
		workers.Wait()
		if n := wins[task].Load(); n != 1 {
			t.Errorf("task %d was claimed %d times", task, n)
		}
	}
}

// The dentry of an open directory outlives any invalidation, and the kernel cannot move it during a rename.
func TestRemotelyMovedDirectoryInUse(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1)
	local, remote := c.Mount(), c.Mount()
	mustSucceed(t, os.MkdirAll(local+"/a/d", 0o755), os.Mkdir(local+"/b", 0o755))
	dir, err := os.OpenRoot(local + "/a/d")
	mustSucceed(t, err)
	defer dir.Close()
	mustSucceed(t, syscall.Rename(remote+"/a/d", remote+"/b/d"), syscall.Rename(local+"/b/d", local+"/d"))

	// The descriptor and the new path must show each other's changes at once.
	for range 10 {
		mustSucceed(t, dir.WriteFile("f", nil, 0o644))
		_, err = dir.Stat("f")
		mustSucceed(t, err, os.Remove(local+"/d/f"))
		if _, err := dir.Stat("f"); !errors.Is(err, syscall.ENOENT) {
			t.Fatalf("stat of a file that was removed through the new path = %v, want ENOENT", err)
		}
	}
}

// Pages and pipes belong to the kernel's inode, so the new name must lead to the one that is in use.
func TestRemotelyRenamedFilesStayShared(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1)
	local, remote := c.Mount(), c.Mount()
	open := func(name string, flags int) int {
		fd, err := syscall.Open(local+name, flags|syscall.O_CLOEXEC, 0)
		mustSucceed(t, err)
		t.Cleanup(func() { _ = syscall.Close(fd) })
		return fd
	}
	mapFile := func(name string) []byte {
		page, err := syscall.Mmap(open(name, syscall.O_RDWR), 0, 1, syscall.PROT_WRITE, syscall.MAP_SHARED)
		mustSucceed(t, err)
		t.Cleanup(func() { _ = syscall.Munmap(page) })
		return page
	}
	mustSucceed(t, os.WriteFile(local+"/file", []byte{0}, 0o644))

	first := mapFile("/file")
	mustSucceed(t, syscall.Rename(remote+"/file", remote+"/file2"))
	second := mapFile("/file2")
	first[0] = 7
	if second[0] != 7 {
		t.Error("a mapping of the new name does not show a store through the old one")
	}

	// Without a reader, the second open fails with ENXIO. The mount tracks the kernel's retries by thread, and the one
	// for the first FIFO must not count for the next.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	for _, name := range []string{"/fifo", "/pipe"} {
		mustSucceed(t, syscall.Mkfifo(local+name, 0o644))
		open(name, syscall.O_RDONLY|syscall.O_NONBLOCK)
		mustSucceed(t, syscall.Rename(remote+name, remote+name+"2"))
		open(name+"2", syscall.O_WRONLY|syscall.O_NONBLOCK)
	}
}

// After a lookup of its new name, a directory that is in use must have its new path, and the same locks.
func TestDirectoryInUseFollowsRemoteMove(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1)
	local, remote := c.Mount(), c.Mount()
	mustSucceed(t, os.Mkdir(remote+"/parent", 0o755))
	for _, target := range []string{"/renamed", "/parent/moved"} {
		mustSucceed(t, os.Mkdir(remote+"/d", 0o755))
		dir, err := os.Open(local + "/d")
		mustSucceed(t, err)
		defer dir.Close()
		readPath := func() string {
			path, err := os.Readlink(fmt.Sprint("/proc/self/fd/", dir.Fd()))
			mustSucceed(t, err)
			return path
		}
		mustSucceed(t, syscall.Flock(int(dir.Fd()), syscall.LOCK_EX), syscall.Rename(remote+"/d", remote+target))
		waitFor(t, "the former name to be dropped", func() bool { return strings.HasSuffix(readPath(), "(deleted)") })

		again, err := os.Open(local + target)
		mustSucceed(t, err)
		defer again.Close()
		if err := syscall.Flock(int(again.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); err != syscall.EWOULDBLOCK {
			t.Errorf("second lock of %s = %v, want EWOULDBLOCK", target, err)
		}
		if path := readPath(); !strings.HasSuffix(path, target) {
			t.Errorf("the descriptor has the path %s, want %s", path, target)
		}
	}
}

// The kernel marks the directory that it has looked up as dead. Without leases, the entry timeout keeps that lookup
// outdated for as long as the test needs.
func TestRmdirSparesRemotelyMovedDirectory(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1, "BENCHFS_CACHE_LEASE_SECS=0")
	local, remote := c.Mount("-o", "entry_timeout=60"), c.Mount()
	mustSucceed(t, os.Mkdir(remote+"/d", 0o755))
	dir, err := os.OpenRoot(local + "/d")
	mustSucceed(t, err)
	defer dir.Close()

	mustSucceed(t, syscall.Rename(remote+"/d", remote+"/moved"), os.Mkdir(remote+"/d", 0o755))
	mustSucceed(t, syscall.Rmdir(local+"/d"))
	mustSucceed(t, dir.Mkdir("child", 0o755))
	mustSucceed(t, syscall.Rmdir(remote+"/moved/child"))
}

// Without a lease, no recall reaches the kernel. Even the shortest timeout would keep the old mode for a jiffy.
func TestRemoteChmodOfDirectoryShowsAtOnce(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1, "BENCHFS_CACHE_LEASE_SECS=0")
	local, remote := c.Mount(), c.Mount()
	mustSucceed(t, os.Mkdir(remote+"/d", 0o700))
	dir, err := os.Open(local + "/d")
	mustSucceed(t, err)
	defer dir.Close()
	for mode := os.FileMode(0o700); mode <= 0o777; mode++ {
		mustSucceed(t, os.Chmod(remote+"/d", mode))

		// The first response with a new mode never has a timeout.
		for range 3 {
			info, err := dir.Stat()
			mustSucceed(t, err)
			if got := info.Mode().Perm(); got != mode {
				t.Fatalf("mode = %o, want %o", got, mode)
			}
		}
	}
}

// Programs check the link count of a lock file to learn whether its previous holder has removed it. Both mounts change
// the directory, so the removals are queued under reservations.
func TestRemoteUnlinkShowsInOpenFile(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1)
	local, remote := c.Mount(), c.Mount()
	mustSucceed(t, os.Mkdir(local+"/d", 0o755))
	var files []*os.File
	for i := range 100 {
		f, err := os.OpenFile(fmt.Sprint(local, "/d/", i), os.O_CREATE, 0o644)
		mustSucceed(t, err)
		defer f.Close()
		files = append(files, f)
	}
	for i, f := range files {
		mustSucceed(t, os.Symlink("x", fmt.Sprint(local, "/d/other", i)))
		var before, after syscall.Stat_t
		mustSucceed(t, syscall.Fstat(int(f.Fd()), &before), os.Remove(fmt.Sprint(remote, "/d/", i)))
		mustSucceed(t, syscall.Fstat(int(f.Fd()), &after))
		if before.Nlink != 1 || after.Nlink != 0 {
			t.Fatalf("the link count of file %d went from %d to %d, want from 1 to 0", i, before.Nlink, after.Nlink)
		}
	}
}
