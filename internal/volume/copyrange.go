package volume

import (
	"context"
	"os"
	"syscall"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// copyMost is what one CopyTo copies at most, in bytes, so that a signal can end a long copy.
const copyMost = 256 << 20

// CopyTo is copy_file_range(2): it copies up to n bytes from byte off of the file to byte at of another, or of the same, and returns
// how many. The nodes send them to each other. 0 means that off is at the file's end; ranges of one file that overlap are EINVAL.
func (h *Handle) CopyTo(ctx context.Context, to *Handle, off, at, n int64) (copied int64, err error) {
	if err := h.data(ctx, h.readable()); err != nil {
		return 0, err
	}
	if err := to.data(ctx, to.writable() && to.flag&os.O_APPEND == 0); err != nil {
		return 0, err
	}
	switch {
	case off < 0 || at < 0 || n < 0:
		return 0, syscall.EINVAL
	case at > posix.FileSizeMax-n:
		return 0, syscall.EFBIG
	}
	b, err := to.beginWrite(ctx, at, int(min(n, copyMost)))
	if err != nil {
		return 0, err
	}
	defer func() { b.end(int(copied), int(copied), err) }()
	a, err := h.stat(ctx)
	if n = min(n, a.Size-off, copyMost); err != nil || n <= 0 {
		return 0, err
	}
	if h.attr.Ino == to.attr.Ino && off < at+n && at < off+n {
		return 0, syscall.EINVAL
	}
	if err := to.Disarm(ctx, to.cred); err != nil {
		return 0, err
	}
	version := to.f.account.known()
	done, err := h.v.each(ctx, h.f.file, off, int(n), func(ctx context.Context, pc piece) (int, error) {
		return h.v.copyPiece(ctx, h.f.file, pc, to.f, at+int64(pc.lo))
	})
	if done == 0 {
		return 0, err
	}
	to.f.wrote(at, int64(done), version)
	to.f.account.guess()                   // the data may have holes
	last := to.extend(ctx, at+int64(done)) // a hole at the end leaves nothing that would tell of the size
	if last == nil && to.flag&syscall.O_DSYNC != 0 {
		last = to.sync(ctx)
	}
	if last != nil {
		return 0, last
	}
	return int64(done), err
}

// copyPiece copies a piece of one chunk to byte at of a file, where it may meet several. It returns the bytes copied.
func (v *Volume) copyPiece(ctx context.Context, from file, pc piece, to *inode, at int64) (int, error) {
	for part := range cut(to.layout.ChunkBytes, at, pc.hi-pc.lo) {
		err := v.change(ctx, from, pc.index, func(ctx context.Context, addr string, place wire.Place, by chunkstore.Ticket) (*wire.ChangeReply, error) {
			view, chain, err := v.cluster.locate(to.layout, to.ino, part.index)
			if err != nil {
				return nil, err
			}
			return rpc.Call(ctx, v.rpc, addr, wire.CopyChunk, &wire.CopyChunkRequest{
				Place: place, Off: pc.off + int64(part.lo), Len: part.hi - part.lo,
				To: to.place(view, chain.Serving[0], part.index), ToOff: part.off, By: by,
			})
		})
		if v.soil(to.file, &to.dirty, part.index); err != nil {
			return part.lo, err
		}
	}
	return pc.hi - pc.lo, nil
}
