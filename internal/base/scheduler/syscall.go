package scheduler

import (
	"syscall"
	_ "unsafe" // for go:linkname
)

// The runtime keeps these available to other modules; see go.dev/issue/67401.

//go:linkname entersyscallblock runtime.entersyscallblock
func entersyscallblock()

//go:linkname exitsyscall runtime.exitsyscall
func exitsyscall()

//go:linkname goyield runtime.goyield
func goyield()

// Yield must be called regularly by a goroutine that waits only in system calls. After 10 ms, the monitor takes it for
// a CPU hog. Unlike [runtime.Gosched], it wakes no other thread.
func Yield() { goyield() }

// BlockingSyscall is like [syscall.Syscall6] for a call that is expected to wait. It gives up its P at once, so that
// the monitor need not take it. Pointers must be converted to uintptr in the call expression.
//
//go:uintptrescapes
//go:nosplit
//go:norace
func BlockingSyscall(trap, a1, a2, a3, a4 uintptr) (int, error) {
	entersyscallblock()
	r, _, errno := syscall.RawSyscall6(trap, a1, a2, a3, a4, 0, 0)
	exitsyscall()
	if errno != 0 {
		return -1, errno
	}
	return int(r), nil
}
