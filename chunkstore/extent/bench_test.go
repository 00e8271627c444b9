package extent

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/internal/posix"
)

// benchBytes is the working set, large enough that device caching and allocation do not inflate the
// results.
const benchBytes = 512 << 20

// runParallel calls do b.N times in total from depth goroutines, each with a page-aligned buffer.
func runParallel(b *testing.B, size, depth int, do func(i int, p []byte) error) {
	b.Helper()
	b.SetBytes(int64(size))
	var next atomic.Int64
	var wg sync.WaitGroup
	b.ResetTimer()
	for range depth {
		wg.Go(func() {
			buf := bufpool.Get(size)
			defer buf.Release()
			for i := next.Add(1) - 1; i < int64(b.N); i = next.Add(1) - 1 {
				if err := do(int(i), buf.B); err != nil {
					b.Errorf("operation %d: %v", i, err)
					return
				}
			}
		})
	}
	wg.Wait()
	b.StopTimer()
}

// runFio runs the equivalent fio workload for one second.
func runFio(b *testing.B, file, op string, size, depth int) {
	b.Helper()
	if size < 4<<20 {
		op = "rand" + op
	}
	args := []string{
		"--name=bare", "--filename=" + file, "--direct=1", "--ioengine=io_uring", "--rw=" + op, fmt.Sprintf("--bs=%d", size),
		fmt.Sprintf("--iodepth=%d", depth), fmt.Sprintf("--size=%d", benchBytes), "--time_based", "--runtime=1", "--output-format=json",
	}
	out, err := exec.CommandContext(b.Context(), "fio", args...).Output()
	if errors.Is(err, exec.ErrNotFound) {
		b.Skip("fio is not installed")
	}
	type way struct {
		Bytes float64 `json:"bw_bytes"`
	}
	var r struct{ Jobs []struct{ Read, Write way } }
	if err == nil {
		err = json.Unmarshal(out, &r)
	}
	if err != nil || len(r.Jobs) != 1 {
		b.Fatalf("fio: %v", err)
	}
	b.ReportMetric((r.Jobs[0].Read.Bytes+r.Jobs[0].Write.Bytes)/1e6, "MB/s")
}

// BenchmarkDisk compares each driver with the same I/O on a raw file, issued from Go and by fio.
func BenchmarkDisk(b *testing.B) {
	const chunkBytes = 4 << 20
	dir := os.Getenv("BENCHFS_BENCH_DIR")
	if dir == "" {
		dir = b.TempDir()
	}
	raw, err := os.OpenFile(filepath.Join(dir, "raw"), os.O_CREATE|os.O_RDWR|syscall.O_DIRECT, 0o600)
	if err != nil {
		b.Skipf("direct I/O unavailable: %v", err)
	}
	defer os.Remove(raw.Name())
	defer raw.Close()
	runParallel(b, chunkBytes, 4, func(int, []byte) error { return nil }) // pre-fault the buffers
	fill := func(write func(p []byte, off int64) error) {
		p := bufpool.Get(chunkBytes)
		defer p.Release()
		for off := int64(0); off < benchBytes; off += chunkBytes {
			if err := write(p.B, off); err != nil {
				b.Fatal(err)
			}
		}
	}
	fill(func(p []byte, off int64) error { _, err := raw.WriteAt(p, off); return err })
	stores := map[string]*Store{}
	for _, driver := range driverNames() {
		s := open(b, Config{Dir: filepath.Join(dir, driver), Driver: driver})
		defer os.RemoveAll(s.dir)
		defer s.Close()
		stores[driver] = s
		fill(func(p []byte, off int64) error {
			return s.WriteAt(b.Context(), benchID(off, chunkBytes), chunkstore.AtVersion(1), p, 0)
		})
	}
	for _, op := range []string{"read", "write"} {
		for _, size := range []int{4 << 10, 64 << 10, 4 << 20} {
			for _, depth := range []int{1, 16, 32} {
				for _, engine := range append([]string{"fio", "raw"}, driverNames()...) {
					b.Run(fmt.Sprintf("%s/%dK/depth%d/%s", op, size>>10, depth, engine), func(b *testing.B) {
						if engine == "fio" {
							runFio(b, raw.Name(), op, size, depth)
							return
						}
						s := stores[engine]
						runParallel(b, size, depth, func(i int, p []byte) error {
							off := int64(i) * int64(size) % benchBytes
							if size < chunkBytes {
								off = rand.Int64N(benchBytes/int64(size)) * int64(size)
							}
							var err error
							switch id := benchID(off, chunkBytes); {
							case s == nil && op == "read":
								_, err = raw.ReadAt(p, off)
							case s == nil:
								_, err = raw.WriteAt(p, off)
							case op == "read":
								_, err = s.ReadAt(b.Context(), id, p, off%chunkBytes)
							default:
								err = s.WriteAt(b.Context(), id, chunkstore.AtVersion(1), p, off%chunkBytes)
							}
							if errors.Is(err, io.EOF) {
								err = nil
							}
							return err
						})
					})
				}
			}
		}
	}
}

func benchID(off, chunkBytes int64) chunkstore.ID {
	return chunkstore.ID{Ino: 1, Index: uint64(off / chunkBytes)}
}

// populate creates single-sector chunks without writing their data.
func populate(b *testing.B, s *Store, chunks int) {
	b.Helper()
	for i := range uint64(chunks) {
		id := chunkstore.ID{Ino: posix.Ino(i / 4), Index: i % 4}
		e := mutation{rangeLock: s.locks.lock(s.index, id, 0, 1), record: record{Kind: kindUpdate, ID: id, End: 1, Sums: []uint32{uint32(i)}}, reserved: 1}
		spans, err := s.allocateSectors(b.Context(), allocRequest{count: 1, near: noSector})
		must(b, err)
		s.used.Add(1)
		e.Runs = runsOf(0, spans)
		must(b, s.commit(&e, func(int64) int64 { return sectorBytes }))
		s.locks.unlock(e.rangeLock, 0, 1)
	}
}

// BenchmarkOpen opens a store with a million chunks and reports the index memory per chunk.
func BenchmarkOpen(b *testing.B) {
	const chunks = 1 << 20
	cfg := Config{Dir: b.TempDir()}
	s := open(b, cfg)
	populate(b, s, chunks)
	must(b, s.checkpoint(), s.Close())
	for b.Loop() {
		var before, after runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&before)
		s := open(b, cfg)
		b.StopTimer()
		runtime.GC()
		runtime.ReadMemStats(&after)
		b.ReportMetric(float64(after.HeapAlloc-before.HeapAlloc)/chunks, "B/chunk")
		must(b, s.Close())
		b.StartTimer()
	}
}
