package heap

import (
	"runtime/debug"
	"sync/atomic"
	"unsafe"

	"golang.org/x/sys/unix"
)

const hugeBytes = 56 << 20 // a small heap and its busyGrowthBytes

var hugeStart atomic.Uintptr // of the range that UseHugePages has selected

// UseHugePages asks for transparent huge pages for the start of the heap, whenever [TuneGC] finds the process busy.
// A server's requests are short, so TLB misses are a good part of their cost.
func UseHugePages() {
	// The runtime replaces the mapping, and so the advice, of a range when it first uses it. Make it do that now.
	hugeStart.Store(uintptr(unsafe.Pointer(unsafe.SliceData(make([]byte, hugeBytes)))))
	adviseHeap(unix.MADV_HUGEPAGE)
	debug.FreeOSMemory()
}

func adviseHeap(advice uintptr) {
	if start := hugeStart.Load(); start != 0 {
		_, _, _ = unix.Syscall(unix.SYS_MADVISE, start&^uintptr(unix.Getpagesize()-1), hugeBytes, advice) // best effort
	}
}
