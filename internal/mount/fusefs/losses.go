package fusefs

import (
	"context"
	"errors"
	"fmt"
	"path"
	"sync"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/losses"
)

// nameInode is the volume's [losses.Namer]. It needs no request, since an unreachable cluster is a cause of losses.
func (f *FS) nameInode(ino posix.Ino) func() string {
	n, _ := f.cfg.Names.Find(f.inodes.findNewestID(ino))
	return func() string {
		last, _ := f.cfg.Names.FormatPath(n)
		if !path.IsAbs(last) {
			return last
		}
		return path.Join("/", f.cfg.Subdir, last)
	}
}

var errMappingsEnded = fmt.Errorf("%w: the mount is shutting down", syscall.EIO)

// EndMappings writes back the pages that programs still have mapped, or records their loss. It must precede the last
// flush of a mount that ends while it is in use. A program that touches such a page afterwards gets SIGBUS.
func (f *FS) EndMappings(ctx context.Context) {
	// Page faults are refused first. Otherwise a program could bring an evicted page back and modify it again, and the
	// kernel would drop that change silently once this process has exited.
	f.mappingsEnded.Store(true)

	var all sync.WaitGroup
	for n, ino := range f.handles.listMappable() {
		all.Go(func() {
			// A writeback that fails records itself. This error means that some have not even finished.
			if err := n.EvictMapped(ctx, f.conn.Begin(0), 0, 0); err != nil {
				f.cfg.Volume.RecordLostPages(ctx, ino, fmt.Errorf("still mapped when the mount ended: %w", err))
			}
		})
	}
	all.Wait()

	// An eviction does not wait for the pages whose writeback the kernel had begun earlier.
	limited, cancel := f.WithStallTimeout(ctx, f.cfg.Volume.Cluster.Timeout)
	defer cancel()
	if err := f.awaitWritebacks(limited); err != nil {
		for _, ino := range f.listUnconfirmed() {
			f.cfg.Volume.RecordLostPages(ctx, ino, err)
		}
	}
}

// finishWriteback notes whether the connection has ended during a writeback. The kernel never interrupts such a
// request, so nothing else closes cancel.
func (f *FS) finishWriteback(cancel <-chan struct{}) {
	if periodic.IsClosed(cancel) {
		f.writebackAborted.Store(true)
	}
}

var errWritebackPending = fmt.Errorf("%w: the kernel has not finished writing back mapped pages", syscall.EIO)

// awaitWritebacks waits for the pages that the kernel has queued. Before Linux 6.16, neither munmap nor umount does:
// the kernel queues copies of the pages, regards the originals as written, and drops the queue with the connection.
func (f *FS) awaitWritebacks(ctx context.Context) error {
	// The kernel releases a handle only after its last writeback, so the list has every file with queued pages.
	for n := range f.handles.listMappable() {
		if !n.HasTwins() {
			continue
		}
		if err := n.AwaitWriteback(ctx); err != nil {
			return fmt.Errorf("%w: %v", errWritebackPending, err)
		}
	}
	return nil
}

var errUnmountedEarly = errors.New("unmounted during their writeback; use 'benchfs umount', which waits for it")

// recordDroppedWritebacks must be called when the connection has ended. It errs on the side of reporting a loss, since
// the kernel does not say which requests it has dropped.
func (f *FS) recordDroppedWritebacks() {
	// The kernel holds pages back only while others are in flight.
	if !f.writebackAborted.Load() {
		return
	}
	for _, ino := range f.listUnconfirmed() {
		f.cfg.Volume.Losses.Record(command.At{Dir: ino}, losses.MappedPages, errUnmountedEarly)
	}
}

// listUnconfirmed returns the files of which the kernel has sent pages, and may have queued more. A FLUSH, an FSYNC or
// the last RELEASE would have shown that it has none, since it holds those back until then.
func (f *FS) listUnconfirmed() (inos []posix.Ino) {
	for n, ino := range f.handles.listMappable() {
		if n.inWriteback.Load() {
			inos = append(inos, ino)
		}
	}
	return inos
}

// listMappable returns the files that may have a shared writable mapping, which keeps a handle with O_RDWR open.
func (t *handleTable) listMappable() map[*inode]posix.Ino {
	t.mu.RLock()
	defer t.mu.RUnlock()
	found := map[*inode]posix.Ino{}
	for _, h := range t.files {
		if h.Flags()&syscall.O_ACCMODE == syscall.O_RDWR {
			found[h.inode] = h.Ino()
		}
	}
	return found
}
