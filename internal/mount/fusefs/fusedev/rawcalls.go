package fusedev

import (
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/scheduler"
)

// The system calls of a request are short, so they are made without telling the runtime. Otherwise the first of them
// would wake its monitor thread after each pause; see package scheduler.

// isReadable reports whether a read of fd might not fail with EAGAIN.
func isReadable(fd uintptr) bool {
	p := unix.PollFd{Fd: int32(fd), Events: unix.POLLIN}
	var timeout unix.Timespec
	n, _, _ := unix.RawSyscall6(
		unix.SYS_PPOLL, uintptr(unsafe.Pointer(&p)), 1, uintptr(unsafe.Pointer(&timeout)), 0, 0, 0)
	return n != 0
}

// takeEvent reports whether the epoll set fd has had an event, and consumes it.
func takeEvent(fd uintptr) bool {
	var event unix.EpollEvent
	n, _, _ := unix.RawSyscall6(unix.SYS_EPOLL_PWAIT, fd, uintptr(unsafe.Pointer(&event)), 1, 0, 0, 0)
	return n == 1
}

// respond sends a response that the kernel processes quickly. Until it returns, the garbage collector cannot stop the
// world.
func (d *Device) respond(header, body []byte) error {
	_, err := transferParts(unix.SYS_WRITEV, d.fd, header, body)
	return err
}

// readRequest reads a request into p. The kernel itself stores its start in head, unless that is nil.
func readRequest(fd int, head, p []byte) (int, error) {
	if head == nil {
		return scheduler.Read(fd, p)
	}
	n, err := transferParts(unix.SYS_READV, fd, head, p[len(head):])
	copy(p, head)
	return n, err
}

func transferParts(trap uintptr, fd int, first, second []byte) (int, error) {
	parts := [2]unix.Iovec{{Base: unsafe.SliceData(first)}, {Base: unsafe.SliceData(second)}}
	parts[0].SetLen(len(first))
	parts[1].SetLen(len(second))
	n, _, errno := unix.RawSyscall(trap, uintptr(fd), uintptr(unsafe.Pointer(&parts)), uintptr(len(parts)))
	if errno != 0 {
		return -1, errno
	}
	return int(n), nil
}
