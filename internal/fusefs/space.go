package fusefs

import (
	"math"

	"github.com/hanwen/go-fuse/v2/fuse"
)

// Fallocate implements fuse.RawFileSystem.
func (f *FS) Fallocate(cancel <-chan struct{}, in *fuse.FallocateIn) fuse.Status {
	ctx, done := f.during(cancel)
	defer done()
	return f.status("fallocate", in.NodeId, f.file(in.Fh).Allocate(ctx, in.Mode, int64(in.Offset), int64(in.Length)))
}

// Lseek implements fuse.RawFileSystem. The kernel asks for data and holes only.
func (f *FS) Lseek(cancel <-chan struct{}, in *fuse.LseekIn, out *fuse.LseekOut) fuse.Status {
	ctx, done := f.during(cancel)
	defer done()
	off, err := f.file(in.Fh).Seek(ctx, int64(in.Offset), int(in.Whence))
	out.Offset = uint64(off)
	return f.status("lseek", in.NodeId, err)
}

// CopyFileRange implements fuse.RawFileSystem.
func (f *FS) CopyFileRange(cancel <-chan struct{}, in *fuse.CopyFileRangeIn) (uint32, fuse.Status) {
	ctx, done := f.during(cancel)
	defer done()
	n := int64(min(in.Len, math.MaxUint32))
	copied, err := f.file(in.FhIn).CopyTo(ctx, f.file(in.FhOut), int64(in.OffIn), int64(in.OffOut), n)
	if copied > 0 {
		return uint32(copied), fuse.OK
	}
	return 0, f.status("copyfilerange", in.NodeId, err)
}
