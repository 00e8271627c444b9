package fusefs

import (
	"context"
	"math"
	"syscall"
	"testing"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/mount/fusefs/kcache"
)

// stalledKernel completes no eviction until resume is closed.
type stalledKernel struct {
	kcache.Notifier
	resume chan struct{}
}

func (k stalledKernel) InodeNotify(_ uint64, off, _ int64) fuse.Status {
	if off >= 0 {
		<-k.resume
	}
	return fuse.OK
}

func (stalledKernel) EntryNotify(uint64, string) fuse.Status { return fuse.OK }

// mapPage creates a file, and reads its first page as a page fault would.
func (m testMount) mapPage() fuse.CreateOut {
	file := m.create("mapped")
	page := make([]byte, kcache.PageSize)
	m.write(file, fuse.WriteIn{}, string(page))
	read := func() ([]byte, error) { return page, nil }
	_, err := m.inodes.find(file.NodeId).ReadPages(m.conn.Begin(0), len(page), 0, read)
	must(m.t, err)
	return file
}

func TestStalledEvictionAtLockIsReported(t *testing.T) {
	withMount(t, Config{}, func(t *testing.T, m testMount) {
		file := m.mapPage()
		kernel := stalledKernel{resume: make(chan struct{})}
		defer close(kernel.resume)
		m.conn.Notifier = kernel
		in := &fuse.LkIn{InHeader: on(file.NodeId), Fh: file.Fh}
		in.Lk = fuse.FileLock{Typ: syscall.F_WRLCK, End: math.MaxInt64}
		expect(t, "lock", m.SetLk(nil, in), fuse.EIO)
		must(t, m.cfg.Volume.Losses.Err())

		// Without a lease, the lock may have been lost.
		m.cluster.ImpairNetwork(1, 0)
		defer m.cluster.ImpairNetwork(0, 0)
		time.Sleep(time.Minute)
		m.flushBeforeUnlock(t.Context(), 0)
		lost, _ := m.cfg.Volume.Losses.List()
		expect(t, "files with losses", len(lost), 1)
	})
}

func TestEndMappingsWaitsForSlowWriteback(t *testing.T) {
	withMount(t, Config{}, func(t *testing.T, m testMount) {
		file := m.mapPage()
		kernel := stalledKernel{resume: make(chan struct{})}
		close(kernel.resume)
		m.conn.Notifier = kernel
		m.conn.AwaitBackground = func(ctx context.Context, _ uint64) error {
			for range 4 {
				time.Sleep(m.cfg.Volume.Cluster.Timeout / 2)
				in := &fuse.WriteIn{InHeader: on(file.NodeId), Fh: file.Fh, Size: 1, WriteFlags: fuse.WRITE_CACHE}
				_, status := m.Write(nil, in, []byte("x"))
				m.ok(status)
			}
			return ctx.Err()
		}
		m.EndMappings(t.Context())
		must(t, m.cfg.Volume.Losses.Err())
	})
}
