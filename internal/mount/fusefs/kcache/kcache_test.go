package kcache

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/posix"
)

func expect[T comparable](t *testing.T, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("%s = %v, want %v", what, got, want)
	}
}

// recorder is a kernel that lists its notifications.
type recorder struct {
	mu      sync.Mutex
	start   time.Time
	events  []string
	dirLock chan struct{} // if not nil, dentry notifications wait until it is closed
}

func (k *recorder) add(format string, args ...any) fuse.Status {
	k.mu.Lock()
	defer k.mu.Unlock()
	if waited := time.Since(k.start); waited > 0 {
		k.events, k.start = append(k.events, "wait "+waited.String()), time.Now()
	}
	if format != "" {
		k.events = append(k.events, fmt.Sprintf(format, args...))
	}
	return fuse.OK
}

// take returns the notifications and delays since the last call.
func (k *recorder) take() string {
	k.add("")
	k.mu.Lock()
	defer k.mu.Unlock()
	defer func() { k.events = nil }()
	return strings.Join(k.events, ", ")
}

func (k *recorder) InodeNotify(_ uint64, off, n int64) fuse.Status {
	switch {
	case off < 0:
		return k.add("expire")
	case n == 0:
		return k.add("evict")
	}
	return k.add("evict %d+%d", off, n)
}

func (k *recorder) InodeNotifyStoreCache(_ uint64, off int64, data []byte) fuse.Status {
	return k.add("store %s at %d", data, off)
}

func (k *recorder) EntryNotify(_ uint64, name string) fuse.Status {
	if k.dirLock != nil {
		<-k.dirLock
	}
	return k.add("drop %s", name)
}

type fixedLease time.Duration

func (l fixedLease) AttrTTL() time.Duration   { return time.Duration(l) }
func (l fixedLease) DentryTTL() time.Duration { return time.Duration(l) }

// fixture is a regular file, of which the kernel has looked up the initial contents.
type fixture struct {
	*Inode
	t       *testing.T
	kernel  *recorder
	data    string
	mode    posix.Mode
	version uint64
	readErr error
}

// Thread IDs.
const reader, writer = 1, 2

func withFile(t *testing.T, data string, test func(*testing.T, *fixture)) {
	synctest.Test(t, func(t *testing.T) {
		c, kernel := NewConn(zap.NewNop()), &recorder{start: time.Now()}
		c.Notifier, c.Kernel = kernel, NewKernel(math.MaxUint64, 1<<20, PageSize)
		f := &fixture{Inode: c.NewInode(2), t: t, kernel: kernel, data: data, mode: 0o600}
		f.lookup(reader)
		test(t, f)
	})
}

type descriptor struct {
	f     *fixture
	flags int
}

func (d *descriptor) Flags() int         { return d.flags }
func (d *descriptor) IsSoleWriter() bool { return false }
func (d *descriptor) Peek(_ context.Context, p []byte, off int64) (int, error) {
	if d.f.readErr != nil {
		return 0, d.f.readErr
	}
	return d.f.readAt(p, off)
}

func (f *fixture) readAt(p []byte, off int64) (int, error) {
	if n := copy(p, f.data[min(off, int64(len(f.data))):]); n < len(p) {
		return n, io.EOF
	}
	return len(p), nil
}

func (f *fixture) change(data string) { f.data, f.version = data, f.version+1 }

func (f *fixture) attr() *posix.Attr {
	return &posix.Attr{Ino: 2, Mode: syscall.S_IFREG | f.mode, Size: int64(len(f.data)), DataVersion: f.version}
}

func (f *fixture) lookup(tid uint32) (size int64) {
	r, a := f.conn.Begin(tid), f.attr()
	f.Lend(r, a, fixedLease(0), 0)
	return f.OfferSize(r, a.Size)
}

func (f *fixture) open(tid uint32, flags int) (*descriptor, uint32) {
	f.t.Helper()
	r, d := f.conn.Begin(tid), &descriptor{f, flags}
	expect(f.t, "open", f.ConfirmSize(f.t.Context(), r, d, f.attr().Size), nil)
	openFlags, _ := f.Open(r, d, f.attr(), Auto)
	return d, openFlags
}

func (f *fixture) answer(r Request, a *posix.Attr, reading bool) error {
	f.Lend(r, a, fixedLease(0), 0)
	if f.Admit(r, a, reading) {
		return nil
	}
	err := f.Revalidate(f.t.Context(), r, a, reading)
	if errors.Is(err, ErrOutdated) {
		return f.answer(r.Refetch(), f.attr(), reading)
	}
	return err
}

func (f *fixture) getattr(tid uint32, reading bool) {
	f.t.Helper()
	expect(f.t, "getattr", f.answer(f.conn.Begin(tid), f.attr(), reading), nil)
}

// readPage reads the first page. during is called after each attempt.
func (f *fixture) readPage(tid uint32, during ...func()) (string, error) {
	buf := make([]byte, PageSize)
	n, err := f.ReadPages(f.conn.Begin(tid), len(buf), 0, func() ([]byte, error) {
		n, err := f.readAt(buf, 0)
		for _, call := range during {
			call()
		}
		return buf[:n], err
	})
	return string(buf[:n]), err
}

// cache opens the file, and reads it into the page cache.
func (f *fixture) cache(flags int) *descriptor {
	f.t.Helper()
	d, _ := f.open(reader, flags)
	_, err := f.readPage(reader)
	expect(f.t, "first read", err, nil)
	return d
}

func (f *fixture) write(tid uint32, off int64, text string, paged bool) {
	f.t.Helper()
	w := &Write{
		Request: f.conn.Begin(tid), File: &descriptor{f, os.O_WRONLY}, Offset: off, Data: []byte(text), IsPaged: paged,
	}
	expect(f.t, "begin write", f.BeginWrite(f.t.Context(), w), nil)
	f.change(f.data[:off] + text + f.data[min(int(off)+len(text), len(f.data)):])
	expect(f.t, "finish write", f.FinishWrite(f.t.Context(), w, len(text), true), nil)
}

func (f *fixture) expectEvents(what, want string) {
	f.t.Helper()
	expect(f.t, what, f.kernel.take(), want)
}

// idle lets all threads count as finished.
func (f *fixture) idle() {
	time.Sleep(2 * activeTime)
	f.kernel.take()
}
