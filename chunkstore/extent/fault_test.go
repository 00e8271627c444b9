package extent

import (
	"bytes"
	"errors"
	"hash/maphash"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/base/vfs/faultfs"
	"github.com/benchfs/benchfs/internal/base/vfs/memfs"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
)

func must(t testing.TB, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

func chunkID(i uint64) chunkmeta.ID { return chunkmeta.ID{Ino: 1, Index: i} }

// flipBit flips one bit in a file.
func flipBit(t testing.TB, fsys vfs.FS, name string, at int64) {
	t.Helper()
	f, err := fsys.OpenFile(name, os.O_RDWR, 0)
	must(t, err)
	defer f.Close()
	b := make([]byte, 1)
	_, err = f.ReadAt(b, at)
	must(t, err)
	b[0] ^= 1 << (at % 8)
	_, err = f.WriteAt(b, at)
	must(t, err)
}

// TestCorruptIndex flips random bits in all files except the data files. Open must either recover
// the full contents or fail and name the corrupt file.
func TestCorruptIndex(t *testing.T) {
	disk, hash := memfs.New(), maphash.MakeSeed()
	cfg := Config{Dir: "store", MaxBytes: 1 << 20, FS: disk}
	s := open(t, cfg)
	for i := range uint64(12) {
		must(t, s.WriteAt(t.Context(), chunkID(i), chunkmeta.AtVersion(i),
			bytes.Repeat([]byte{byte(i + 1)}, int(i)*999+1), 0), s.Sync(t.Context()))
		if i%4 == 3 {
			must(t, s.checkpoint())
		}
	}
	want := digest(t, s, hash)
	must(t, s.Close())
	names, err := disk.ReadDir("store")
	must(t, err)
	rejected, recovered := 0, 0
	for _, e := range names {
		if strings.HasPrefix(e.Name(), "data") {
			continue
		}
		content, err := vfs.ReadFile(disk, filepath.Join("store", e.Name()))
		must(t, err)
		for range 40 {
			at := rand.Int64N(int64(len(bytes.TrimRight(content, "\x00"))))
			copied := disk.Crash(0)
			flipBit(t, copied, filepath.Join("store", e.Name()), at)
			s, err := Open(Config{Dir: "store", MaxBytes: 1 << 20, FS: copied})
			if err != nil {
				rejected++
				if !strings.Contains(err.Error(), e.Name()) {
					t.Errorf("bit at %d of %s: %v does not name the file", at, e.Name(), err)
				}
				continue
			}
			recovered++
			if digest(t, s, hash) != want {
				t.Errorf("bit at %d of %s: store opened with different contents", at, e.Name())
			}
			must(t, s.Close())
		}
	}
	if rejected == 0 || recovered == 0 {
		t.Errorf("%d opens failed and %d recovered, want some of each", rejected, recovered)
	}
}

// TestFailedFlush fails one fsync of the data or the journal. No later mutation may be
// acknowledged, and previously synced data must survive a restart.
func TestFailedFlush(t *testing.T) {
	for _, name := range []string{"data", "log"} {
		t.Run(name, func(t *testing.T) {
			disk := memfs.New()
			faults := faultfs.New(disk)
			s, id, ctx := open(t, Config{Dir: "store", MaxBytes: 1 << 20, FS: faults}), chunkID(1), t.Context()
			safe, lost := bytes.Repeat([]byte("safe"), 2048), bytes.Repeat([]byte("lost"), 2048)
			must(t, s.WriteAt(ctx, id, chunkmeta.AtVersion(1), safe, 0), s.Sync(ctx),
				s.WriteAt(ctx, id, chunkmeta.AtVersion(2), lost, 0))
			faults.Inject(faultfs.Fault{Op: faultfs.Sync, Name: name, Times: 1, Err: syscall.EIO})
			for op, err := range map[string]error{
				"Sync":        s.Sync(ctx),
				"second Sync": s.Sync(ctx),
				"WriteAt":     s.WriteAt(ctx, id, chunkmeta.AtVersion(3), safe, 0),
				"Truncate":    s.Truncate(ctx, id, chunkmeta.AtVersion(3), 0),
				"Remove":      s.Remove(ctx, id),
			} {
				if !errors.Is(err, chunkstore.ErrFailed) || !errors.Is(err, syscall.EIO) {
					t.Errorf("%s after a failed flush: %v", op, err)
				}
			}
			got := make([]byte, len(lost))
			if _, err := s.ReadAt(ctx, id, got, 0); err != nil || !bytes.Equal(got, lost) {
				t.Errorf("ReadAt after a failed flush: %v", err)
			}
			if err := s.Close(); !errors.Is(err, chunkstore.ErrFailed) {
				t.Errorf("Close after a failed flush: %v", err)
			}
			s = open(t, Config{Dir: "store", MaxBytes: 1 << 20, FS: disk.Crash(0)})
			if _, err := s.ReadAt(ctx, id, got, 0); err != nil || !bytes.Equal(got, safe) {
				t.Errorf("after power loss: %v, %.4s", err, got)
			}
			must(t, s.Close())
		})
	}
}

// TestJournalAfterFailedFlush reopens a store after a failed fsync, without a reboot. The page
// cache still holds the journal's tail but considers it clean. The durability of later writes must
// not depend on those pages.
func TestJournalAfterFailedFlush(t *testing.T) {
	disk := memfs.New()
	faults := faultfs.New(disk)
	s, ctx := open(t, Config{Dir: "store", MaxBytes: 1 << 20, FS: faults}), t.Context()
	for i := range uint64(10) { // staged data makes the records span several sectors
		must(t, s.WriteAt(ctx, chunkID(i), chunkmeta.AtVersion(1), bytes.Repeat([]byte("lost"), 500), 0))
	}
	faults.Inject(faultfs.Fault{Op: faultfs.Sync, Name: "log", Times: 1, Err: syscall.EIO})
	if err := errors.Join(s.Sync(ctx), s.Close()); !errors.Is(err, chunkstore.ErrFailed) {
		t.Errorf("Sync: %v", err)
	}
	s = open(t, Config{Dir: "store", MaxBytes: 1 << 20, FS: disk})
	want := []byte("synced later")
	must(t, s.WriteAt(ctx, chunkID(10), chunkmeta.AtVersion(1), want, 0), s.Sync(ctx), s.Sync(ctx))
	after := disk.Crash(0)
	must(t, s.Close())
	s = open(t, Config{Dir: "store", MaxBytes: 1 << 20, FS: after})
	got := make([]byte, len(want))
	if _, err := s.ReadAt(ctx, chunkID(10), got, 0); err != nil || !bytes.Equal(got, want) {
		t.Errorf("after power loss: %v, %q", err, got)
	}
	must(t, s.Close())
}

// TestFailedWrite fails one data write. The caller gets the error, the chunk is unchanged, and the
// store remains usable.
func TestFailedWrite(t *testing.T) {
	faults := faultfs.New(memfs.New())
	s, id, ctx := open(t, Config{Dir: "store", MaxBytes: 1 << 20, FS: faults}), chunkID(1), t.Context()
	old, fresh := bytes.Repeat([]byte("old!"), 2048), bytes.Repeat([]byte("new!"), 4096)
	must(t, s.WriteAt(ctx, id, chunkmeta.AtVersion(1), old, 0))
	faults.Inject(faultfs.Fault{Op: faultfs.Write, Name: "data", Times: 1, Err: syscall.EIO})
	if err := s.WriteAt(ctx, id, chunkmeta.AtVersion(2), fresh, 0); !errors.Is(err, syscall.EIO) ||
		errors.Is(err, chunkstore.ErrFailed) {
		t.Errorf("WriteAt to a bad sector: %v, want EIO", err)
	}
	got := make([]byte, len(old))
	if _, err := s.ReadAt(ctx, id, got, 0); err != nil || !bytes.Equal(got, old) {
		t.Errorf("ReadAt after a failed write: %v, %.4s", err, got)
	}
	if u := s.Usage(); u.Used != int64(len(old)) {
		t.Errorf("%d bytes used, want %d", u.Used, len(old))
	}
	must(t, s.WriteAt(ctx, id, chunkmeta.AtVersion(3), fresh, 0), s.Close())
}

// TestRemovedDirectory removes the store's directory before a write that needs a new data file.
func TestRemovedDirectory(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "store")
	s := open(t, Config{Dir: dir})
	must(t, os.RemoveAll(dir))
	var errno syscall.Errno
	if err := s.WriteAt(t.Context(), chunkID(1), chunkmeta.AtVersion(1), make([]byte, 1<<20), 0); !errors.As(err,
		&errno) || errno != syscall.EIO {
		t.Errorf("WriteAt without a directory: %v, want EIO", err)
	}
	_ = s.Close() // the result is irrelevant here
}

