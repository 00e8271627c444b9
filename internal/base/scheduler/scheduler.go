// Package scheduler adapts Go's scheduler to a server that waits briefly between its requests.
//
// The runtime's monitor thread sleeps while no goroutine runs. The next system call wakes it, and it then polls every
// 20 µs. It does the same after it has taken a P from a blocked thread. In a node or a mount, that caused more context
// switches than the requests themselves, on the CPUs of the job's ranks. With Ps to spare and one that stays in use,
// the monitor backs off to 10 ms, as it does in a saturated server. The wrappers of system calls here leave it fewer Ps
// to take. Only speed depends on this behavior.
package scheduler

import (
	"os"
	"runtime"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"
)

const (
	burstEvents  = 32                   // every so many, a P is held
	holdInterval = 9 * time.Millisecond // see Yield
	holdRounds   = 8                    // of holdInterval, which cost about as much as one of the monitor's bursts
)

var (
	armed  atomic.Bool // Tune has been called, and hold is not running
	events atomic.Uint32
)

// Tune raises GOMAXPROCS to minProcs, since a thread that blocks in a system call keeps its P for a while, and enables
// [RecordEvent]. It does nothing if the environment sets GOMAXPROCS.
func Tune(minProcs int) {
	if os.Getenv("GOMAXPROCS") == "" {
		runtime.GOMAXPROCS(max(minProcs, runtime.GOMAXPROCS(0)))
		armed.Store(true)
	}
}

// RecordEvent notes that the process has received a message. It does not block.
func RecordEvent() {
	// At the limit it only reads, so that a busy server's CPUs share the cache line.
	if (events.Load() >= burstEvents || events.Add(1) >= burstEvents) && armed.Load() && armed.Swap(false) {
		go hold()
	}
}

// hold keeps a P in use, without using a CPU, for as long as messages are frequent.
func hold() {
	defer armed.Store(true)
	pause := syscall.NsecToTimespec(int64(holdInterval))
	for events.Swap(0) >= holdRounds {
		for range holdRounds {
			// The monitor cannot take the P of a raw call. The garbage collector's signal ends it.
			_, _, _ = syscall.RawSyscall(syscall.SYS_NANOSLEEP, uintptr(unsafe.Pointer(&pause)), 0, 0)
			Yield()
		}
	}
}
