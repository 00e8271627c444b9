package extent

import (
	"bytes"
	"errors"
	"hash/maphash"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/vfs"
	"github.com/benchfs/benchfs/internal/vfs/faultfs"
	"github.com/benchfs/benchfs/internal/vfs/memfs"
)

func must(t testing.TB, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

func chunkID(i uint64) chunkstore.ID { return chunkstore.ID{Ino: 1, Index: i} }

// flip changes a bit in a file.
func flip(t testing.TB, fsys vfs.FS, name string, at int64) {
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

// TestDamagedIndex flips bits all over the files beside the data. The store then either holds what it held or names the file
// that is damaged; it never opens with less.
func TestDamagedIndex(t *testing.T) {
	disk, hash := memfs.New(), maphash.MakeSeed()
	cfg := Config{Dir: "store", MaxBytes: 1 << 20, FS: disk}
	s := open(t, cfg)
	for i := range uint64(12) {
		must(t, s.WriteAt(t.Context(), chunkID(i), chunkstore.At(i), bytes.Repeat([]byte{byte(i + 1)}, int(i)*999+1), 0), s.Sync(t.Context()))
		if i%4 == 3 {
			must(t, s.checkpoint())
		}
	}
	want := digest(t, s, hash)
	must(t, s.Close())
	names, err := disk.ReadDir("store")
	must(t, err)
	refused, same := 0, 0
	for _, e := range names {
		if strings.HasPrefix(e.Name(), "data") {
			continue
		}
		content, err := vfs.ReadFile(disk, filepath.Join("store", e.Name()))
		must(t, err)
		for range 40 {
			at := rand.Int64N(int64(len(bytes.TrimRight(content, "\x00"))))
			copied := disk.Crash(0)
			flip(t, copied, filepath.Join("store", e.Name()), at)
			s, err := Open(Config{Dir: "store", MaxBytes: 1 << 20, FS: copied})
			if err != nil {
				if refused++; !strings.Contains(err.Error(), e.Name()) {
					t.Errorf("bit at %d of %s: %v does not name the file", at, e.Name(), err)
				}
				continue
			}
			if same++; digest(t, s, hash) != want {
				t.Errorf("bit at %d of %s: the store opens with other content", at, e.Name())
			}
			must(t, s.Close())
		}
	}
	if refused == 0 || same == 0 {
		t.Errorf("%d times refused, %d times the same", refused, same)
	}
}

// TestFailedFlush breaks one flush, of the data or of the log: from then on nothing is acknowledged, and after a restart there
// is what was synced before.
func TestFailedFlush(t *testing.T) {
	for _, name := range []string{"data", "log"} {
		t.Run(name, func(t *testing.T) {
			disk := memfs.New()
			faults := faultfs.New(disk)
			s, id, ctx := open(t, Config{Dir: "store", MaxBytes: 1 << 20, FS: faults}), chunkID(1), t.Context()
			safe, lost := bytes.Repeat([]byte("safe"), 2048), bytes.Repeat([]byte("lost"), 2048)
			must(t, s.WriteAt(ctx, id, chunkstore.At(1), safe, 0), s.Sync(ctx), s.WriteAt(ctx, id, chunkstore.At(2), lost, 0))
			faults.Inject(faultfs.Fault{Op: faultfs.Sync, Name: name, Times: 1, Err: syscall.EIO})
			for op, err := range map[string]error{
				"Sync": s.Sync(ctx), "second Sync": s.Sync(ctx), "WriteAt": s.WriteAt(ctx, id, chunkstore.At(3), safe, 0),
				"Truncate": s.Truncate(ctx, id, chunkstore.At(3), 0), "Remove": s.Remove(ctx, id),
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
				t.Errorf("after a loss of power: %v, %.4s", err, got)
			}
			must(t, s.Close())
		})
	}
}

// TestLogAfterFailedFlush starts a store again after a failed flush, while the machine runs on. The page cache still has the log's end,
// and takes it for written. What is synced from then on must not rest on that.
func TestLogAfterFailedFlush(t *testing.T) {
	disk := memfs.New()
	faults := faultfs.New(disk)
	s, ctx := open(t, Config{Dir: "store", MaxBytes: 1 << 20, FS: faults}), t.Context()
	for i := range uint64(10) { // the records hold the bytes, and take some sectors
		must(t, s.WriteAt(ctx, chunkID(i), chunkstore.At(1), bytes.Repeat([]byte("lost"), 500), 0))
	}
	faults.Inject(faultfs.Fault{Op: faultfs.Sync, Name: "log", Times: 1, Err: syscall.EIO})
	if err := errors.Join(s.Sync(ctx), s.Close()); !errors.Is(err, chunkstore.ErrFailed) {
		t.Errorf("Sync: %v", err)
	}
	s = open(t, Config{Dir: "store", MaxBytes: 1 << 20, FS: disk})
	want := []byte("synced later")
	must(t, s.WriteAt(ctx, chunkID(10), chunkstore.At(1), want, 0), s.Sync(ctx), s.Sync(ctx))
	after := disk.Crash(0)
	must(t, s.Close())
	s = open(t, Config{Dir: "store", MaxBytes: 1 << 20, FS: after})
	got := make([]byte, len(want))
	if _, err := s.ReadAt(ctx, chunkID(10), got, 0); err != nil || !bytes.Equal(got, want) {
		t.Errorf("after a loss of power: %v, %q", err, got)
	}
	must(t, s.Close())
}

// TestFailedWrite breaks a transfer: the caller learns of it, the chunk has what it had, and the store goes on.
func TestFailedWrite(t *testing.T) {
	faults := faultfs.New(memfs.New())
	s, id, ctx := open(t, Config{Dir: "store", MaxBytes: 1 << 20, FS: faults}), chunkID(1), t.Context()
	old, fresh := bytes.Repeat([]byte("old!"), 2048), bytes.Repeat([]byte("new!"), 4096)
	must(t, s.WriteAt(ctx, id, chunkstore.At(1), old, 0))
	faults.Inject(faultfs.Fault{Op: faultfs.Write, Name: "data", Times: 1, Err: syscall.EIO})
	if err := s.WriteAt(ctx, id, chunkstore.At(2), fresh, 0); !errors.Is(err, syscall.EIO) || errors.Is(err, chunkstore.ErrFailed) {
		t.Errorf("WriteAt to a bad sector: %v, want EIO", err)
	}
	got := make([]byte, len(old))
	if _, err := s.ReadAt(ctx, id, got, 0); err != nil || !bytes.Equal(got, old) {
		t.Errorf("ReadAt after a failed write: %v, %.4s", err, got)
	}
	if u := s.Usage(); u.Used != int64(len(old)) {
		t.Errorf("%d bytes used, want %d", u.Used, len(old))
	}
	must(t, s.WriteAt(ctx, id, chunkstore.At(3), fresh, 0), s.Close())
}

// TestVanishedDirectory takes the directory away from a store that has to grow.
func TestVanishedDirectory(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "store")
	s := open(t, Config{Dir: dir})
	must(t, os.RemoveAll(dir))
	var errno syscall.Errno
	if err := s.WriteAt(t.Context(), chunkID(1), chunkstore.At(1), make([]byte, 1<<20), 0); !errors.As(err, &errno) || errno != syscall.EIO {
		t.Errorf("WriteAt without a directory: %v, want EIO", err)
	}
	_ = s.Close() // what it makes of that is another matter
}

// TestFullDisk fills a small file system: data and index both live on it, and what is deleted can be written anew.
func TestFullDisk(t *testing.T) {
	disk := memfs.New()
	disk.SetLimit(48 << 20)
	cfg := Config{Dir: "store", FS: disk}
	s, ctx := open(t, cfg), t.Context()
	p := bytes.Repeat([]byte("fill"), 64<<10)
	count := func() (n uint64) {
		for ; ; n++ {
			if err := s.WriteAt(ctx, chunkID(n), chunkstore.At(n), p, 0); errors.Is(err, syscall.ENOSPC) {
				return n
			} else if err != nil {
				t.Fatal(err)
			}
		}
	}
	first := count()
	if first < 100 {
		t.Errorf("48 MiB are full after %d chunks of 256 KiB", first)
	}
	for round := range 3 {
		must(t, s.WriteAt(ctx, chunkID(0), chunkstore.At(1), p[100:], 100)) // overwriting is possible
		for i := range first {
			must(t, s.Remove(ctx, chunkID(i)))
		}
		must(t, s.checkpoint(), s.Close())
		s = open(t, cfg)
		if n := count(); n+1 < first || s.Usage().Used != int64(n)*int64(len(p)) {
			t.Errorf("round %d: %d chunks fit, %d at first; %+v", round, n, first, s.Usage())
		}
	}
	must(t, s.Close())
}

func TestRefusesStrangeDirectories(t *testing.T) {
	for _, tt := range []struct {
		name, file, content, want string
	}{
		{"newer format", formatName, "benchfs chunk store 2\n", "this version reads only"},
		{"data without a format", "data-00000", "x", "format is missing"},
		{"missing log", formatName, format, "no checkpoint"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			disk := memfs.New()
			must(t, disk.MkdirAll("store", 0o700), vfs.WriteFile(disk, filepath.Join("store", tt.file), []byte(tt.content), 0o600))
			if _, err := Open(Config{Dir: "store", FS: disk}); err == nil || !strings.Contains(err.Error(), tt.want) {
				t.Errorf("Open: %v, want %q", err, tt.want)
			}
		})
	}
}

