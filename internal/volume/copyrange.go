package volume

import (
	"context"
	"os"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
)

// maxCopyBytes limits one CopyTo call, so that a signal can interrupt a long copy.
const maxCopyBytes = 256 << 20

// CopyTo implements copy_file_range(2). It copies up to n bytes from offset off of h to offset at
// of to, directly between the nodes, and returns the number copied, which is 0 at end of file.
// Overlapping ranges of the same file return EINVAL.
func (h *Handle) CopyTo(ctx context.Context, to *Handle, off, at, n int64) (copied int64, err error) {
	if err := h.checkIO(ctx, h.readable()); err != nil {
		return 0, err
	}
	if err := to.checkIO(ctx, to.writable() && to.flag&os.O_APPEND == 0); err != nil {
		return 0, err
	}
	switch {
	case off < 0 || at < 0 || n < 0:
		return 0, syscall.EINVAL
	case at > posix.FileSizeMax-n:
		return 0, syscall.EFBIG
	}
	b, err := to.beginWrite(ctx, at, int(min(n, maxCopyBytes)))
	if err != nil {
		return 0, err
	}
	defer func() { b.End(int(copied), int(copied), err) }()
	a, err := h.statFlushed(ctx)
	if n = min(n, a.Size-off, maxCopyBytes); err != nil || n <= 0 {
		return 0, err
	}
	if h.attr.Ino == to.attr.Ino && off < at+n && at < off+n {
		return 0, syscall.EINVAL
	}
	done, err := h.copyRange(ctx, to, &a, off, at, n)
	if done > 0 && to.flag&syscall.O_DSYNC != 0 {
		if err := to.sync(ctx); err != nil {
			return 0, err
		}
	}
	return int64(done), err
}

// copyRange copies up to n bytes, given the attributes of the source. If the source is truncated
// meanwhile, it returns the prefix that was copied, or starts again if there is none.
func (h *Handle) copyRange(ctx context.Context, to *Handle, source *posix.Attr, off, at, n int64) (int, error) {
	done := 0
	attempt := func(m *mutation) error {
		if source == nil { // fetched under the delegation, since an abort changes a file's generation
			a, err := h.statFlushed(ctx)
			if err != nil {
				return err
			}
			source = &a
		}
		from := chunkio.Source{File: h.f.File, Generation: source.Generation}
		got, err := m.Copy(ctx, from, off, int(max(min(n, source.Size-off), 0)), at)
		if got == 0 || IsErrno(err, wire.ErrFenced) {
			return err
		}
		// Size recovery cannot tell the source's holes from gaps, so the copy counts only once committed.
		if !m.record(at, at+int64(got), true) {
			return wire.ErrFenced
		}
		if err := to.commitSize(ctx, m, at+int64(got)); err != nil {
			return err
		}
		done = got
		return err
	}
	for r := route.NewRetry(h.v.cfg.Timeout); ; source = nil {
		if err := to.modify(ctx, command.AcquireWrite{End: at + n}, nil, attempt); !IsErrno(err, wire.ErrSourceChanged) {
			return done, err
		} else if done > 0 {
			return done, nil
		}
		if err := r.FollowRedirect(ctx, chunkio.ErrTruncated); err != nil {
			return 0, err
		}
	}
}
