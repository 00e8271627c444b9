package fusefs

import (
	"context"
	"slices"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
)

// guessedRestBytes is what may follow a large part of a call of unknown length. The kernel does not mark the last.
const guessedRestBytes = 64 << 20

// splitCall describes the next part of an append whose length is known.
type splitCall struct {
	tid     uint32
	assumed int64             // the offset that the kernel will send
	next    volume.AppendPart // Rest includes that part
}

// placePart determines where a request lies in its call, and reports whether that is exact. It asks
// /proc only for large or contended appends, whose cost hides that of asking.
func (c *splitCall) placePart(k kernel, in *fuse.WriteIn, h *volume.Handle) (_ volume.AppendPart, exact bool) {
	n := int64(in.Size)
	if c.next.Rest >= n && c.tid == in.Pid && c.assumed == int64(in.Offset) {
		return volume.AppendPart{After: c.next.After, Rest: c.next.Rest - n}, true
	}
	if n >= k.minSplitBytes() || n >= k.requestPages && h.IsContended() {
		if total := readWriteLength(in.Pid); total >= n {
			return volume.AppendPart{Rest: total - n}, true
		}
	}
	if n >= k.minSplitBytes() {
		return volume.AppendPart{Rest: guessedRestBytes}, false
	}
	return volume.AppendPart{}, false
}

// restoreAppendFlag adds O_APPEND to a write with RWF_APPEND, which FUSE presents as a write at the
// kernel's cached size. It asks /proc only if that may not be the end of the file. The caller must
// call finish before it responds.
func (f *FS) restoreAppendFlag(in *fuse.WriteIn) (finish func()) {
	ino, off, h := posix.Ino(in.NodeId), int64(in.Offset), f.handle(in.Fh)
	n := f.inode(ino)
	switch {
	case in.Flags&syscall.O_APPEND != 0 || in.WriteFlags&fuse.WRITE_CACHE != 0:
	case !n.sawAppendFlag && (off < max(n.minSize, n.pages.size) || off > n.pages.maxSize):
	case !n.sawAppendFlag && h.OwnsEOF(off):
		return func() {
			if h.IsContended() && hasAppendFlag(in.Pid) {
				f.warnOnce(ino, "another client opened the file during a write with RWF_APPEND, which may have "+
					"overwritten its data")
			}
		}
	case hasAppendFlag(in.Pid):
		in.Flags |= syscall.O_APPEND
		f.editInode(ino, func(n *kernelInode) { n.sawAppendFlag = true }) // later parts may have any offset
	}
	return func() {}
}

// appendData serves a write to a file with O_APPEND. The kernel sends its cached size as the offset
// and derives the new file offset from it; the response cannot correct that.
func (f *FS) appendData(ctx context.Context, in *fuse.WriteIn, data []byte) (_ int, err error) {
	ino, assumed := posix.Ino(in.NodeId), int64(in.Offset)
	call, finish, err := f.orderAppend(in)
	if err != nil {
		return 0, err
	}
	defer func() { finish(err != nil) }()
	// FUSE does not forward RWF_NOAPPEND, but only it explains an offset below the kernel's size.
	// Refuse it as older kernels do, rather than overwrite data on the strength of an inference.
	if assumed < f.inode(ino).minSize && in.Flags&syscall.O_DIRECT == 0 && mayHaveNoAppendFlag(in.Pid) {
		return 0, syscall.EOPNOTSUPP
	}
	h := f.handle(in.Fh)
	part, exact := call.placePart(f.kernel, in, h)
	off, n, err := h.AppendAndAnnounce(ctx, int(in.Flags), data, part)
	if *call = (splitCall{}); err == nil && exact {
		*call = splitCall{in.Pid, assumed + int64(n), volume.AppendPart{After: off + int64(n), Rest: part.Rest}}
	}
	if err == nil && n > 0 && off != assumed {
		if off < assumed {
			f.startResync(ino, in.Pid)
		}
		f.growKernelSize(ino, off+int64(n))
		f.warnOnce(ino, "append landed at another offset than the kernel assumed; the file offset is wrong, and a "+
			"large append may have been split")
	}
	return n, err
}

// growKernelSize raises the kernel's cached size of an open file, so that its next append gets the
// right offset. It skips files in the page cache, whose eviction can block.
func (f *FS) growKernelSize(ino posix.Ino, size int64) {
	if !f.frozen.TryRLock() {
		return
	}
	defer f.frozen.RUnlock()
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

// warnOnce logs that a file has hit a limit of FUSE, once per message while the kernel caches its
// inode.
func (f *FS) warnOnce(ino posix.Ino, message string) {
	first := false
	f.editInode(ino, func(n *kernelInode) {
		if first = !slices.Contains(n.warned, message); first {
			n.warned = append(n.warned, message)
		}
	})
	if first {
		f.cfg.Log.Warn(message, zap.Uint64("ino", uint64(ino)))
	}
}
