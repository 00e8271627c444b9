package activity

import (
	"io"
	"os"

	"golang.org/x/sys/unix"
)

// MapFile returns a writer for the file in memory that is open as fd, which makes system calls only to double the
// file's size. A [Tracker] writes its journal under a lock that all callers of the mount share.
//
// The writer is not safe for concurrent use, and its mapping lasts as long as the process.
func MapFile(fd int) io.WriterAt { return &mappedFile{fd: fd} }

type mappedFile struct {
	fd   int
	data []byte
}

func (f *mappedFile) WriteAt(p []byte, off int64) (int, error) {
	if end := int(off) + len(p); end > len(f.data) {
		if err := f.grow(max(2*end, os.Getpagesize())); err != nil {
			return 0, err
		}
	}
	return copy(f.data[off:], p), nil
}

func (f *mappedFile) grow(size int) error {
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
	_ = unix.Munmap(f.data) // fails only if there was no mapping
	f.data = data
	return nil
}
