// Package heap tunes the garbage collector and the resident memory of benchfs and benchfsd.
package heap

import (
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"time"
)

const (
	minGrowthBytes   = 24 << 20 // minimum heap growth between collections
	idleGrowthBytes  = 4 << 20  // replaces it if the last cycle took longer than idleCycle
	idleCycle        = time.Second
	releaseAfter     = 5 * time.Second // from the last cycle in heavy use until a small heap is trimmed
	minGrowthPercent = 30              // minimum growth relative to the live heap
	minHeapBytes     = 4 << 20         // the runtime's minimum heap size
)

// release returns the garbage of a burst to the system. The runtime would keep it for minutes.
var release *time.Timer

// TuneGC adjusts the GC percentage after every cycle: below Go's default for large heaps and above
// it for small ones that are in heavy use. It does nothing if GOGC is set. Inodes and time series are long-lived and have
// few pointers, so scanning them more often is cheaper than doubling memory use.
func TuneGC() {
	if os.Getenv("GOGC") == "" {
		release = time.AfterFunc(releaseAfter, debug.FreeOSMemory)
		tune(time.Time{})
	}
}

// tune sets the growth for the next cycle. The last one began at the given time.
func tune(last time.Time) {
	sample := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	metrics.Read(sample)
	live, growth := sample[0].Value.Uint64(), uint64(minGrowthBytes)
	switch {
	case live > minGrowthBytes: // a forced cycle would cost more, and free less
		release.Stop()
	case time.Since(last) <= idleCycle:
		release.Reset(releaseAfter)
	}
	if time.Since(last) > idleCycle {
		growth = idleGrowthBytes
	}
	debug.SetGCPercent(int(max(100*growth/max(live, minHeapBytes), minGrowthPercent)))
	runtime.AddCleanup(new([64]byte), tune, time.Now()) // rerun after the next GC
}
