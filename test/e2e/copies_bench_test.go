package e2e

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/internal/bench"
	"github.com/benchfs/benchfs/internal/cluster/placement"
)

// BenchmarkCopies measures repair throughput, the CPU cost of replication and degraded read
// throughput, each relative to a baseline from the same run. Run it with 'make bench-copies'.
func BenchmarkCopies(b *testing.B) {
	b.Run("repair", benchRepair)
	b.Run("cpu", benchCopiesCPU)
	b.Run("reads", benchReadsWithoutNode)
}

const (
	copiedFiles = 32
	copiedBytes = 32 << 20
)

var copiedData = sync.OnceValue(func() []byte {
	data := make([]byte, copiedBytes)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data) // never fails
	return data
})

// writeBenchFiles writes and syncs the benchmark files in dir, two at a time.
func fillFiles(b *testing.B, f *client.FS, dir string) {
	b.Helper()
	data := copiedData()
	both(b, func(i int) error {
		w, err := f.Create(fmt.Sprintf("%s/%d", dir, i))
		if err != nil {
			return err
		}
		defer w.Close() // Sync reports write errors
		for p := data; len(p) > 0; p = p[4<<20:] {
			if _, err := w.Write(p[:4<<20]); err != nil {
				return err
			}
		}
		return w.Sync()
	})
}

// forEachBenchFile calls fn for every file index from two goroutines.
func both(b *testing.B, fn func(i int) error) {
	b.Helper()
	var g sync.WaitGroup
	for w := range 2 {
		g.Go(func() {
			for i := w; i < copiedFiles; i += 2 {
				if err := fn(i); err != nil {
					b.Error(err)
				}
			}
		})
	}
	g.Wait()
}

func clusterStatus(b testing.TB, f *client.FS) *admin.Status {
	b.Helper()
	s, err := admin.New(f).Status(context.Background())
	if err != nil {
		b.Fatal(err)
	}
	return s
}

// nodeStatus returns node i's entry in the cluster status.
func node(b testing.TB, f *client.FS, i int) admin.Node {
	b.Helper()
	for _, n := range clusterStatus(b, f).Nodes {
		if n.ID == fmt.Sprintf("node%d", i) {
			return n
		}
	}
	b.Fatalf("the cluster has no node%d", i)
	return admin.Node{}
}

// killAndAwaitDown kills node i and waits until its target is marked down.
func (c *Cluster) lose(b *testing.B, f *client.FS, i int) {
	b.Helper()
	c.Kill(i)
	for deadline := time.Now().Add(time.Minute); node(b, f, i).Targets[0].State == "up"; time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			b.Fatalf("node%d is still marked up one minute after it was killed", i)
		}
	}
}

// benchRepair kills one of four nodes and measures the time from its removal until every file has
// two replicas again.
func benchRepair(b *testing.B) {
	for range b.N {
		c := Up(b, 4, "BENCHFS_STORAGE_REPLICAS=2")
		f := c.Client()
		// The first write to a block is slower on many disks, so pre-write the space for the
		// repair.
		if err := errors.Join(f.Mkdir("/old", 0o755), f.Mkdir("/new", 0o755)); err != nil {
			b.Fatal(err)
		}
		fillFiles(b, f, "/old")
		fillFiles(b, f, "/new")
		if err := f.RemoveAll("/old"); err != nil {
			b.Fatal(err)
		}
		for node(b, f, 0).Used > copiedFiles*copiedBytes*3/4 {
			time.Sleep(50 * time.Millisecond)
		}
		disk, err := bench.Limits{Dir: c.Dir, Bytes: 256 << 20}.Measure(context.Background(), bench.DiskWrite)
		if err != nil {
			b.Fatal(err)
		}
		gone := (leader(b, c) + 1) % 4
		lost := node(b, f, gone).Used
		c.lose(b, f, gone)
		begin := time.Now()
		c.Run("cluster", "remove", fmt.Sprintf("node%d", gone))
		for clusterStatus(b, f).Groups.Moving > 0 {
			if time.Sleep(20 * time.Millisecond); time.Since(begin) > 5*time.Minute {
				b.Fatalf("repair incomplete after five minutes: %+v", clusterStatus(b, f).Groups)
			}
		}
		took := time.Since(begin)
		if err := os.RemoveAll(filepath.Join(c.Dir, fmt.Sprintf("node%d", gone))); err != nil {
			b.Fatal(err)
		}
		rate := float64(lost) / took.Seconds() / (1 << 20)
		b.ReportMetric(rate, "MiB/s")
		b.ReportMetric(disk[0].Value, "disk-MiB/s")
		b.ReportMetric(100*rate/disk[0].Value, "%-of-disk")
	}
}

