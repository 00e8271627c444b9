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

// BenchmarkCopies measures what copies cost and what they give, as shares of what was measured in the same run. 'make bench-copies' runs it.
func BenchmarkCopies(b *testing.B) {
	b.Run("repair", benchRepair)
	b.Run("cpu", benchCopiesCPU)
	b.Run("reads", benchReadsWithoutNode)
}

const (
	copiedFiles = 32
	copiedBytes = 32 << 20 // of each file
)

var copiedData = sync.OnceValue(func() []byte {
	data := make([]byte, copiedBytes)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data) // never fails
	return data
})

// fillFiles writes the files of a directory, two at a time, and has them survive a loss of power.
func fillFiles(b *testing.B, f *client.FS, dir string) {
	b.Helper()
	data := copiedData()
	both(b, func(i int) error {
		w, err := f.Create(fmt.Sprintf("%s/%d", dir, i))
		if err != nil {
			return err
		}
		defer w.Close() // Sync has the last word
		for p := data; len(p) > 0; p = p[4<<20:] {
			if _, err := w.Write(p[:4<<20]); err != nil {
				return err
			}
		}
		return w.Sync()
	})
}

// both calls fn for every file, in two goroutines.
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

// node returns what the cluster knows of node i.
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

// lose kills node i, and returns when the others go on without it.
func (c *Cluster) lose(b *testing.B, f *client.FS, i int) {
	b.Helper()
	c.Kill(i)
	for deadline := time.Now().Add(time.Minute); node(b, f, i).Targets[0].State == "up"; time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			b.Fatalf("node%d counts as up a minute after its death", i)
		}
	}
}

// benchRepair loses one of four nodes with its disk, and takes the time from when it is given up until every file has two copies again.
func benchRepair(b *testing.B) {
	for range b.N {
		c := Up(b, 4, "BENCHFS_STORAGE_REPLICAS=2")
		f := c.Client()
		// Space that the disk has never written is slower on many, so what is to come finds some that it has.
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
				b.Fatalf("five minutes after the loss: %+v", clusterStatus(b, f).Groups)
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

// used returns the processor time of this process and the daemons.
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
		for _, field := range fields[13:15] { // in user and kernel mode, in the kernel's unit, which is the same on all machines
			ticks, err := strconv.Atoi(field)
			if err != nil {
				b.Fatal(err)
			}
			sum += time.Duration(ticks) * 10 * time.Millisecond
		}
	}
	return sum
}

// benchCopiesCPU writes the same bytes with one copy and with three.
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

// benchReadsWithoutNode reads everything over the network, from the disks, with three nodes and again from the death of one on.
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
				defer r.Close() // it was only read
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
		b.ReportMetric(without, "MiB/s-without")
		b.ReportMetric(100*without/all, "%")
	}
}
