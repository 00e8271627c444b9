package shortcircuit_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/chunkstore/extent"
	"github.com/benchfs/benchfs/chunkstore/shortcircuit"
	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/stats/zones"
)

// node is a store that serves short-circuit reads.
type node struct {
	*extent.Store
	shared   *shortcircuit.SharedState
	instance uint64
	blocked  chan chan struct{} // receives a channel per request for slowTarget; closing it lets the node respond
	stop     func()
}

const slowTarget placement.TargetID = 2

func startNode(t testing.TB) *node {
	t.Helper()
	instance := rand.Uint64()
	b, err := shortcircuit.NewSharedState()
	if err != nil {
		t.Fatal(err)
	}
	s, err := extent.Open(extent.Config{Dir: t.TempDir(), MaxBytes: 1 << 30, OnRelocate: b.Invalidate})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	n := &node{Store: s, shared: b, instance: instance, blocked: make(chan chan struct{})}
	go func() {
		done <- shortcircuit.Serve(ctx, instance, b, zones.New(1),
			func(t placement.TargetID, file uint32) (*os.File, error) {
				if t == slowTarget {
					response := make(chan struct{})
					n.blocked <- response
					<-response
				}
				return s.OpenFile(file)
			})
	}()
	n.stop = func() {
		cancel()
		if err := errors.Join(<-done, s.Close(), b.Close()); err != nil {
			t.Error(err)
		}
		n.stop = func() {}
	}
	t.Cleanup(func() { n.stop() })
	b.ExtendLease(time.Now().Add(time.Hour))
	return n
}

func dial(t testing.TB, instance uint64) *shortcircuit.Client {
	t.Helper()
	for range 100 {
		if p, err := shortcircuit.Dial(instance); err == nil {
			t.Cleanup(p.Close)
			return p
		}
		time.Sleep(10 * time.Millisecond) // wait for the listener
	}
	t.Fatal("cannot connect to the node")
	return nil
}

// read locates a chunk and does a short-circuit read.
func (n *node) read(t testing.TB, p *shortcircuit.Client, id chunkmeta.ID, b []byte, off int64) int {
	t.Helper()
	stamp := n.shared.Stamp(id)
	l, err := n.Locate(id, 0, chunkmeta.MaxLength)
	if err != nil {
		t.Fatal(err)
	}
	got, err := p.Read(t.Context(), 1, id, stamp, l, b, off, shortcircuit.Mode{})
	if err != nil {
		t.Fatal(err)
	}
	return got
}

func TestReadMatchesStore(t *testing.T) {
	t.Parallel()
	n, rnd, ctx := startNode(t), rand.New(rand.NewPCG(3, 4)), t.Context()
	p := dial(t, n.instance)
	id := chunkmeta.ID{Ino: 7, Index: 1}
	for i := range 400 {
		off, size := int64(rnd.IntN(900_000)), rnd.IntN(60_000)
		body := make([]byte, size)
		for i := range body {
			body[i] = byte(rnd.Uint32())
		}
		stamp := chunkmeta.Stamp{Version: uint64(i + 1)}
		err := n.WriteAt(ctx, id, stamp, body, off)
		if i%5 == 4 {
			err = errors.Join(err, n.Punch(ctx, id, stamp, int64(rnd.IntN(900_000)), int64(size)))
		}
		if err != nil {
			t.Fatal(err)
		}
		for range 5 {
			off, want := int64(rnd.IntN(1_000_000)), make([]byte, rnd.IntN(400_000))
			got := bytes.Repeat([]byte{0xee}, len(want))
			m, err := n.ReadAt(ctx, id, want, off)
			if err != nil && !errors.Is(err, io.EOF) {
				t.Fatal(err)
			}
			if k := n.read(t, p, id, got, off); k != m || !bytes.Equal(got[:k], want[:m]) {
				t.Fatalf("mutation %d: read %d bytes at %d (%d requested), want %d; equal: %t",
					i, k, off, len(want), m, bytes.Equal(got[:k], want[:m]))
			}
		}
	}
}