// Each write asks for more journal space once that runs low. A warning for each would fill the disk of the log too.
func TestFullDiskDoesNotFloodLog(t *testing.T) {
	disk := memfs.New()
	core, logs := observer.New(zap.WarnLevel)
	s := open(t, Config{Dir: "store", FS: disk, Log: zap.New(core)})
	start := time.Now()

	// This allocates a data file, so that later writes get as far as the journal.
	must(t, s.WriteAt(t.Context(), chunkID(1), chunkmeta.AtVersion(1), make([]byte, 1<<20), 0))
	disk.SetLimit(1)
	for i := range uint64(20_000) {
		err := s.WriteAt(t.Context(), chunkID(0), chunkmeta.AtVersion(i+1), make([]byte, 100), 0)
		if err != nil && !errors.Is(err, syscall.ENOSPC) {
			t.Fatal(err)
		}
		runtime.Gosched()
	}
	if !s.journal.full.Load() {
		t.Fatal("the journal has not run out of space")
	}

	// Each of the three tasks and the tick may fail once in an interval.
	limit := 4 * (int(time.Since(start)/flushInterval) + 2)
	if logs.Len() > limit {
		t.Errorf("the log has %d warnings, want at most %d", logs.Len(), limit)
	}
	disk.SetLimit(1 << 30)
	must(t, s.Close())
}

