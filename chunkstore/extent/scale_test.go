package extent

import (
	"bytes"
	"context"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// discardFS simulates a huge disk. It keeps files sparse, skips syncs, and discards writes from the
// buffer zeros, which therefore read back correctly. Everything else is stored.
type discardFS struct {
	vfs.FS
	zeros []byte
	read  *atomic.Int64 // bytes
}

type discardFile struct {
	vfs.File
	fs discardFS
}

func newDiscardFS(t testing.TB) discardFS {
	zeros := bufpool.Get(groupBytes)
	t.Cleanup(zeros.Release)
	clear(zeros.B)
	return discardFS{vfs.OS, zeros.B, new(atomic.Int64)}
}

func (d discardFS) Free(string) (free, total int64, err error) { return 1 << 50, 1 << 50, nil }

func (d discardFS) OpenFile(name string, flag int, perm fs.FileMode) (vfs.File, error) {
	f, err := d.FS.OpenFile(name, flag, perm)
	if err != nil {
		return nil, err
	}
	return discardFile{f, d}, nil
}

func (f discardFile) Sync() error { return nil }

func (f discardFile) Allocate(off, n int64) error { return f.Truncate(off + n) }

func (f discardFile) ReadAt(p []byte, off int64) (int, error) {
	f.fs.read.Add(int64(len(p)))
	return f.File.ReadAt(p, off)
}

func (f discardFile) WriteAt(p []byte, off int64) (int, error) {
	if all := p[:cap(p)]; len(p) > 0 && &all[len(all)-1] == &f.fs.zeros[len(f.fs.zeros)-1] {
		return len(p), nil
	}
	return f.File.WriteAt(p, off)
}

func largeFileChunk(i int) chunkmeta.ID {
	return chunkmeta.ID{Ino: posix.Ino(1 + i/256), Index: uint64(i % 256)}
}

// fillWithZeros writes chunks of 4 MiB as a client did an hour ago. It takes the steps of WriteAt, but
// computes the checksums only once.
func fillWithZeros(t testing.TB, s *Store, zeros []byte, chunks int) {
	t.Helper()
	s.maintenanceMu.Lock()
	s.opened = s.opened.Add(-time.Hour)
	s.maintenanceMu.Unlock()
	buf := newIOBuffer(zeros, 0)
	sums := buf.checksums(0, groupSectors)
	for i := range chunks {
		id, now := largeFileChunk(i), uint64(time.Now().Add(-time.Hour).UnixNano())
		history := &chunkmeta.History{
			Requests: []chunkmeta.RequestID{{Client: now, Number: now, OldestPending: now}},
			Written:  chunkmeta.Written{End: groupBytes},
		}
		mut := mutation{rangeLock: s.locks.lock(s.index, id, 0, groupSectors), reserved: groupSectors}
		mut.record = record{Kind: kindUpdate, ID: id, Version: now, History: history, End: groupSectors, Sums: sums}
		s.used.Add(groupSectors)
		must(t, s.allocateAndWrite(context.Background(), &mut, &buf, 0, groupSectors))
		must(t, s.commit(&mut, func(int64) int64 { return groupBytes }))
		s.locks.unlock(mut.rangeLock, 0, groupSectors)
		// The simulated disk outruns background work, so do it here.
		must(t, s.spill())
		if s.needsCheckpoint(maxJournalBytes) {
			must(t, s.checkpoint())
		}
	}
}

func countDescriptors(t testing.TB, dir string) (n int) {
	t.Helper()
	links, err := filepath.Glob("/proc/self/fd/*")
	must(t, err)
	for _, link := range links {
		if name, _ := os.Readlink(link); strings.HasPrefix(name, dir) {
			n++
		}
	}
	return n
}

// TestSegmentsShareFiles stores data in the second segment of a file, and shrinks the store again.
func TestSegmentsShareFiles(t *testing.T) {
	t.Parallel()
	const chunks = (maxDataFiles + 2) * segmentSectors / groupSectors
	disk := newDiscardFS(t)
	cfg := Config{Dir: t.TempDir(), FS: disk}
	s := open(t, cfg)
	fillWithZeros(t, s, disk.zeros, chunks)
	want, id := randomBytes(groupBytes), largeFileChunk(chunks)
	must(t, s.checkpoint())
	must(t, s.WriteAt(t.Context(), id, chunkmeta.AtVersion(1), want, 0), s.Close())
	s = open(t, cfg)
	if n := countDescriptors(t, cfg.Dir); n > 2*maxDataFiles+2 {
		t.Errorf("%d descriptors are open", n)
	}
	if i, err := s.Stat(t.Context(), largeFileChunk(0)); err != nil || i.History.Floor == 0 ||
		i.History.Written.End != groupBytes || i.Bytes != groupBytes {
		t.Errorf("Stat of an idle chunk = %+v, %v", i, err)
	}
	got := make([]byte, groupBytes)
	if _, err := s.ReadAt(t.Context(), id, got, 0); err != nil || !bytes.Equal(got, want) {
		t.Errorf("ReadAt: %v, or wrong data", err)
	}
	l, err := s.Locate(id, 0, sectorBytes)
	must(t, err)
	f, err := s.OpenFile(l.Runs[0].File)
	must(t, err)
	_, err = f.ReadAt(got[:sectorBytes], int64(l.Runs[0].Sector)*sectorBytes)
	must(t, err, f.Close())
	if l.Runs[0].Sector < segmentSectors || !bytes.Equal(got, want) {
		t.Errorf("wrong location %+v", l.Runs)
	}
	for i := range chunks + 1 {
		must(t, s.Remove(t.Context(), largeFileChunk(i)))
	}
	for !s.deferred.empty() {
		must(t, s.Sync(t.Context()))
	}
	for range 2 * maxDataFiles {
		must(t, s.alloc.shrink())
	}
	must(t, s.Close())
	s = open(t, cfg)
	if space := s.Space(); space.Allocated != 2*growSectors*sectorBytes {
		t.Errorf("after shrinking: %+v", space)
	}
	must(t, s.Close())
}

func measureHeap() float64 {
	var m runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&m)
	return float64(m.HeapAlloc)
}