func TestReadRejectsStaleLocation(t *testing.T) {
	t.Parallel()
	n, ctx := startNode(t), t.Context()
	p := dial(t, n.instance)
	id, b := chunkmeta.ID{Ino: 7}, make([]byte, 8192)
	write := func() {
		t.Helper()
		if err := n.WriteAt(ctx, id, chunkmeta.Stamp{Version: 1}, b, 0); err != nil {
			t.Fatal(err)
		}
	}
	write()
	for _, x := range []struct {
		name   string
		change func()
		want   error
	}{
		{"write", write, shortcircuit.ErrStale},
		{"cluster map", func() { n.shared.SetEpoch(9) }, shortcircuit.ErrStale},
		{"lease", func() { n.shared.ExtendLease(time.Now()) }, shortcircuit.ErrStale},
		{"end", func() { n.stop() }, shortcircuit.ErrDisconnected},
	} {
		stamp := n.shared.Stamp(id)
		l, err := n.Locate(id, 0, 8192)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := p.Read(t.Context(), 1, id, stamp, l, b, 0, shortcircuit.Mode{}); err != nil && x.name != "end" {
			t.Errorf("before %s: %v", x.name, err)
		}
		x.change()
		if _, err := p.Read(t.Context(), 1, id, stamp, l, b, 0, shortcircuit.Mode{}); !errors.Is(err, x.want) {
			t.Errorf("after %s: %v", x.name, err)
		}
	}
}

// TestHungNode lets a descriptor request time out.
func TestHungNode(t *testing.T) {
	t.Parallel()
	n := startNode(t)
	p := dial(t, n.instance)
	id, b := chunkmeta.ID{Ino: 7}, make([]byte, 8192)
	if err := n.WriteAt(t.Context(), id, chunkmeta.Stamp{Version: 1}, b, 0); err != nil {
		t.Fatal(err)
	}
	stamp := n.shared.Stamp(id)
	l, err := n.Locate(id, 0, 8192)
	if err != nil {
		t.Fatal(err)
	}
	read := func(p *shortcircuit.Client, of placement.TargetID) error {
		_, err := p.Read(t.Context(), of, id, stamp, l, make([]byte, 8192), 0, shortcircuit.Mode{})
		return err
	}
	if err := read(p, 1); err != nil {
		t.Fatal(err)
	}
	late := make(chan error, 1)
	go func() { late <- read(p, slowTarget) }()
	response := <-n.blocked
	if err := read(p, 1); err != nil {
		t.Errorf("read with a cached descriptor: %v", err)
	}
	select {
	case err := <-late:
		t.Errorf("pending request blocked reads of other files: %v", err)
		late <- err
	default:
	}
	if err := <-late; !errors.Is(err, shortcircuit.ErrDisconnected) {
		t.Errorf("timed-out read: %v, want a disconnect", err)
	}
	close(response)
	if err := read(p, 1); !errors.Is(err, shortcircuit.ErrDisconnected) {
		t.Errorf("read after a late response: %v, want a disconnect", err)
	}
	if err := read(dial(t, n.instance), 1); err != nil {
		t.Errorf("read on a new connection: %v", err)
	}
}

// TestImpostor binds the socket name of a node that is not running.
func TestImpostor(t *testing.T) {
	t.Parallel()
	instance := rand.Uint64()
	fake, err := os.Create(filepath.Join(t.TempDir(), "shared"))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = fake.Close() }()
	if err := fake.Truncate(1 << 20); err != nil {
		t.Fatal(err)
	}
	l, err := net.ListenUnix("unix", &net.UnixAddr{Name: fmt.Sprintf("@benchfs-%016x", instance), Net: "unix"})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = l.Close() }()
	rights := syscall.UnixRights(int(fake.Fd()))
	go func() {
		c, err := l.AcceptUnix()
		if err != nil {
			return
		}
		defer func() { _ = c.Close() }()
		_, _ = io.ReadFull(c, make([]byte, 8))
		_, _, _ = c.WriteMsgUnix([]byte{0}, rights, nil)
	}()
	if p, err := shortcircuit.Dial(instance); err == nil {
		p.Close()
		t.Error("Dial accepted unsealed shared memory")
	}
	// A stamp is valid only against the shared memory of the node that issued it.
	n := startNode(t)
	id := chunkmeta.ID{Ino: 7}
	if err := n.WriteAt(t.Context(), id, chunkmeta.Stamp{Version: 1}, make([]byte, 4096), 0); err != nil {
		t.Fatal(err)
	}
	at, err := n.Locate(id, 0, 4096)
	if err != nil {
		t.Fatal(err)
	}
	stamp := n.shared.Stamp(id)
	stamp.Key++
	_, err = dial(t, n.instance).Read(t.Context(), 1, id, stamp, at, make([]byte, 4096), 0, shortcircuit.Mode{})
	if !errors.Is(err, shortcircuit.ErrStale) {
		t.Errorf("read with another process's stamp: %v, want a stale location", err)
	}
}

