package fusefs

import (
	"context"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/volume"
)

// appendData serves a write to a file with O_APPEND. The kernel sends its cached size as the offset
// and derives the new file offset from it; the response cannot correct that.
func (f *FS) appendData(ctx context.Context, in *fuse.WriteIn, data []byte) (_ int, err error) {
	ino, assumed := posix.Ino(in.NodeId), int64(in.Offset)
	finish, err := f.orderAppend(in)
	if err != nil {
		return 0, err
	}
	defer func() { finish(err != nil) }()
	// FUSE does not forward RWF_NOAPPEND, but only it explains an offset below the kernel's size.
	// Refuse it as older kernels do, rather than overwrite data on the strength of an inference.
	if assumed < f.inode(ino).minSize && in.Flags&syscall.O_DIRECT == 0 {
		return 0, syscall.EOPNOTSUPP
	}
	off, n, err := f.handle(in.Fh).AppendAndAnnounce(ctx, int(in.Flags), data)
	if err == nil && n > 0 && off != assumed {
		if off < assumed {
			f.startResync(ino, in.Pid)
		}
		f.growKernelSize(ino, off+int64(n))
		f.warnOnce(ino, "append landed at another offset than the kernel assumed; the file offset is wrong, and very large appends may interleave")
	}
	return n, err
}

// growKernelSize raises the kernel's cached size of an open file, so that its next append gets the
// right offset. It skips files in the page cache, whose eviction can block.
func (f *FS) growKernelSize(ino posix.Ino, size int64) {
	if n := f.inode(ino); n.opens > 0 && !n.usesPageCache {
		ctx, cancel := context.WithTimeout(context.Background(), pollInterval) // a reader may just have appeared
		defer cancel()
		_ = f.growCachedSize(ctx, ino, growth{size: size, store: &pendingStore{size: size}})
	}
}

// raiseMinSize records a write through h that ended at end. The kernel resets its size at an
// unknown time after the response to an open with O_TRUNC, so such an open suspends this.
func (f *FS) raiseMinSize(h *volume.Handle, end int64) {
	f.editInode(h.Ino(), func(n *kernelInode) {
		if n.truncOpens == 0 || n.truncOpens == 1 && h.Flags()&syscall.O_TRUNC != 0 {
			n.minSize = max(n.minSize, end)
		}
	})
}

// lowerMinSize records a response that may reduce the kernel's cached size to size.
func (f *FS) lowerMinSize(ino posix.Ino, size int64) {
	f.editInode(ino, func(n *kernelInode) { n.minSize = min(n.minSize, size) })
}

// warnOnce logs that a file has hit a limit of FUSE, once while the kernel caches its inode.
func (f *FS) warnOnce(ino posix.Ino, message string) {
	first := false
	f.editInode(ino, func(n *kernelInode) { first, n.warned = !n.warned, true })
	if first {
		f.cfg.Log.Warn(message, zap.Uint64("ino", uint64(ino)))
	}
}
