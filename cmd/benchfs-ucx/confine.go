//go:build ucx

package main

import (
	"os"
	"runtime"
	"strconv"
	"unsafe"

	"github.com/landlock-lsm/go-landlock/landlock"
	"golang.org/x/sys/unix"
	"kernel.org/pub/linux/libs/security/libcap/psx"

	"github.com/benchfs/benchfs/transport/ucx/helper"
)

// closeInherited closes what the parent has passed on by accident, such as the sockets of an MPI launcher.
func closeInherited() {
	entries, _ := os.ReadDir("/proc/self/fd") // best effort
	for _, e := range entries {
		fd, _ := strconv.Atoi(e.Name())

		// Go opens its own descriptors with FD_CLOEXEC, and an inherited one cannot have that flag.
		if flags, err := unix.FcntlInt(uintptr(fd), unix.F_GETFD, 0); err == nil && flags == 0 && fd > helper.MemoryFD {
			_ = unix.Close(fd)
		}
	}
}

// applySandbox keeps UCX, which trusts the fabric, away from credentials and stored data. /etc may hold the former.
func applySandbox(libraryDirs []string) error {
	err := landlock.V5.BestEffort().RestrictPaths(
		landlock.RODirs(append(libraryDirs, "/proc", "/sys", "/etc/ucx", "/etc/libibverbs.d")...).IgnoreIfMissing(),
		landlock.ROFiles("/etc/ld.so.cache").IgnoreIfMissing(),
		landlock.RWFiles(helper.DeviceDir).WithIoctlDev().IgnoreIfMissing(),
	)
	if err != nil {
		return err
	}
	if err := dropCapabilities(); err != nil {
		return os.NewSyscallError("capset", err)
	}

	// The filter comes last, because it also rejects Landlock's system calls.
	return os.NewSyscallError("seccomp", filterCalls())
}

// dropCapabilities leaves all threads at most the right to lock memory.
func dropCapabilities() error {
	header := unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}
	var sets [2]unix.CapUserData
	if err := unix.Capget(&header, &sets[0]); err != nil || sets[0].Permitted|sets[1].Permitted == 0 {
		return err
	}
	keep := sets[0].Permitted & (1 << unix.CAP_IPC_LOCK)
	sets = [2]unix.CapUserData{{Effective: keep, Permitted: keep}}
	_, _, errno := psx.Syscall3(unix.SYS_CAPSET, uintptr(unsafe.Pointer(&header)), uintptr(unsafe.Pointer(&sets)), 0)
	if errno != 0 {
		return errno
	}
	return nil
}

// deniedCalls reach the user's files, keys or processes in ways that Landlock does not always cover. An allowlist could
// break the drivers of adapters that the tests do not have.
var deniedCalls = []uint32{
	unix.SYS_FCHMOD, unix.SYS_FCHMODAT, unix.SYS_FCHOWN, unix.SYS_FCHOWNAT, unix.SYS_UTIMENSAT, unix.SYS_TRUNCATE,
	unix.SYS_SETXATTR, unix.SYS_LSETXATTR, unix.SYS_FSETXATTR,
	unix.SYS_REMOVEXATTR, unix.SYS_LREMOVEXATTR, unix.SYS_FREMOVEXATTR,
	unix.SYS_KEYCTL, unix.SYS_ADD_KEY, unix.SYS_REQUEST_KEY,
	unix.SYS_PTRACE, unix.SYS_PROCESS_VM_READV, unix.SYS_PROCESS_VM_WRITEV, unix.SYS_SOCKETPAIR,
}

// filterCalls rejects deniedCalls, all calls that are not older than io_uring, and Unix sockets. Those lead to services
// that trust the user ID, such as short-circuit reads and ssh-agent.
func filterCalls() error {
	const (
		load     = unix.BPF_LD | unix.BPF_ABS
		jumpIf   = unix.BPF_JMP | unix.BPF_JEQ
		jumpFrom = unix.BPF_JMP | unix.BPF_JGE

		// Offsets in struct seccomp_data.
		number   = 0
		arch     = 4
		firstArg = 16
	)

	native := uint32(unix.AUDIT_ARCH_AARCH64)
	denied := deniedCalls
	if runtime.GOARCH == "amd64" {
		// These older calls do not exist on arm64, where their names in package unix would not compile.
		const (
			chmod     = 90
			chown     = 92
			lchown    = 94
			utime     = 132
			utimes    = 235
			futimesat = 261
		)
		native = unix.AUDIT_ARCH_X86_64
		denied = append(denied, chmod, chown, lchown, utime, utimes, futimesat)
	} else if runtime.GOARCH != "arm64" {
		return unix.ENOSYS
	}

	// ENOSYS makes glibc fall back to older calls.
	deny := unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ERRNO | uint32(unix.ENOSYS)}

	// Jf is the number of instructions to skip if a test fails. The first two tests close the ways around the list:
	// a 32-bit call has other numbers, io_uring performs operations that no filter sees, and newer kernels add
	// variants of the denied calls.
	filter := []unix.SockFilter{
		{Code: load, K: arch},
		{Code: jumpIf, K: native, Jf: 2},
		{Code: load, K: number},
		{Code: jumpFrom, K: unix.SYS_IO_URING_SETUP, Jf: 1},
		deny,
	}
	for _, call := range denied {
		filter = append(filter, unix.SockFilter{Code: jumpIf, K: call, Jf: 1}, deny)
	}
	filter = append(filter, []unix.SockFilter{
		{Code: jumpIf, K: unix.SYS_SOCKET, Jf: 3},
		{Code: load, K: firstArg},
		{Code: jumpIf, K: unix.AF_UNIX, Jf: 1},
		deny,
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW},
	}...)

	// Without privileges, only a thread that has set no_new_privs may install a filter, so both calls must run on
	// the same thread. TSYNC then extends the filter to the threads that already exist.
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
