package faultfs_test

import (
	"errors"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/base/vfs/faultfs"
	"github.com/benchfs/benchfs/internal/base/vfs/memfs"
)

func TestFaults(t *testing.T) {
	disk := memfs.New()
	f := faultfs.New(disk)
	hits := f.Inject(faultfs.Fault{Op: faultfs.Write, Name: "log", After: 1, Times: 1, Err: syscall.EIO})
	h, err := f.OpenFile("/log", os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		t.Fatal(err)
	}
	page := []byte(strings.Repeat("x", 4096))
	for i, want := range []struct {
		n   int
		err error
	}{{4096, nil}, {2048, syscall.EIO}, {4096, nil}} {
		if n, err := h.WriteAt(page, int64(i)*4096); n != want.n || !errors.Is(err, want.err) {
			t.Errorf("write %d = %d, %v, want %d, %v", i, n, err, want.n, want.err)
		}
	}
	if hits() != 1 {
		t.Errorf("hits = %d, want 1", hits())
	}

	f.Inject(faultfs.Fault{Op: faultfs.Sync, Times: 1, Err: syscall.EIO})
	if err := h.Sync(); !errors.Is(err, syscall.EIO) {
		t.Errorf("sync = %v, want EIO", err)
	}
	if err := errors.Join(h.Sync(), f.SyncDir("/")); err != nil {
		t.Error(err)
	}
	if b, err := vfs.ReadFile(disk.Crash(0), "/log"); err != nil || strings.Contains(string(b), "x") {
		t.Errorf("sync after a failed sync persisted data: %d bytes, %v", len(b), err)
	}
}

func TestDelayAndHeal(t *testing.T) {
	f := faultfs.New(memfs.New())
	f.Inject(faultfs.Fault{Delay: 20 * time.Millisecond})
	start := time.Now()
	if err := f.MkdirAll("/a", 0o700); err != nil || time.Since(start) < 20*time.Millisecond {
		t.Errorf("slow mkdir = %v after %v", err, time.Since(start))
	}
	f.Inject(faultfs.Fault{Op: faultfs.Rename, Err: syscall.EROFS})
	f.Heal()
	if err := f.Rename("/a", "/b"); err != nil {
		t.Errorf("after Heal: %v", err)
	}
}

// No operation may bypass fault injection.
func TestEveryOperationCanFail(t *testing.T) {
	f := faultfs.New(memfs.New())
	h, err := f.OpenFile("/f", os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		t.Fatal(err)
	}
	calls := map[faultfs.Op]func() error{
		faultfs.Open: func() error {
			_, err := f.OpenFile("/f", os.O_RDWR, 0)
			return err
		},
		faultfs.Mkdir:  func() error { return f.MkdirAll("/d", 0o700) },
		faultfs.Rename: func() error { return f.Rename("/f", "/g") },
		faultfs.Remove: func() error { return f.Remove("/f") },
		faultfs.ReadDir: func() error {
			_, err := f.ReadDir("/")
			return err
		},
		faultfs.Stat: func() error {
			_, err := f.Stat("/f")
			return err
		},
		faultfs.SyncDir: func() error { return f.SyncDir("/") },
		faultfs.Free: func() error {
			_, _, err := f.Free("/")
			return err
		},
		faultfs.Read: func() error {
			_, err := h.ReadAt(make([]byte, 1), 0)
			return err
		},
		faultfs.Write: func() error {
			_, err := h.WriteAt(make([]byte, 1), 0)
			return err
		},
		faultfs.Sync:     func() error { return h.Sync() },
		faultfs.Truncate: func() error { return h.Truncate(0) },
		faultfs.Allocate: func() error { return h.Allocate(0, 1) },
	}
	for op, call := range calls {
		f.Inject(faultfs.Fault{Op: op, Err: syscall.EIO})
		if err := call(); !errors.Is(err, syscall.EIO) {
			t.Errorf("%s = %v, want EIO", op, err)
		}
		f.Heal()
	}
}
