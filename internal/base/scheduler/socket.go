//go:build !race

package scheduler

import (
	"syscall"
	"unsafe"
)

// Read is like [syscall.Read] for a non-blocking socket. It keeps its P even if the kernel preempts the thread.
//
// With ordinary calls in place of Read and Write, eight ranks that read small files of another host take 12 % more CPU
// time, with two Ps (docs/contributing/fast-paths.md).
func Read(fd int, p []byte) (int, error) { return transfer(syscall.SYS_READ, fd, p) }

// Write is the counterpart of [Read].
func Write(fd int, p []byte) (int, error) { return transfer(syscall.SYS_WRITE, fd, p) }

func transfer(trap uintptr, fd int, p []byte) (int, error) {
	n, _, errno := syscall.RawSyscall(trap, uintptr(fd), uintptr(unsafe.Pointer(unsafe.SliceData(p))), uintptr(len(p)))
	if errno != 0 {
		return -1, errno
	}
	return int(n), nil
}