// TestDamageAfterKill damages a sector of a large write that was never flushed, after the process has died: the change is there, and its reader
// is told, because nothing but damage can have done that.
func TestDamageAfterKill(t *testing.T) {
	dir := t.TempDir()
	s, id := open(t, Config{Dir: dir, MaxBytes: 1 << 20}), chunkID(1)
	if s.log.era == "" {
		t.Skip("this kernel does not number its mounts")
	}
	must(t, s.WriteAt(t.Context(), id, chunkstore.At(1), make([]byte, 2*cachedBytes), 0))
	left := t.TempDir()
	must(t, os.CopyFS(left, os.DirFS(dir)))
	damage(t, s, id, sectorBytes)
	content, err := os.ReadFile(filepath.Join(dir, dataName(0)))
	must(t, err, s.Close(), os.WriteFile(filepath.Join(left, dataName(0)), content, 0o600))
	s = open(t, Config{Dir: left, MaxBytes: 1 << 20})
	if n, err := s.ReadAt(t.Context(), id, make([]byte, 3*sectorBytes), 0); n != sectorBytes || !errors.Is(err, chunkstore.ErrCorrupt) {
		t.Errorf("ReadAt = %d, %v, want %d, %v", n, err, sectorBytes, chunkstore.ErrCorrupt)
	}
	must(t, s.Close())
}
