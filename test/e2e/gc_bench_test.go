package e2e

import (
	"fmt"
	"sync/atomic"
	"testing"
	"time"
)

// BenchmarkGarbageCollection unlinks b.N files of 4 KiB from 64 goroutines, and reports how long
// garbage collection needs after the last unlink. If it keeps up, that does not grow with b.N. Run it
// with -benchtime 100000x.
func BenchmarkGarbageCollection(b *testing.B) {
	f := Up(b, 1).Client()
	data := make([]byte, 4096)
	var created, removed atomic.Int64
	runParallel(b, func() error { return f.WriteFile(fmt.Sprint("/", created.Add(1)), data, 0o644) })
	b.ResetTimer()
	runParallel(b, func() error { return f.Remove(fmt.Sprint("/", removed.Add(1))) })
	b.StopTimer()
	start := time.Now()
	for backlog := int64(0); ; time.Sleep(10 * time.Millisecond) {
		u, err := f.Statfs()
		if err != nil || time.Since(start) > 10*time.Minute {
			b.Fatalf("%d inodes remain: %v", u.Inodes, err)
		}
		backlog = max(backlog, u.Inodes-1)
		if u.Inodes == 1 {
			b.ReportMetric(float64(backlog), "backlog-files")
			b.ReportMetric(time.Since(start).Seconds(), "lag-s")
			return
		}
	}
}
