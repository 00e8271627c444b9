package e2e_test

import (
	"bytes"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/test/e2e"
)

// localBytes returns how much a client has read from the files of nodes.
func localBytes(t testing.TB, reg *prometheus.Registry) float64 {
	t.Helper()
	families, err := reg.Gather()
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range families {
		if f.GetName() == "benchfs_client_local_read_bytes_total" {
			return f.GetMetric()[0].GetCounter().GetValue()
		}
	}
	t.Fatal("no counter of local reads")
	return 0
}

// TestLocalReads reads a file from the nodes' disks while another client changes it, the nodes' map changes and a node is killed.
func TestLocalReads(t *testing.T) {
	t.Parallel()
	c := e2e.Up(t, 3, "BENCHFS_STORAGE_REPLICAS=2", "BENCHFS_STORAGE_CHUNK_SIZE=1048576")
	reg := prometheus.NewRegistry()
	reader, err := client.Dial(t.Context(), client.Config{Servers: c.Servers, Registerer: reg})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = reader.Close() }()
	writer := c.Client()
	rnd := rand.New(rand.NewPCG(1, 2))
	want := make([]byte, 3<<20+777)
	for i := range want {
		want[i] = byte(rnd.Uint32())
	}
	if err := writer.WriteFile("/file", want, 0o644); err != nil {
		t.Fatal(err)
	}
	w, err := writer.OpenFile("/file", os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = w.Close() }()
	r, err := reader.Open("/file")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = r.Close() }()
	check := func(rounds int) {
		t.Helper()
		for range rounds {
			// Every change is there for readers once it has returned.
			n := 1 + rnd.IntN(20_000)
			off := rnd.IntN(len(want) - n)
			for i := range n {
				want[off+i] = byte(rnd.Uint32())
			}
			if _, err := w.WriteAt(want[off:off+n], int64(off)); err != nil {
				t.Fatal(err)
			}
			for range 4 {
				n = 1 + rnd.IntN(300_000)
				off = rnd.IntN(len(want) - n)
				got := make([]byte, n)
				if _, err := r.ReadAt(got, int64(off)); err != nil || !bytes.Equal(got, want[off:off+n]) {
					t.Fatalf("%d bytes from %d: %v, equal: %t", n, off, err, bytes.Equal(got, want[off:off+n]))
				}
			}
		}
	}
	check(50)
	before := localBytes(t, reg)
	if before < 1<<20 {
		t.Errorf("%.0f bytes read from the disks, want most of some 30 MB", before)
	}
	c.Kill(1)
	check(20)
	c.Start(1)
	check(50)
	if after := localBytes(t, reg); after < before+1<<20 {
		t.Errorf("%.0f bytes read from the disks after a node was killed, %.0f before", after, before)
	}
}

// TestLocalReadsOfNextDaemon kills a daemon while nobody reads, so that the lease of what it told is over when its successor is asked.
func TestLocalReadsOfNextDaemon(t *testing.T) {
	t.Parallel()
	c := e2e.Up(t, 1)
	reg := prometheus.NewRegistry()
	f, err := client.Dial(t.Context(), client.Config{Servers: c.Servers, Registerer: reg})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = f.Close() }()
	want := bytes.Repeat([]byte("local"), 20_000)
	if err := f.WriteFile("/file", want, 0o644); err != nil {
		t.Fatal(err)
	}
	file, err := f.Open("/file")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = file.Close() }()
	await := func(when string) {
		t.Helper()
		before, got := localBytes(t, reg), make([]byte, len(want))
		for deadline := time.Now().Add(time.Minute); localBytes(t, reg) == before; time.Sleep(10 * time.Millisecond) {
			if _, err := file.ReadAt(got, 0); err != nil || !bytes.Equal(got, want) {
				t.Fatalf("%s: %v, equal: %t", when, err, bytes.Equal(got, want))
			}
			if time.Now().After(deadline) {
				t.Fatalf("%s: nothing is read from the disk", when)
			}
		}
	}
	await("at first")
	c.Kill(0)
	time.Sleep(3 * time.Second) // a lease takes two
	c.Start(0)
	await("after a restart")
}

// TestFirstReadLeavesNoPages sees that a large file takes the kernel's memory only when it is read again, by whomever.
func TestFirstReadLeavesNoPages(t *testing.T) {
	t.Parallel()
	c, want, got := e2e.Up(t, 1), bytes.Repeat([]byte("page"), 8<<20), bufpool.Get(32<<20)
	defer got.Release()
	if err := c.Client().WriteFile("/file", want, 0o644); err != nil {
		t.Fatal(err)
	}
	data, err := os.Open(filepath.Join(c.Dir, "node0", "chunks", "data-00000"))
	if err != nil {
		t.Fatal(err)
	}
	defer data.Close()
	pages := func() uint64 {
		var has unix.Cachestat_t
		if err := unix.Cachestat(uint(data.Fd()), &unix.CachestatRange{}, &has, 0); err != nil {
			t.Skipf("SKIP: cachestat: %v", err)
		}
		return has.Cache
	}
	read := func() (local bool) {
		reg := prometheus.NewRegistry()
		fsys, err := client.Dial(t.Context(), client.Config{Servers: c.Servers, Registerer: reg})
		if err != nil {
			t.Fatal(err)
		}
		defer fsys.Close()
		f, err := fsys.Open("/file")
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()
		if _, err := f.ReadAt(got.B, 0); err != nil || !bytes.Equal(got.B, want) {
			t.Fatalf("other bytes, or %v", err)
		}
		return localBytes(t, reg) > 0 // the node itself serves a client until that has found it
	}
	before, end := pages(), time.Now().Add(time.Minute)
	if before > 1000 {
		t.Skip("SKIP: this file system keeps all in memory")
	}
	for !read() && time.Now().Before(end) {
		t.Log("the node has served it")
	}
	if pages() > before {
		t.Errorf("%d pages after one read, %d before", pages(), before)
	}
	for ; pages() <= before; read() {
		if time.Now().After(end) {
			t.Fatal("no pages, however often it is read")
		}
	}
}