// TestFullDisk fills a small file system shared by data and index, and checks that freed space can
// be reused.
func TestFullDisk(t *testing.T) {
	disk := memfs.New()
	disk.SetLimit(48 << 20)
	cfg := Config{Dir: "store", FS: disk}
	s, ctx := open(t, cfg), t.Context()
	p := bytes.Repeat([]byte("fill"), 64<<10)
	count := func() (n uint64) {
		for ; ; n++ {
			if err := s.WriteAt(ctx, chunkID(n), chunkmeta.AtVersion(n), p, 0); errors.Is(err, syscall.ENOSPC) {
				return n
			} else if err != nil {
				t.Fatal(err)
			}
		}
	}
	first := count()
	if first < 100 {
		t.Errorf("48 MiB disk full after only %d chunks of 256 KiB", first)
	}
	for round := range 3 {
		must(t, s.WriteAt(ctx, chunkID(0), chunkmeta.AtVersion(1), p[100:], 100)) // overwrites still succeed
		for i := range first {
			must(t, s.Remove(ctx, chunkID(i)))
		}
		must(t, s.checkpoint(), s.Close())
		s = open(t, cfg)
		if n := count(); n+1 < first || s.Usage().Used != int64(n)*int64(len(p)) {
			t.Errorf("round %d: %d chunks fit, %d initially; %+v", round, n, first, s.Usage())
		}
	}
	must(t, s.Close())
}

func TestOpenRejectsInvalidDirectory(t *testing.T) {
	for _, tt := range []struct {
		name, file, content, want string
	}{
		{"newer format", formatName, "benchfs chunk store 4\n", "this version reads only"},
		{"data without a format", "data-00000", "x", "format is missing"},
		{"missing log", formatName, format, "no checkpoint"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			disk := memfs.New()
			must(t, disk.MkdirAll("store", 0o700),
				vfs.WriteFile(disk, filepath.Join("store", tt.file), []byte(tt.content), 0o600))
			if _, err := Open(Config{Dir: "store", FS: disk}); err == nil || !strings.Contains(err.Error(), tt.want) {
				t.Errorf("Open: %v, want %q", err, tt.want)
			}
		})
	}
}

