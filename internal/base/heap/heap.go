// Package heap tunes the garbage collector and the resident memory of benchfs and benchfsd.
package heap

import (
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/resources"
)

// All but minHeapBytes are judgments. More growth means fewer collections, and more memory taken from the job. A
// shorter idleAfter would release memory between the phases of a job, only to fault it in again.
const (
	busyGrowthBytes = 24 << 20 // minimum heap growth between collections
	idleGrowthBytes = 4 << 20  // replaces it in an idle process
	busyRate        = 1 << 20  // a process that allocates more bytes per second is busy
	idleAfter       = 5 * time.Second
	minHeapBytes    = 4 << 20 // the runtime's minimum heap size
)

// TuneGC adjusts the GC percentage after every cycle: below Go's default for large heaps, and above it for
// small ones while the process is busy. Inodes and time series are long-lived and have few pointers, so
// scanning them more often is cheaper than doubling memory use. It does nothing if GOGC is set.
func TuneGC() {
	if os.Getenv("GOGC") == "" {
		t := &tuner{busy: true} // start-up is a burst
		go t.awaitIdle()
		t.tune()
	}
}

type usage struct {
	at              time.Time
	live, allocated uint64 // bytes; the latter since the start
}

func readUsage() usage {
	samples := []metrics.Sample{{Name: "/gc/heap/live:bytes"}, {Name: "/gc/heap/allocs:bytes"}}
	metrics.Read(samples)
	return usage{time.Now(), samples[0].Value.Uint64(), samples[1].Value.Uint64()}
}

func (u usage) isBusySince(last usage) bool {
	return float64(u.allocated-last.allocated) > max(busyRate*u.at.Sub(last.at).Seconds(), busyRate)
}

// tuner follows the allocation rate, rather than the time between cycles. That depends on the growth that
// it has chosen, so a steady load would make it alternate.
type tuner struct {
	mu    sync.Mutex
	busy  bool
	cycle usage // at the last cycle, or at the end of the last burst
}

// tune sets the growth for the next cycle.
func (t *tuner) tune() {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := readUsage()
	growth := uint64(idleGrowthBytes)
	if !t.busy && now.isBusySince(t.cycle) {
		t.busy = true
		adviseHeap(unix.MADV_HUGEPAGE)
		go t.awaitIdle()
	}
	t.cycle = now
	if t.busy {
		growth = busyGrowthBytes
	}

	// The runtime takes only a percentage, so a growth in bytes must be converted again after each cycle. It has no
	// hook for that, but the cleanup of an unreachable object runs after the next one.
	debug.SetGCPercent(int(max(100*growth/max(now.live, minHeapBytes), resources.GarbagePercent)))
	runtime.AddCleanup(new([64]byte), (*tuner).tune, t)
}

// awaitIdle ends a burst, and returns its garbage to the system. The runtime would keep that for minutes.
func (t *tuner) awaitIdle() {
	now := readUsage()
	for busy := true; busy; {
		time.Sleep(idleAfter)
		last := now
		now = readUsage()
		busy = now.isBusySince(last)
	}
	t.mu.Lock()
	t.busy = false
	t.cycle = now
	adviseHeap(unix.MADV_NOHUGEPAGE) // or the kernel would fill the holes again
	t.mu.Unlock()
	if now.live <= busyGrowthBytes { // otherwise a forced cycle would cost more, and free less
		debug.FreeOSMemory()
	}
}
