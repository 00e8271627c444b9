package writeback

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/base/resources"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/spans"
)

// slowDrives is a Sink for any number of files. Requests go to its drives in turn, which serve one at a time.
type slowDrives struct {
	Sink   // the methods for failures are never called
	table  *Table
	drives []chan struct{}

	mu               sync.Mutex
	requests, active int
	peakActive       int
	peakBytes        int64
}

const driveDelay = 50 * time.Millisecond

func (d *slowDrives) Begin() Attempt            { return d }
func (d *slowDrives) Close()                    {}
func (d *slowDrives) Record(spans.Set) bool     { return true }
func (d *slowDrives) End(error)                 {}
func (d *slowDrives) Unwrap() *chunkio.Mutation { return nil }

func (d *slowDrives) WriteChunk(context.Context, chunkio.Write) error {
	d.mu.Lock()
	drive := d.drives[d.requests%len(d.drives)]
	d.requests++
	d.active++
	d.peakActive = max(d.peakActive, d.active)
	d.peakBytes = max(d.peakBytes, d.table.bytes.Load())
	d.mu.Unlock()

	drive <- struct{}{}
	time.Sleep(driveDelay)
	<-drive

	d.mu.Lock()
	defer d.mu.Unlock()
	d.active--
	return nil
}

// writeStreams writes so many batches to each of several files.
func writeStreams(t testing.TB, limits Limits, drives, streams, batches int) *slowDrives {
	tasks := wait.NewGroup()
	defer func() { tasks.Stop()() }()
	d := &slowDrives{table: NewTable(tasks, limits, time.Minute)}
	for range drives {
		d.drives = append(d.drives, make(chan struct{}, 1))
	}
	p := make([]byte, streamBatchBytes)
	for off := int64(0); off < int64(batches*len(p)); off += int64(len(p)) {
		for ino := range posix.Ino(streams) {
			if err := d.table.Throttle(t.Context(), ino); err != nil {
				t.Fatal(err)
			}
			if b := d.table.Find(ino); b == nil || !b.Add(p, off, off, false) {
				d.table.Open(ino, streamBatchBytes, &Errors{}, d).Add(p, off, off, false)
			}
		}
	}
	if err := d.table.Close(); err != nil {
		t.Fatal(err)
	}
	return d
}

func TestRequestsInFlightGrowWithHost(t *testing.T) {
	for _, tt := range []struct {
		cpus          int
		memory        int64
		streams, want int
	}{
		{2, 1 << 40, 1, 4},
		{2, 1 << 40, 4, 14},
		{8, 1 << 40, 1, 8},
		{100, 1 << 40, 1, 16},
		{100, 1 << 40, 2, 32},
		{100, 1 << 30, 2, 7},
	} {
		synctest.Test(t, func(t *testing.T) {
			d := writeStreams(t, ChooseLimits(tt.cpus, tt.memory), 8, tt.streams, tt.want/tt.streams+2)
			if d.peakActive != tt.want || d.peakBytes > resources.Divide(tt.memory).BufferedWrites {
				t.Errorf("%+v: %d requests in flight, in %d MiB", tt, d.peakActive, d.peakBytes>>20)
			}
		})
	}
}

// BenchmarkSlowDrives shows the rate that the limits allow. One simulated drive stores 84 MB/s.
func BenchmarkSlowDrives(b *testing.B) {
	const batches = 64
	for _, cpus := range []int{2, 100} {
		for _, tt := range []struct{ drives, streams int }{{1, 1}, {8, 1}, {32, 1}, {32, 4}} {
			b.Run(fmt.Sprintf("cpus=%d/drives=%d/streams=%d", cpus, tt.drives, tt.streams), func(b *testing.B) {
				b.SetBytes(batches * streamBatchBytes)
				for b.Loop() {
					writeStreams(b, ChooseLimits(cpus, 1<<40), tt.drives, tt.streams, batches/tt.streams)
				}
			})
		}
	}
}