func measureCPU(t testing.TB) float64 {
	var u syscall.Rusage
	must(t, syscall.Getrusage(syscall.RUSAGE_SELF, &u))
	return time.Duration(u.Utime.Nano() + u.Stime.Nano()).Seconds()
}

// BenchmarkScaleStore fills a store with 1 TB of large files and restarts it. The disk is simulated:
// file data is discarded, while the journal, checkpoints and checksum blocks take about 2 GB.
func BenchmarkScaleStore(b *testing.B) {
	b.Run("1TB/data-discarded", func(b *testing.B) {
		const chunks = 1_000_000_000_000/groupBytes + 1
		for b.Loop() {
			disk, empty := newDiscardFS(b), measureHeap()
			cfg := Config{Dir: b.TempDir(), FS: disk}
			s := open(b, cfg)
			fillWithZeros(b, s, disk.zeros, chunks)
			s.maintenanceMu.Lock() // wait for a checkpoint to release its buffers
			b.ReportMetric((measureHeap()-empty)/1e6, "heap-MB/TB")
			s.maintenanceMu.Unlock()
			b.ReportMetric(float64(countDescriptors(b, cfg.Dir)), "descriptors")
			must(b, s.Close())
			disk.read.Store(0)
			start := measureCPU(b)
			s = open(b, cfg)
			b.ReportMetric(measureCPU(b)-start, "restart-CPU-s")
			b.ReportMetric(float64(disk.read.Load())/1e6, "restart-read-MB")
			must(b, s.checkpoint())
			b.ReportMetric(float64(s.checkpointBytes)/1e6, "checkpoint-MB")
			b.ReportMetric((measureHeap()-empty)/1e6, "restarted-heap-MB/TB")
			for i := 0; i < chunks; i += 1000 {
				_, err := s.ReadAt(b.Context(), largeFileChunk(i), make([]byte, sectorBytes),
					int64(i%groupSectors)*sectorBytes)
				must(b, err)
			}
			must(b, s.Close())
		}
	})
}
