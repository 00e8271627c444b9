package activity

import (
	"os"
	"sync"

	"golang.org/x/sys/unix"
)

// headroomBytes is the least room that GrowAhead leaves. It holds a path of PATH_MAX for each of 16 callers.
const headroomBytes = 16 * unix.PathMax

// MapFile returns a [File] for the file in memory that is open as fd. Its mapping lasts as long as the process.
func MapFile(fd int) File { return &mappedFile{fd: fd} }

type mappedFile struct {
	fd      int
	growing sync.Mutex // held across system calls, and taken before mu

	mu   sync.Mutex
	data []byte // changes only under both locks
	end  int    // of all writes so far
}

// WriteAt makes system calls only if the writes have overtaken GrowAhead.
func (f *mappedFile) WriteAt(p []byte, off int64) (int, error) {
	for !f.tryWrite(p, int(off)) {
		f.growing.Lock()
		err := f.grow(int(off) + len(p))
		f.growing.Unlock()
		if err != nil {
			return 0, err
		}
	}
	return len(p), nil
}

func (f *mappedFile) tryWrite(p []byte, off int) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if off+len(p) > len(f.data) {
		return false
	}
	copy(f.data[off:], p)
	f.end = max(f.end, off+len(p))
	return true
}

func (f *mappedFile) GrowAhead() {
	// If another caller is growing the file, this one uses the room that is left.
	if !f.growing.TryLock() {
		return
	}
	defer f.growing.Unlock()

	// A trim may copy the whole list to the next power of two, and so end at three times its present end.
	f.mu.Lock()
	need := 3*f.end + headroomBytes
	f.mu.Unlock()
	_ = f.grow(need) // a write that lacks the room tries again
}

// grow makes the mapping at least need bytes long. The caller must hold f.growing.
func (f *mappedFile) grow(need int) error {
	old := f.data
	if need <= len(old) {
		return nil
	}
	size := need + need/2

	// With a hole, a lack of memory would show as SIGBUS instead of an error.
	var err error = unix.EINTR
	for err == unix.EINTR {
		err = unix.Fallocate(f.fd, 0, 0, int64(size))
	}
	if err != nil {
		return os.NewSyscallError("fallocate", err)
	}
	data, err := unix.Mmap(f.fd, 0, size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err != nil {
		return os.NewSyscallError("mmap", err)
	}

	// Both mappings show the same pages, so what has been written meanwhile is not lost.
	f.mu.Lock()
	f.data = data
	f.mu.Unlock()
	_ = unix.Munmap(old) // fails only if there was no mapping
	return nil
}
