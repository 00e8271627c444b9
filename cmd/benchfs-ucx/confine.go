//go:build ucx

package main

import (
	"os"
	"runtime"
	"strconv"
	"unsafe"

	"github.com/landlock-lsm/go-landlock/landlock"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/transport/ucx/helper"
)

// closeInherited closes what the parent has passed on by accident, such as the sockets of an MPI launcher.
func closeInherited() {
	entries, _ := os.ReadDir("/proc/self/fd") // best effort
	for _, e := range entries {
		fd, _ := strconv.Atoi(e.Name())
		if flags, err := unix.FcntlInt(uintptr(fd), unix.F_GETFD, 0); err == nil && flags == 0 && fd > helper.MemoryFD {
			_ = unix.Close(fd)
		}
	}
}

// applySandbox keeps UCX, which trusts the fabric, away from credentials and stored data. /etc may hold the former.
func applySandbox(libraryDirs []string) error {
	if err := denyUnixSockets(); err != nil {
		return os.NewSyscallError("seccomp", err)
	}
	return landlock.V5.BestEffort().RestrictPaths(
		landlock.RODirs(append(libraryDirs, "/proc", "/sys", "/etc/ucx", "/etc/libibverbs.d")...).IgnoreIfMissing(),
		landlock.ROFiles("/etc/ld.so.cache").IgnoreIfMissing(),
		landlock.RWFiles(helper.DeviceDir).WithIoctlDev().IgnoreIfMissing(),
	)
}

// denyUnixSockets closes the way to services that trust the user ID, such as short-circuit reads and ssh-agent.
func denyUnixSockets() error {
	const (
		load, jumpIf, jumpFrom = unix.BPF_LD | unix.BPF_ABS, unix.BPF_JMP | unix.BPF_JEQ, unix.BPF_JMP | unix.BPF_JGE
		number, arch, firstArg = 0, 4, 16 // offsets in struct seccomp_data
		x32Calls               = 1 << 30
	)
	native, known := map[string]uint32{
		"amd64": unix.AUDIT_ARCH_X86_64, "arm64": unix.AUDIT_ARCH_AARCH64,
	}[runtime.GOARCH]
	if !known {
		return unix.ENOSYS
	}
	filter := []unix.SockFilter{
		{Code: load, K: arch},
		{Code: jumpIf, K: native, Jf: 7},
		{Code: load, K: number},
		{Code: jumpFrom, K: x32Calls, Jt: 5},
		{Code: jumpIf, K: unix.SYS_IO_URING_SETUP, Jt: 4},
		{Code: jumpIf, K: unix.SYS_SOCKETPAIR, Jt: 3},
		{Code: jumpIf, K: unix.SYS_SOCKET, Jf: 3},
		{Code: load, K: firstArg},
		{Code: jumpIf, K: unix.AF_UNIX, Jf: 1},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ERRNO | uint32(unix.EPERM)},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW},
	}
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return err
	}
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	if _, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, unix.SECCOMP_FILTER_FLAG_TSYNC,
		uintptr(unsafe.Pointer(&program))); errno != 0 {
		return errno
	}
	return nil
}
