package volume

import (
	"context"
	"errors"
	"io"
	"sync"
	"syscall"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// ReadAt fills p from byte off of a regular file and returns the bytes read, with io.EOF when the file ends before p is
// full. Holes read as zeros. Where data is damaged on all its targets it returns what lies before and EIO.
//
// The metadata is asked only when a chunk has less than it was asked for, which is a hole or the file's end. What is
// missing below the size is then read once more, because it may have been written between the two answers.
func (v *Volume) ReadAt(ctx context.Context, ino posix.Ino, layout placement.Layout, p []byte, off int64) (int, error) {
	f := file{ino, layout}
	if off > posix.FileSizeMax-int64(len(p)) && off >= 0 {
		p = p[:max(posix.FileSizeMax-off, 0)]
	}
	if err := f.check(len(p), off); err != nil || len(p) == 0 {
		return 0, err
	}
	n, gaps, err := v.readChunks(ctx, f, p, off)
	if len(gaps) > 0 {
		n, err = v.fillGaps(ctx, f, p, off, gaps, n, err)
	}
	v.metrics.read.Add(uint64(n))
	return n, err
}

// gap is a part of the caller's memory for which a chunk had no data.
type gap struct{ lo, hi int }

// readChunks reads what the chunks have. n bytes are done before err; gaps among them are in no order and hold anything.
func (v *Volume) readChunks(ctx context.Context, f file, p []byte, off int64) (n int, gaps []gap, err error) {
	var mu sync.Mutex
	n, err = v.each(ctx, f, off, len(p), func(ctx context.Context, pc piece) (int, error) {
		got, err := v.readPiece(ctx, f, pc, p[pc.lo:pc.hi])
		if err == nil && pc.lo+got < pc.hi {
			mu.Lock()
			defer mu.Unlock()
			gaps = append(gaps, gap{pc.lo + got, pc.hi})
		}
		return got, err
	})
	return n, gaps, err
}

// fillGaps completes a read of n bytes and err that had gaps, now that the file's size matters.
func (v *Volume) fillGaps(ctx context.Context, f file, p []byte, off int64, gaps []gap, n int, err error) (int, error) {
	attr, attrErr := v.Getattr(ctx, f.ino)
	if attrErr != nil {
		return 0, attrErr
	}
	if left := max(attr.Size-off, 0); left < int64(len(p)) && left <= int64(n) {
		n, err = int(left), io.EOF
	}
	for _, g := range gaps {
		g.hi = min(g.hi, n)
		if g.lo >= g.hi {
			continue
		}
		hole := p[g.lo:g.hi]
		clear(hole)
		if got, _, e := v.readChunks(ctx, f, hole, off+int64(g.lo)); e != nil {
			n, err = min(n, g.lo+got), e
		}
	}
	return n, err
}

// readPiece reads one piece from the least busy of the targets that serve its chunk. A chunk that ends before gives less, without an error.
func (v *Volume) readPiece(ctx context.Context, f file, pc piece, p []byte) (int, error) {
	r := newRetry(v.cfg.Timeout)
	damaged := 0
	next := -1 // index in the chain of who is asked
	for try := 0; ; try++ {
		view, chain, err := v.cluster.locate(f.layout, f.ino, pc.index)
		addr := ""
		if err == nil {
			if next < 0 {
				next = v.copies.choose(chain.Serving)
			}
			at := next % len(chain.Serving)
			next = at + 1
			target := chain.Serving[at]
			addr = view.addrs[target]
			req := wire.ReadChunkRequest{Place: f.place(view, target, pc.index), Off: pc.off, Len: len(p)}
			var n int
			n, err = v.readCopy(r.next(ctx), view, chain.Serving, at, req, p)
			if err == nil {
				return n, nil
			}
			if IsErrno(err, syscall.ENOENT) {
				return 0, nil
			}
			if isDamage(err) {
				v.log.Warn("chunk damaged", zap.Stringer("chunk", req.Chunk), zap.Uint32("target", uint32(target)), zap.Error(err))
				if damaged++; damaged < len(chain.Serving) {
					continue // another copy may be whole
				}
				return v.readUpToDamage(ctx, f, pc, p, err)
			}
			if judge(err) == lost && try+1 < len(chain.Serving) {
				continue
			}
			if judge(err) == moved && at > 0 {
				next = 0 // the chunk is being written: the head knows what counts
				if damaged == 0 && !knowsNewer(err, view.Epoch) {
					continue
				}
				damaged = 0 // if it was the head's copy, another target will be the head soon
			}
		}
		if err := v.afterChunk(ctx, &r, view.Epoch, addr, err); err != nil {
			return 0, err
		}
	}
}

// knowsNewer reports whether a node asks for a newer cluster map than the given one.
func knowsNewer(err error, e placement.Epoch) bool {
	var s *wire.Status
	return errors.As(err, &s) && s.Epoch > e
}

func isDamage(err error) bool {
	var s *wire.Status
	return errors.As(err, &s) && s.Class == wire.Broken
}

// readUpToDamage reads a piece that failed with cause in halves, so that only the damaged sector is lost and not all that
// was asked for together with it. It returns the bytes before the first damage.
func (v *Volume) readUpToDamage(ctx context.Context, f file, pc piece, p []byte, cause error) (int, error) {
	first := (pc.off + sector) / sector * sector // where the second sector begins
	if first >= pc.off+int64(len(p)) {
		return 0, cause
	}
	mid := int64(len(p)) / 2
	mid = max((pc.off+mid)/sector*sector, first) - pc.off
	n, err := v.readPiece(ctx, f, pc, p[:mid])
	if err != nil || int64(n) < mid {
		return n, err
	}
	pc.off += mid
	n, err = v.readPiece(ctx, f, pc, p[mid:])
	return int(mid) + n, err
}
