package volume

import (
	"context"
	"errors"
	"iter"
	"syscall"

	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	maxPieces = 8       // under way at once for one read or write
	maxPiece  = 4 << 20 // bytes of one transfer; larger chunks travel in several
	sector    = 4 << 10 // the unit of checksums: damage is told apart no finer
)

// piece is a part of a read or write that lies within one chunk and travels as one call.
type piece struct {
	index  uint64 // of the chunk
	off    int64  // within the chunk
	lo, hi int    // within the caller's memory
}

// cut yields the pieces of n bytes from off of a file with the given chunk size.
func cut(chunkBytes uint32, off int64, n int) iter.Seq[piece] {
	chunk := int64(chunkBytes)
	return func(yield func(piece) bool) {
		for lo := 0; lo < n; {
			at := off + int64(lo)
			p := piece{index: uint64(at / chunk), off: at % chunk, lo: lo}
			p.hi = lo + int(min(chunk-p.off, maxPiece-p.off%maxPiece, int64(n-lo)))
			if !yield(p) {
				return
			}
			lo = p.hi
		}
	}
}

// file is what the place of a file's data depends on.
type file struct {
	ino    posix.Ino
	layout placement.Layout
}

func (f file) check(n int, off int64) error {
	switch {
	case f.layout.ChunkBytes == 0:
		return syscall.EIO // no regular file
	case off < 0:
		return syscall.EINVAL
	case off > posix.FileSizeMax-int64(n):
		return syscall.EFBIG
	}
	return nil
}

// each runs fn for every piece, several at a time. fn returns the bytes it transferred. each returns the bytes from the
// start that were done before the first error, and that error. A single piece, the usual case, costs no goroutine.
func (v *Volume) each(ctx context.Context, f file, off int64, n int, fn func(context.Context, piece) (int, error)) (int, error) {
	fault := newFault(n)
	run := func(p piece) {
		if done, err := fn(ctx, p); err != nil {
			fault.at(p.lo+done, err)
		}
	}
	var group errgroup.Group
	group.SetLimit(maxPieces)
	for p := range cut(f.layout.ChunkBytes, off, n) {
		if p.hi-p.lo == n {
			run(p)
			break
		}
		if !fault.before(p.lo) {
			break // nobody will see what follows a failure
		}
		group.Go(func() error { run(p); return nil })
	}
	_ = group.Wait()
	return fault.result()
}

// WriteAt writes p at byte off of a regular file and returns the bytes written from p's start on. When it returns, every
// reader sees them; Sync makes them survive a loss of power. It tells the metadata nothing: that is a Handle's part. p is
// not retained.
func (v *Volume) WriteAt(ctx context.Context, ino posix.Ino, layout placement.Layout, p []byte, off int64) (int, error) {
	return v.write(ctx, file{ino, layout}, nil, p, off)
}

// write is WriteAt for a file that may be open; see soil for d.
func (v *Volume) write(ctx context.Context, f file, d *dirty, p []byte, off int64) (int, error) {
	if err := f.check(len(p), off); err != nil {
		return 0, err
	}
	n, err := v.each(ctx, f, off, len(p), func(ctx context.Context, pc piece) (int, error) {
		defer v.soil(f, d, pc.index)
		return 0, v.writePiece(ctx, f, pc, p[pc.lo:pc.hi])
	})
	v.metrics.written.Add(uint64(n))
	return n, err
}

// writePiece sends one piece to the head of its chunk's chain, which answers when all copies have it.
func (v *Volume) writePiece(ctx context.Context, f file, pc piece, p []byte) error {
	return v.change(ctx, f, pc.index, func(ctx context.Context, addr string, at wire.Place, by chunkstore.Ticket) (*wire.ChangeReply, error) {
		r, _, err := rpc.CallBulk(ctx, v.rpc, addr, wire.WriteChunk, &wire.WriteChunkRequest{Place: at, By: by, Off: pc.off}, [][]byte{p}, nil)
		return r, err
	})
}

// change has the head of a chunk's chain change the chunk once, however often fn has to send the request.
func (v *Volume) change(ctx context.Context, f file, index uint64, fn func(context.Context, string, wire.Place, chunkstore.Ticket) (*wire.ChangeReply, error)) error {
	by := v.tickets.take(0)
	defer func() { v.tickets.giveBack(by) }()
	sent := false // and perhaps carried out
	return v.atHead(ctx, f, index, func(ctx context.Context, addr string, at wire.Place) error {
		for {
			r, err := fn(ctx, addr, at, by)
			if err != nil {
				sent = sent || judge(err) != moved && !errors.Is(err, rpc.ErrUnavailable)
				return err
			}
			if r.Newer == 0 {
				return nil
			}
			if sent {
				return errOutcome
			}
			v.tickets.giveBack(by)
			by = v.tickets.take(r.Newer)
		}
	})
}

// atHead calls fn with the target that heads a chunk's chain, and again as long as that makes sense.
func (v *Volume) atHead(ctx context.Context, f file, index uint64, fn func(ctx context.Context, addr string, at wire.Place) error) error {
	r := newRetry(v.cfg.Timeout)
	for {
		view, chain, err := v.cluster.locate(f.layout, f.ino, index)
		addr := ""
		if err == nil {
			addr = view.addrs[chain.Serving[0]]
			once, cancel := attempt(r.next(ctx))
			err = fn(once, addr, f.place(view, chain.Serving[0], index))
			cancel()
		}
		if err == nil {
			return nil
		}
		if err := v.afterChunk(ctx, &r, view.Epoch, addr, err); err != nil {
			return err
		}
	}
}

func (f file) place(view *view, t placement.TargetID, index uint64) wire.Place {
	return wire.Place{Target: t, Epoch: view.Epoch, Chunk: chunkstore.ID{Ino: f.ino, Index: index}, Layout: f.layout}
}

// afterChunk decides what follows a failed attempt at a chunk under the map of epoch used: nil means another one.
func (v *Volume) afterChunk(ctx context.Context, r *retry, used placement.Epoch, addr string, err error) error {
	if err := v.ended(ctx); err != nil {
		return err
	}
	var s *wire.Status
	verdict := judge(err)
	if verdict == final && !errors.Is(err, errNoTarget) {
		return err
	}
	v.again(addr, err)
	if verdict == busy {
		return r.wait(ctx, err)
	}
	if errors.As(err, &s) && s.Epoch > used && v.refresh(ctx, s.Epoch-1, addr) == nil {
		return r.follow(ctx, err)
	}
	// The next attempt comes after a pause, or as soon as there is a newer map.
	pause, cancel := context.WithTimeout(ctx, r.pause)
	defer cancel()
	if v.refresh(pause, used, "") == nil && v.cluster.view.Load().Epoch > used {
		return r.follow(ctx, err)
	}
	return r.wait(ctx, err)
}

// again notes that a request has to be repeated.
func (v *Volume) again(addr string, cause error) {
	v.metrics.retries.Inc()
	v.log.Debug("request repeated", zap.String("addr", addr), zap.Error(cause))
}