// TestCorruptionAfterKill corrupts a large unflushed write after a process crash. With no power
// loss to explain the mismatch, recovery must keep the write, and reads must report corruption.
func TestCorruptionAfterKill(t *testing.T) {
	dir := t.TempDir()
	s, id := open(t, Config{Dir: dir, MaxBytes: 1 << 20}), chunkID(1)
	if s.journal.mountID == "" {
		t.Skip("kernel does not provide unique mount IDs")
	}
	must(t, s.WriteAt(t.Context(), id, chunkmeta.AtVersion(1), make([]byte, 2*maxBufferedBytes), 0))
	crashed := t.TempDir()
	must(t, os.CopyFS(crashed, os.DirFS(dir)))
	corruptChunk(t, s, id, sectorBytes)
	content, err := os.ReadFile(filepath.Join(dir, dataName(0)))
	must(t, err, s.Close(), os.WriteFile(filepath.Join(crashed, dataName(0)), content, 0o600))
	s = open(t, Config{Dir: crashed, MaxBytes: 1 << 20})
	if n, err := s.ReadAt(t.Context(), id, make([]byte, 3*sectorBytes), 0); n != sectorBytes ||
		!errors.Is(err, chunkstore.ErrCorrupt) {
		t.Errorf("ReadAt = %d, %v, want %d, %v", n, err, sectorBytes, chunkstore.ErrCorrupt)
	}
	must(t, s.Close())
}

// TestRollbackKeepsFlushMark loses a write that ran during a flush, and so precedes that flush's mark
// in the journal. After a second power loss, recovery must not verify sectors that were free to reuse.
func TestRollbackKeepsFlushMark(t *testing.T) {
	disk, hash, ctx := memfs.New(), maphash.MakeSeed(), t.Context()
	s := open(t, Config{Dir: "store", MaxBytes: 1 << 20, FS: disk})
	s.flusher.running.Lock() // the test takes the steps of a flush itself
	must(t, s.WriteAt(ctx, chunkID(1), chunkmeta.AtVersion(1), randomBytes(sectorBytes), 0))
	_, replaced := s.alloc.locate(s.index.get(chunkID(1)).runs[0].disk)
	must(t, s.WriteAt(ctx, chunkID(1), chunkmeta.AtVersion(2), randomBytes(sectorBytes), 0))
	want := digest(t, s, hash)
	end, _, err := s.journal.state()
	must(t, err, s.flushFiles(), s.WriteAt(ctx, chunkID(2), chunkmeta.AtVersion(1), randomBytes(sectorBytes), 0))
	must(t, s.journal.append(&record{Kind: kindFlushMark, Flushed: end}, true), s.journal.file.Sync())
	disk = disk.Crash(0)
	s.flusher.running.Unlock()
	must(t, s.Close())
	for losses := 1; losses <= 2; losses++ {
		s = open(t, Config{Dir: "store", MaxBytes: 1 << 20, FS: disk})
		if digest(t, s, hash) != want {
			t.Errorf("power loss %d: synced data is missing", losses)
		}
		disk = disk.Crash(0)
		must(t, s.Close())
		flipBit(t, disk, filepath.Join("store", dataName(0)), replaced) // as a later write may
	}
}

// TestNewDataFileIsDurable fails the sync of the directory entry of a new data file.
func TestNewDataFileIsDurable(t *testing.T) {
	disk, want := memfs.New(), randomBytes(2*sectorBytes)
	faults := faultfs.New(disk)
	s, id, ctx := open(t, Config{Dir: "store", MaxBytes: 1 << 20, FS: faults}), chunkID(1), t.Context()
	faults.Inject(faultfs.Fault{Op: faultfs.SyncDir, Times: 1, Err: syscall.EIO})
	if err := s.WriteAt(ctx, id, chunkmeta.AtVersion(1), want, 0); !errors.Is(err, syscall.EIO) {
		t.Errorf("WriteAt: %v, want EIO", err)
	}
	must(t, s.WriteAt(ctx, id, chunkmeta.AtVersion(1), want, 0), s.Sync(ctx))
	disk = disk.Crash(0)
	must(t, s.Close())
	s = open(t, Config{Dir: "store", MaxBytes: 1 << 20, FS: disk})
	got := make([]byte, len(want))
	if _, err := s.ReadAt(ctx, id, got, 0); err != nil || !bytes.Equal(got, want) {
		t.Errorf("after power loss: %v, or wrong data", err)
	}
	must(t, s.Close())
}
