package fusedev

import (
	"unsafe"

	"golang.org/x/sys/unix"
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
	parts := [2]unix.Iovec{{Base: unsafe.SliceData(header)}, {Base: unsafe.SliceData(body)}}
	parts[0].SetLen(len(header))
	parts[1].SetLen(len(body))
	_, _, errno := unix.RawSyscall(unix.SYS_WRITEV, uintptr(d.fd), uintptr(unsafe.Pointer(&parts)), uintptr(len(parts)))
	if errno != 0 {
		return errno
	}
	return nil
}