// Direct reads must work at any offset, verify checksums, and see data that is still dirty in the
// page cache.
func TestDirectRead(t *testing.T) {
	t.Parallel()
	n, id := startNode(t), chunkmeta.ID{Ino: 7}
	p, want, buf := dial(t, n.instance), make([]byte, 4<<20), bufpool.Get(4<<20)
	defer buf.Release()
	_, _ = rand.NewChaCha8([32]byte{}).Read(want)
	for off := 0; off < len(want); off += 256 << 10 {
		if err := n.WriteAt(t.Context(), id, chunkmeta.Stamp{Version: 1}, want[off:][:256<<10],
			int64(off)); err != nil {
			t.Fatal(err)
		}
	}
	stamp := n.shared.Stamp(id)
	l, err := n.Locate(id, 0, chunkmeta.MaxLength)
	if err != nil {
		t.Fatal(err)
	}
	waits := 0
	mode := shortcircuit.Mode{Once: true, TimeDisk: func() func() { return func() { waits++ } }}
	for _, x := range []struct{ at, off, n int }{
		{0, 0, 4 << 20}, {5, 5, 3 << 20}, {0, 4096, 3<<20 + 1}, {1, 0, 3 << 20},
	} {
		got := buf.B[x.at:][:x.n]
		clear(got)
		k, err := p.Read(t.Context(), 1, id, stamp, l, got, int64(x.off), mode)
		if err != nil || !bytes.Equal(got[:k], want[x.off:][:x.n]) {
			t.Errorf("%+v: %d bytes, %v", x, k, err)
		}
	}
	var disk unix.Statfs_t
	if err := unix.Statfs(t.TempDir(), &disk); err != nil || (waits == 0) != (disk.Type == unix.TMPFS_MAGIC) {
		t.Errorf("%d waits for a file system of type %#x; %v", waits, disk.Type, err)
	}
	l.Sums[len(l.Sums)-1]++
	if _, err := p.Read(t.Context(), 1, id, stamp, l, buf.B, 0, shortcircuit.Mode{Once: true}); err == nil {
		t.Error("Read did not detect a checksum mismatch")
	}
}

func TestRecordRead(t *testing.T) {
	b, id := startNode(t).shared, chunkmeta.ID{Ino: 7}
	for _, change := range []func(){func() {}, func() { b.Invalidate(id) }, b.InvalidateAll} {
		change()
		if first, second := b.RecordRead(id, 0), b.RecordRead(id, 0); first || !second {
			t.Errorf("RecordRead = %t, then %t, want false, then true", first, second)
		}
	}
}

// An interruptible read returns while the disk hangs, and does not touch the caller's buffer afterwards.
func TestInterruptibleRead(t *testing.T) {
	if !failpoint.Enabled {
		t.Skip("requires the failpoints build tag")
	}
	n, id, want := startNode(t), chunkmeta.ID{Ino: 1}, bytes.Repeat([]byte("1234567"), 200_000)
	if err := n.WriteAt(t.Context(), id, chunkmeta.AtVersion(1), want, 0); err != nil {
		t.Fatal(err)
	}
	p, stamp, buf := dial(t, n.instance), n.shared.Stamp(id), bufpool.Get(1<<20)
	defer buf.Release()
	l, err := n.Locate(id, 0, chunkmeta.MaxLength)
	if err != nil {
		t.Fatal(err)
	}
	got := buf.B[5 : len(buf.B)-5] // with partial sectors at both ends
	read := func(ctx context.Context, once bool) error {
		clear(got)
		_, err := p.Read(ctx, 1, id, stamp, l, got, 5, shortcircuit.Mode{Once: once, Interruptible: true})
		return err
	}
	for _, once := range []bool{true, false, false} { // direct, uncached and cached
		if err := read(t.Context(), once); err != nil || !bytes.HasPrefix(want[5:], got) {
			t.Fatalf("once = %v: wrong data or %v", once, err)
		}
	}
	var fs unix.Statfs_t
	if err := unix.Statfs(os.TempDir(), &fs); err == nil && fs.Type == unix.TMPFS_MAGIC {
		return // it has no disk, and is read without a goroutine
	}
	if err := failpoint.Set("disk.shortcircuit.before-read", "1*sleep(500ms)"); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := read(ctx, true); !errors.Is(err, context.Canceled) {
		t.Errorf("read from a hung disk: %v, want cancellation", err)
	}
	time.Sleep(600 * time.Millisecond) // the duration of the fault
	if bytes.Contains(got, want[:7]) {
		t.Error("the late read has modified the caller's buffer")
	}
}

func TestPrefetchOfHoleOpensNoFile(t *testing.T) {
	t.Parallel()
	n := startNode(t)
	p := dial(t, n.instance)
	done := make(chan struct{})
	go func() {
		defer close(done)
		p.Prefetch(slowTarget, &chunkmeta.Location{}, 0, 4096, shortcircuit.Mode{})
	}()
	select {
	case <-done:
	case response := <-n.blocked:
		close(response)
		t.Error("the client has requested a descriptor")
	}
}
