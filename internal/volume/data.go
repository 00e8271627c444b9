package volume

import (
	"context"
	"errors"
	"iter"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	maxPieces = 8       // concurrent RPCs per read or write
	maxPiece  = 4 << 20 // bytes per RPC; larger chunks take several
	sector    = 4 << 10 // checksum unit, and so the granularity of corruption

	maxOrderedWrite = 1 << 20 // bytes; covers every request of a mount
)

// piece is the part of a read or write that one RPC transfers. It never crosses a chunk boundary.
type piece struct {
	index  uint64 // chunk index
	off    int64  // offset within the chunk
	lo, hi int    // range in the caller's buffer
}

// splitRange yields the pieces of the n bytes at file offset off.
func splitRange(chunkBytes uint32, off int64, n int) iter.Seq[piece] {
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

// file holds the properties that determine the placement of a file's chunks.
type file struct {
	ino    posix.Ino
	layout placement.Layout // at the time of the open; see current
	update *layoutUpdate
}

// startOf returns the file offset of a chunk.
func (f file) startOf(index uint64) int64 { return int64(index) * int64(f.layout.ChunkBytes) }

// rangeOf returns the file offsets of a piece.
func (f file) rangeOf(pc piece) command.Range {
	off := f.startOf(pc.index) + pc.off
	return command.Range{Off: off, End: off + int64(pc.hi-pc.lo)}
}

func (f file) checkRange(n int, off int64) error {
	switch {
	case f.layout.ChunkBytes == 0:
		return syscall.EIO // not a regular file
	case off < 0:
		return syscall.EINVAL
	case off > posix.FileSizeMax-int64(n):
		return syscall.EFBIG
	}
	return nil
}

// forEachPiece runs fn concurrently on the pieces of the n bytes at off. On failure, fn returns the
// number of bytes it transferred. The result is the length of the prefix that succeeded and the
// error at the lowest offset. The common single-piece case starts no goroutine.
func (f file) forEachPiece(off int64, n int, fn func(piece) (int, error)) (int, error) {
	prog := newProgress(n)
	run := func(p piece) {
		if done, err := fn(p); err != nil {
			prog.failAt(p.lo+done, err)
		}
	}
	var group errgroup.Group
	group.SetLimit(maxPieces)
	for p := range splitRange(f.layout.ChunkBytes, off, n) {
		if p.hi-p.lo == n {
			run(p)
			break
		}
		if !prog.precedesFailure(p.lo) {
			break // data past a failure is not reported to the caller
		}
		group.Go(func() error { run(p); return nil })
	}
	_ = group.Wait()
	return prog.result()
}

// write writes p at byte offset off and returns the length of the prefix written. Its pieces travel
// in parallel, so all but the first are out of order: if this client dies, size recovery keeps them
// only up to the first gap. If outOfOrder is set, that also applies to the first.
func (m *mutation) write(ctx context.Context, f *inode, p []byte, off int64, outOfOrder bool) (n int, err error) {
	// A small write that straddles two chunks is sent in order, so that no part of it is stored after a refused one.
	chunk := int(f.layout.ChunkBytes)
	if first := chunk - int(off%int64(chunk)); first < len(p) && len(p) <= min(chunk, maxOrderedWrite) {
		if n, err = m.write(ctx, f, p[:first], off, outOfOrder); err != nil {
			return n, err
		}
		n, err = m.write(ctx, f, p[first:], off+int64(first), true)
		return first + n, err
	}
	defer func() { m.w.s.v.metrics.written.Add(uint64(n)) }()
	return f.forEachPiece(off, len(p), func(pc piece) (int, error) {
		w := chunkWrite{index: pc.index, ranges: []command.Range{f.rangeOf(pc)}, body: [][]byte{p[pc.lo:pc.hi]}}
		return 0, m.writeChunk(ctx, f, w, outOfOrder || pc.lo > 0)
	})
}

// writeAtEOF writes p at the end of the file. The first piece is sent after all others, so that size
// recovery finds either all of p or a gap before its first stored byte.
func (m *mutation) writeAtEOF(ctx context.Context, f *inode, p []byte) error {
	var first piece
	for first = range splitRange(f.layout.ChunkBytes, m.eof, len(p)) {
		break
	}
	if first.hi < len(p) {
		if _, err := m.write(ctx, f, p[first.hi:], m.eof+int64(first.hi), true); err != nil {
			return err
		}
	}
	_, err := m.write(ctx, f, p[:first.hi], m.eof, false)
	return err
}

// chunkWrite is the data of one write request.
type chunkWrite struct {
	index  uint64          // chunk index
	ranges []command.Range // file offsets, ascending
	body   [][]byte
}

// writeChunk sends w to the chain head, which responds once all replicas have it.
func (m *mutation) writeChunk(ctx context.Context, f *inode, w chunkWrite, outOfOrder bool) error {
	v, start := m.w.s.v, f.startOf(w.index)
	var extents []chunkmeta.Extent
	if len(w.ranges) > 1 {
		for _, r := range w.ranges {
			extents = append(extents, chunkmeta.Extent{Off: r.Off - start, Len: r.End - r.Off})
		}
	}
	synced, used := false, f.file
	err := m.apply(ctx, f.file, w.index, w.ranges, func(ctx context.Context, c chunkCall) (*wire.MutationReply, error) {
		r, _, err := rpc.CallBulk(ctx, v.Cluster.RPC, c.addr, wire.WriteChunk, &wire.WriteChunkRequest{
			ChunkAddr: c.at, RequestID: c.id, Token: m.grant.Generation, UnderLock: m.isUnderLock(), Sync: m.sync,
			Off: w.ranges[0].Off - start, Extents: extents, OutOfOrder: outOfOrder,
			User: wire.User(f.lastWriter.Load()),
		}, w.body, nil)
		synced, used.layout = err == nil && r.Synced, c.at.Layout
		return r, err
	})
	if !synced {
		v.markDirty(used, &f.dirty, w.index)
	}
	return err
}

// chunkCall addresses one attempt of a request to a chain's head.
type chunkCall struct {
	addr string
	at   wire.ChunkAddr
	id   chunkmeta.RequestID // of a mutation
}

// apply performs a chunk mutation at most once. fn sends the request to the chain head, and
// its retries carry the same request ID. changed are the ranges of m's file that the request modifies.
func (m *mutation) apply(
	ctx context.Context, f file, index uint64, changed []command.Range,
	fn func(context.Context, chunkCall) (*wire.MutationReply, error),
) error {
	v := m.w.s.v
	id := v.requestIDs.acquire(0)
	defer func() { v.requestIDs.release(id) }()
	sent := false // an earlier attempt may have been applied
	timeout := v.cfg.Timeout
	if m.patient {
		timeout = route.Forever
	}
	err := v.callHead(ctx, f, index, timeout, func(ctx context.Context, c chunkCall) error {
		for {
			if m.lostBeforeCreate() {
				return wire.ErrFenced
			}
			r, err := fn(ctx, chunkCall{c.addr, c.at, id})
			if err != nil {
				sent = sent || route.Classify(err) != route.Redirect && !errors.Is(err, rpc.ErrUnavailable)
				return err
			}
			if r.SeqFloor == 0 {
				for _, c := range changed {
					m.addOverwrite(command.Overwrite{Range: c, Client: id.Client, Number: r.Overwrite})
				}
				return nil
			}
			if sent {
				return errOutcomeUnknown
			}
			v.requestIDs.release(id)
			id = v.requestIDs.acquire(r.SeqFloor)
		}
	})
	if sent || err == nil {
		m.sent.Store(true)
	}
	return err
}

// callHead calls fn with the head of a chunk's chain, retrying until it succeeds, fails permanently
// or times out.
func (v *Volume) callHead(
	ctx context.Context, f file, index uint64, timeout time.Duration, fn func(context.Context, chunkCall) error,
) error {
	r := route.NewRetry(timeout)
	for {
		f = f.current()
		view, chain, err := v.Cluster.Locate(f.layout, f.ino, index)
		addr := ""
		if err == nil {
			addr = view.Addrs[chain.Serving[0]]
			attemptCtx, cancel := route.WithAttemptTimeout(r.NextAttempt(ctx))
			err = fn(attemptCtx, chunkCall{addr: addr, at: f.chunkAddr(view, chain.Serving[0], index)})
			cancel()
		}
		if err == nil {
			return nil
		}
		v.suspectLayout(ctx, f, view, &chain, err)
		if err := v.Cluster.HandleChunkError(ctx, &r, view.Epoch, addr, err); err != nil {
			return err
		}
	}
}

func (f file) chunkAddr(view *route.View, t placement.TargetID, index uint64) wire.ChunkAddr {
	return wire.ChunkAddr{Target: t, Epoch: view.Epoch, Chunk: chunkmeta.ID{Ino: f.ino, Index: index}, Layout: f.layout}
}

// errOutcomeUnknown is returned when a retry arrives too late for the target to determine whether
// an earlier attempt was applied.
var errOutcomeUnknown = route.Unavailable(errors.New("outcome unknown: the write may have been applied"))
