package push

import (
	"context"
	"errors"
	"net/http"
	"os"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/base/vfs/faultfs"
	"github.com/benchfs/benchfs/internal/base/vfs/memfs"
	"github.com/benchfs/benchfs/internal/base/wal"
)

func openTestSpool(t *testing.T, fsys vfs.FS) *spool {
	t.Helper()
	s, err := openSpool(fsys, "/", defaultSpoolBytes)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.close)
	return s
}

func mustAdd(t *testing.T, s *spool, batch string) {
	t.Helper()
	if _, err := s.add([]byte(batch)); err != nil {
		t.Fatal(err)
	}
}

// Metrics share a disk with file data, so a node whose stores keep up must neither sync nor keep anything.
func TestDeliveredBatchesCostNoSyncs(t *testing.T) {
	disk := faultfs.New(memfs.New())
	cfg := Config{FS: disk, Dir: "/", URLs: urlsOf(newReceiver(t, 204), newReceiver(t, 204))}
	_, _, stop := start(t, cfg)
	stop() // saves the list of stores

	syncs := disk.Inject(faultfs.Fault{Op: faultfs.Sync})
	synctest.Test(t, func(t *testing.T) {
		cfg.Client = &http.Client{Transport: acceptAll{}}
		p, _, stop := start(t, cfg)
		p.Push()
		stop()
		if segments := p.spool.log.Segments(); len(segments) != 1 || segments[0].Bytes != 0 {
			t.Errorf("segments after delivery = %v, want one empty segment", segments)
		}
	})
	if n := syncs(); n != 0 {
		t.Errorf("%d syncs, want 0", n)
	}
}

// The store takes each batch while the spool is still creating the segment after it.
func TestBatchIsDeletedIfDeliveredBeforeSeal(t *testing.T) {
	disk := &hookedFS{FS: memfs.New()}
	p, _, stop := start(t, Config{FS: disk, Dir: "/", URLs: urlsOf(newReceiver(t, 204))})
	if err := flush(t, p, time.Minute); err != nil {
		t.Fatal(err)
	}

	disk.beforeCreate = func() {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		for p.pendingBatches() > 0 && backoff.Sleep(ctx, time.Millisecond) {
		}
	}
	stop()
	if left := p.spool.listBatches(wal.Position{}); len(left) > 0 {
		t.Errorf("batches after delivery = %v, want none", left)
	}
}

type hookedFS struct {
	vfs.FS
	beforeCreate func()
}

func (h *hookedFS) OpenFile(name string, flag int, perm os.FileMode) (vfs.File, error) {
	if flag&os.O_CREATE != 0 && h.beforeCreate != nil {
		h.beforeCreate()
	}
	return h.FS.OpenFile(name, flag, perm)
}

type acceptAll struct{}

func (acceptAll) RoundTrip(*http.Request) (*http.Response, error) {
	return &http.Response{StatusCode: http.StatusNoContent, Body: http.NoBody}, nil
}

func TestSpoolRecoversFromWriteErrorWithoutSyncing(t *testing.T) {
	disk := faultfs.New(memfs.New())
	syncs := disk.Inject(faultfs.Fault{Op: faultfs.Sync})
	dirSyncs := disk.Inject(faultfs.Fault{Op: faultfs.SyncDir})
	s := openTestSpool(t, disk)
	mustAdd(t, s, "a")
	disk.Inject(faultfs.Fault{Op: faultfs.Write, Err: syscall.EIO, Times: 1})
	if _, err := s.add(make([]byte, 4096)); !errors.Is(err, syscall.EIO) {
		t.Errorf("add = %v, want EIO", err)
	}
	mustAdd(t, s, "b")
	s = openTestSpool(t, disk)
	got := ""
	_, err := s.log.Read(wal.Position{}, func(batch []byte, _ wal.Position) error {
		got += string(batch)
		return nil
	})
	if n := len(s.listBatches(wal.Position{})); got != "ab" || n != 2 || err != nil {
		t.Errorf("spool has %q in %d batches, %v, want ab in 2", got, n, err)
	}
	if n := syncs() + dirSyncs(); n != 0 {
		t.Errorf("%d syncs, want 0", n)
	}
}

func TestClosedSpoolDeletesNothing(t *testing.T) {
	disk := memfs.New()
	s := openTestSpool(t, disk)
	mustAdd(t, s, "batch")
	s.close()
	s.dropBefore(s.log.End().Segment)
	if batches := openTestSpool(t, disk).listBatches(wal.Position{}); len(batches) != 1 {
		t.Errorf("the spool has %d batches, want 1", len(batches))
	}
}
