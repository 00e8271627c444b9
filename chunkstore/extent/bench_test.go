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
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/posix"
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
		"--name=bare", "--filename=" + file, "--direct=1", "--ioengine=io_uring", "--rw=" + op,
		fmt.Sprintf("--bs=%d", size),
		fmt.Sprintf("--iodepth=%d", depth), fmt.Sprintf("--size=%d", benchBytes), "--time_based", "--runtime=1",
		"--output-format=json",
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
	fill(func(p []byte, off int64) error {
		_, err := raw.WriteAt(p, off)
		return err
	})
	stores := map[string]*Store{}
	for _, driver := range driverNames() {
		s := open(b, Config{Dir: filepath.Join(dir, driver), Driver: driver})
		defer os.RemoveAll(s.dir)
		defer s.Close()
		stores[driver] = s
		fill(func(p []byte, off int64) error {
			return s.WriteAt(b.Context(), benchID(off, chunkBytes), chunkmeta.AtVersion(1), p, 0)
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
							id := benchID(off, chunkBytes)
							switch {
							case s == nil && op == "read":
								_, err = raw.ReadAt(p, off)
							case s == nil:
								_, err = raw.WriteAt(p, off)
							case op == "read":
								_, err = s.ReadAt(b.Context(), id, p, off%chunkBytes)
							default:
								err = s.WriteAt(b.Context(), id, chunkmeta.AtVersion(1), p, off%chunkBytes)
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

func benchID(off, chunkBytes int64) chunkmeta.ID {
	return chunkmeta.ID{Ino: 1, Index: uint64(off / chunkBytes)}
}

// populate creates single-sector chunks without writing their data.
func populate(b *testing.B, s *Store, chunks int) {
	b.Helper()
	for i := range uint64(chunks) {
		id := chunkmeta.ID{Ino: posix.Ino(i / 4), Index: i % 4}
		e := mutation{
			rangeLock: s.locks.lock(s.index, id, 0, 1),
			Kind:      kindUpdate, ID: id, End: 1, Sums: []uint32{uint32(i)}, reserved: 1,
		}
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

// countSystemCalls returns the number of read and write system calls of this process.
func countSystemCalls(b *testing.B) (n float64) {
	text, err := os.ReadFile("/proc/self/io")
	must(b, err)
	var reads, writes float64
	_, counts, _ := strings.Cut(string(text), "syscr:")
	_, err = fmt.Sscanf(counts, "%g\nsyscw: %g", &reads, &writes)
	must(b, err)
	return reads + writes
}

// BenchmarkCost reports CPU time and system calls, which do not depend on the machine's load, with the
// checksums in memory and on disk. Run it with -benchtime 1x.
func BenchmarkCost(b *testing.B) {
	const chunkBytes, chunks = 4 << 20, 256
	p := bufpool.Get(chunkBytes)
	defer p.Release()
	for _, groups := range []int{spillBatch, residentGroups} {
		s := open(b, Config{Dir: b.TempDir(), ResidentGroups: groups})
		measure := func(name string, ops int, do func(i int64) error) {
			cpu, calls := measureCPU(b), countSystemCalls(b)
			for i := range int64(ops) {
				must(b, do(i))
			}
			b.Logf("%4d resident groups, %-16s %7.1f µs of CPU, %5.2f reads and writes", groups, name,
				(measureCPU(b)-cpu)*1e6/float64(ops), (countSystemCalls(b)-calls)/float64(ops))
		}
		write := func(off int64, n int) error {
			return s.WriteAt(b.Context(), benchID(off, chunkBytes), chunkmeta.AtVersion(1), p.B[:n], off%chunkBytes)
		}
		read := func(off int64, n int) error {
			_, err := s.ReadAt(b.Context(), benchID(off, chunkBytes), p.B[:n], off%chunkBytes)
			return err
		}
		random := func() int64 { return rand.Int64N(chunks/2*chunkBytes/sectorBytes) * sectorBytes }
		measure("write 4 MiB", chunks, func(i int64) error { return write(i*chunkBytes, chunkBytes) })
		s.DropPageCache()
		measure("read 4 MiB", chunks, func(i int64) error { return read(i%(chunks/2)*chunkBytes, chunkBytes) })
		measure("read 4 KiB", 10000, func(int64) error { return read(random(), sectorBytes) })
		measure("write 4 KiB", 20000, func(int64) error { return write(random(), sectorBytes) })
		measure("create 3901 B", 20000, func(i int64) error { return write((chunks+i)*chunkBytes, 3901) })
		must(b, s.Close(), os.RemoveAll(s.dir))
	}
}