// cpuTime returns the total CPU time of this process and the daemons.
func (c *Cluster) used(b *testing.B) time.Duration {
	b.Helper()
	var own unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_SELF, &own); err != nil {
		b.Fatal(err)
	}
	sum := time.Duration(own.Utime.Nano() + own.Stime.Nano())
	for i := range c.Servers {
		text, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", c.PID(i)))
		if err != nil {
			b.Fatal(err)
		}
		fields := strings.Fields(string(text))
		for _, field := range fields[13:15] { // utime and stime, in 10 ms ticks
			ticks, err := strconv.Atoi(field)
			if err != nil {
				b.Fatal(err)
			}
			sum += time.Duration(ticks) * 10 * time.Millisecond
		}
	}
	return sum
}

// benchReplicationCPU compares the CPU cost of writes at replication factors 1 and 3.
func benchCopiesCPU(b *testing.B) {
	c := Up(b, 3)
	f := c.Client()
	copiedData()
	for range b.N {
		var used [4]time.Duration
		for _, copies := range []uint8{1, 3} {
			dir := fmt.Sprintf("/%d", copies)
			if err := errors.Join(f.Mkdir(dir, 0o755), f.SetLayout(dir, placement.Layout{Replicas: copies})); err != nil {
				b.Fatal(err)
			}
			before := c.used(b)
			fillFiles(b, f, dir)
			used[copies] = c.used(b) - before
			b.ReportMetric(used[copies].Seconds()/(copiedFiles*copiedBytes)*(1<<30), fmt.Sprintf("s/GiB-%d", copies))
			if err := f.RemoveAll(dir); err != nil {
				b.Fatal(err)
			}
		}
		b.ReportMetric(used[3].Seconds()/used[1].Seconds(), "times")
	}
}

// benchDegradedReads measures uncached network reads with three nodes, then with one of them down.
func benchReadsWithoutNode(b *testing.B) {
	for range b.N {
		c := Up(b, 3, "BENCHFS_STORAGE_REPLICAS=2", "BENCHFS_NETWORK_LOCAL_READS=false", "BENCHFS_CACHE_CHUNK_CACHE_MB=0")
		f := c.Client()
		fillFiles(b, f, "/")
		read := func() float64 {
			begin := time.Now()
			both(b, func(i int) error {
				r, err := f.Open(fmt.Sprintf("/%d", i))
				if err != nil {
					return err
				}
				defer r.Close()
				n, err := io.CopyBuffer(io.Discard, struct{ io.Reader }{r}, make([]byte, 4<<20))
				if err == nil && n != copiedBytes {
					err = fmt.Errorf("%s has %d bytes", r.Name(), n)
				}
				return err
			})
			return copiedFiles * copiedBytes / time.Since(begin).Seconds() / (1 << 20)
		}
		read() // the first pass opens connections
		all := read()
		c.lose(b, f, (leader(b, c)+1)%3)
		without := read()
		b.ReportMetric(all, "MiB/s")
		b.ReportMetric(without, "MiB/s-degraded")
		b.ReportMetric(100*without/all, "%")
	}
}
