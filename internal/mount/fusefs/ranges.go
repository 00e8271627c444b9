package fusefs

import (
	"context"
	"math"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/mount/fusefs/kcache"
	"github.com/benchfs/benchfs/internal/mount/ioprofile"
)

// Fallocate implements fuse.RawFileSystem.
func (f *FS) Fallocate(cancel <-chan struct{}, in *fuse.FallocateIn) (status fuse.Status) {
	defer f.cfg.Profile.Begin(ioprofile.OpFallocate, in.NodeId).End(&status)
	ctx, done := f.callers.context(cancel, &in.InHeader, interruptGrace)
	defer done()
	return f.toStatus("fallocate", in.NodeId, f.handles.file(in.Fh).allocate(ctx, f.conn.Begin(in.Pid), in))
}

func (h *openFile) allocate(ctx context.Context, r kcache.Request, in *fuse.FallocateIn) error {
	off := int64(in.Offset)
	length := int64(in.Length)

	// fuse_file_fallocate ignores smaller sizes until the response, even if the range lies within the file.
	if in.Mode&unix.FALLOC_FL_KEEP_SIZE == 0 {
		thaw := h.inode.FreezeSize()
		defer thaw()
	}
	if err := h.prepareWrite(ctx); err != nil {
		return err
	}

	// An error after this call does not undo it. The caller can repeat any mode of fallocate that we support.
	if err := h.Allocate(ctx, in.Mode, off, length); err != nil {
		return err
	}

	// After punching or zeroing, the kernel clears the partial pages at both ends in place. They would then differ
	// from their twins, and a later writeback would take those zeros for stores.
	if in.Mode&^unix.FALLOC_FL_KEEP_SIZE != 0 {
		if err := h.inode.EvictMapped(ctx, r, off, length); err != nil {
			return err
		}
	}

	// Without FALLOC_FL_KEEP_SIZE, the response may raise the kernel's size over the padding of a cached page, for
	// which kcache must prepare.
	if in.Mode&unix.FALLOC_FL_KEEP_SIZE != 0 {
		return nil
	}
	return h.inode.Allocate(ctx, r, off+length)
}

// Lseek implements fuse.RawFileSystem. The kernel forwards only SEEK_DATA and SEEK_HOLE.
func (f *FS) Lseek(cancel <-chan struct{}, in *fuse.LseekIn, out *fuse.LseekOut) (status fuse.Status) {
	defer f.cfg.Profile.Begin(ioprofile.OpSeek, in.NodeId).End(&status)
	ctx, done := f.callers.context(cancel, &in.InHeader, interruptGrace)
	defer done()
	off, err := f.handles.file(in.Fh).Seek(ctx, int64(in.Offset), int(in.Whence))
	out.Offset = uint64(off)
	return f.toStatus("lseek", in.NodeId, err)
}

// CopyFileRange implements fuse.RawFileSystem.
func (f *FS) CopyFileRange(cancel <-chan struct{}, in *fuse.CopyFileRangeIn) (size uint32, status fuse.Status) {
	defer f.cfg.Profile.Begin(ioprofile.OpCopy, in.NodeIdOut).EndTransfer(&size, &status)

	// The handle accounts for the copy, so the context need not. A copy to a fixed offset can be repeated, and so
	// gets the shorter grace.
	ctx, done := f.callers.context(cancel, &in.InHeader, interruptGrace)
	defer done()
	to := f.handles.file(in.FhOut)
	n := int64(min(in.Len, math.MaxUint32)) // the response has only 32 bits for the count

	// The kernel ignores smaller sizes during a copy that extends the file.
	if int64(in.OffOut)+n > to.inode.Size() {
		thaw := to.inode.FreezeSize()
		defer thaw()
	}
	if err := to.prepareWrite(ctx); err != nil {
		return 0, f.toStatus("open for writing", in.NodeIdOut, err)
	}
	copied, err := f.handles.file(in.FhIn).CopyTo(ctx, to.Handle, int64(in.OffIn), int64(in.OffOut), n)

	// A partial copy is a success; the caller gets the error when it continues. But the response raises the
	// kernel's size, so it must fail if the cached pages cannot be prepared for that.
	if copied > 0 {
		if err = to.inode.Allocate(ctx, f.conn.Begin(in.Pid), int64(in.OffOut)+copied); err == nil {
			return uint32(copied), fuse.OK
		}
	}
	return 0, f.toStatus("copyfilerange", in.NodeId, err)
}
