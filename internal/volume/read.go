package volume

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"syscall"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
)

// readSource is a file together with the generation in which the reader has learned its size.
type readSource struct {
	file
	generation uint64
	user       wire.User // for the slow request log
}

// staleSizeError ends a read that has found a newer generation. The range may now lie past the end of
// the file, where targets can hold parts of an unfinished write.
type staleSizeError struct{ generation uint64 }

func (staleSizeError) Error() string { return "cached file size is out of date" }

// read reads len(p) bytes at byte offset off of a regular file. It returns io.EOF if the file
// ends first. Holes read as zeros. If data is corrupt on all replicas, it returns the preceding
// bytes and EIO.
//
// The file size is fetched only after a short chunk read, which means a hole or end of file.
// Missing ranges below that size are then read again, because they may have been written between
// the two responses. They are holes only if the file was not truncated meanwhile.
func (v *Volume) read(ctx context.Context, f readSource, p []byte, off int64) (int, error) {
	if off > posix.FileSizeMax-int64(len(p)) && off >= 0 {
		p = p[:max(posix.FileSizeMax-off, 0)]
	}
	if err := f.checkRange(len(p), off); err != nil || len(p) == 0 {
		return 0, err
	}
	for {
		n, err := v.readSparse(ctx, f, p, off)
		if isCorruption(err) {
			n, err = v.readUpToEOF(ctx, f, p, off, n, err)
		}
		if err != errTruncated {
			v.metrics.read.Add(uint64(n))
			return n, err
		}
	}
}

// readUpToEOF completes a read that failed with cause after n bytes, if the failure lies past the end
// of the file. The recorded loss of a file that is being written can extend there.
func (v *Volume) readUpToEOF(ctx context.Context, f readSource, p []byte, off int64, n int, cause error) (int, error) {
	attr, err := v.getSize(ctx, f.ino)
	left := max(attr.Size-off, 0)
	if err != nil || left >= int64(len(p)) {
		return n, cause
	}
	if left == 0 {
		return 0, io.EOF
	}
	n, err = v.readSparse(ctx, f, p[:left], off)
	return n, cmp.Or(err, io.EOF)
}

// errDataMissing covers the losses that cannot be recorded, such as unsynced data at a power failure.
var errDataMissing = fmt.Errorf("%w: data is missing from a file without holes; run benchfs fsck", syscall.EIO)

// isDense reports whether a proves that every sector of the file has been written.
func (f file) isDense(a *posix.Attr) bool {
	return !a.Writing && f.layout.ChunkBytes%sector == 0 && a.Blocks == countSectors(a.Size)*(sector/512)
}

// errTruncated restarts a read whose gaps may stem from a concurrent truncation.
var errTruncated = errors.New("truncated during the read")

// gap is a range of the caller's buffer for which a chunk returned no data.
type gap struct{ lo, hi int }

// readFlushed is readChunks after a flush of the buffered writes to that range. It must follow the
// query of the size, which includes them.
func (v *Volume) readFlushed(ctx context.Context, f readSource, p []byte, off int64) (int, []gap, error) {
	if b := v.buffers.find(f.ino); b.overlaps(off, off+int64(len(p))) {
		if err := b.flush(ctx); err != nil {
			return 0, nil, err
		}
	}
	return v.readChunks(ctx, f, p, off)
}

// readChunks reads the existing chunk data. n is the length of the prefix before err. The gaps are
// unordered, and their contents in p are unspecified.
func (v *Volume) readChunks(ctx context.Context, f readSource, p []byte, off int64) (n int, gaps []gap, err error) {
	var mu sync.Mutex
	n, err = f.forEachPiece(off, len(p), func(pc piece) (int, error) {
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

// readSparse is like readFlushed, but uses the file size to tell holes from the end of the file.
func (v *Volume) readSparse(ctx context.Context, f readSource, p []byte, off int64) (int, error) {
	n, gaps, err := v.readFlushed(ctx, f, p, off)
	if len(gaps) == 0 {
		return n, err
	}
	attr, attrErr := v.getSize(ctx, f.ino)
	if attrErr != nil {
		return 0, attrErr
	}
	if left := max(attr.Size-off, 0); left < int64(len(p)) && left <= int64(n) {
		n, err = int(left), io.EOF
	}
	holes, firstAbsent := false, n // offset in p of the first gap that spans a sector boundary
	for _, g := range gaps {
		g.hi = min(g.hi, n)
		if g.lo >= g.hi {
			continue
		}
		hole := p[g.lo:g.hi]
		clear(hole)
		got, missing, e := v.readFlushed(ctx, f, hole, off+int64(g.lo))
		if e != nil {
			n, err = min(n, g.lo+got), e
		}
		for _, m := range missing {
			clear(hole[m.lo:m.hi]) // a failed attempt may have left data there
			holes = true
			lo, hi := g.lo+m.lo, g.lo+m.hi
			if at := lo + int(-(off+int64(lo))&(sector-1)); at < hi {
				firstAbsent = min(firstAbsent, lo)
			}
		}
	}
	if holes {
		if after, err := v.getSize(ctx, f.ino); err != nil {
			return 0, err
		} else if after.Generation != attr.Generation || after.Size < attr.Size { // the latter if a flush failed
			return 0, errTruncated
		} else if firstAbsent < n && after.Version == attr.Version && f.isDense(&after) {
			return firstAbsent, errDataMissing
		}
	}
	return n, err
}

// readPiece reads one piece from the least loaded replica, failing over to the others. A short or
// missing chunk gives a short read with a nil error.
func (v *Volume) readPiece(ctx context.Context, f readSource, pc piece, p []byte) (int, error) {
	r := route.NewRetry(v.cfg.Timeout)
	corrupt := 0
	next := -1 // chain index of the next replica to try
	for try := 0; ; try++ {
		f.file = f.current()
		view, chain, err := v.Cluster.Locate(f.layout, f.ino, pc.index)
		addr := ""
		if err == nil {
			if next < 0 {
				next = v.replicas.pickReplica(chain.Serving)
			}
			at := next % len(chain.Serving)
			next = at + 1
			target := chain.Serving[at]
			addr = view.Addrs[target]
			chunk := f.chunkAddr(view, target, pc.index)
			req := wire.ReadChunkRequest{ChunkAddr: chunk, Off: pc.off, Len: len(p), User: f.user}
			var got readResult
			got, err = v.readHedged(r.NextAttempt(ctx), view, chain.Serving, at, req, p)
			if got.n > 0 && got.generation > f.generation {
				return 0, staleSizeError{got.generation}
			}
			if err == nil {
				return got.n, nil
			}
			if IsErrno(err, syscall.ENOENT) {
				return 0, nil
			}
			if isCorruption(err) {
				v.Cluster.Log.Warn("lost or corrupt chunk replica; read fails with EIO unless another replica is intact",
					zap.Stringer("chunk", req.Chunk), zap.Uint32("target", uint32(target)), zap.Error(err))
				if corrupt++; corrupt < len(chain.Serving) {
					continue // another replica may be intact
				}
				return v.readUntilCorruption(ctx, f, pc, p, err)
			}
			if route.Classify(err) == route.Unreachable && try+1 < len(chain.Serving) {
				continue
			}
			if route.Classify(err) == route.Redirect && at > 0 {
				next = 0 // a write is in progress, so only the head is authoritative
				if corrupt == 0 && !hasNewerEpoch(err, view.Epoch) {
					continue
				}
				corrupt = 0 // a corrupt head will soon be replaced
			}
		}
		v.suspectLayout(ctx, f.file, view, &chain, err)
		if err := v.Cluster.HandleChunkError(ctx, &r, view.Epoch, addr, err); err != nil {
			return 0, err
		}
	}
}

// hasNewerEpoch reports whether err refers to a cluster map newer than epoch e.
func hasNewerEpoch(err error, e placement.Epoch) bool {
	var s *wire.Status
	return errors.As(err, &s) && s.Epoch > e
}

func isCorruption(err error) bool {
	var s *wire.Status
	return errors.As(err, &s) && s.Class == wire.Broken
}

// readUntilCorruption bisects a piece that failed with cause, so that a corrupt sector does not
// fail the whole read. It returns the number of bytes before the first corrupt sector.
func (v *Volume) readUntilCorruption(ctx context.Context, f readSource, pc piece, p []byte, cause error) (int, error) {
	first := (pc.off + sector) / sector * sector // start of the second sector
	if first >= pc.off+int64(len(p)) {
		return 0, cause
	}
	mid := int64(len(p)) / 2
	mid = max((pc.off+mid)/sector*sector, first) - pc.off
	n, err := v.readPiece(ctx, f, pc, p[:mid])
	if err != nil || int64(n) < mid {
		return n, cmp.Or(err, cause) // a short chunk does not make the rest a hole
	}
	pc.off += mid
	n, err = v.readPiece(ctx, f, pc, p[mid:])
	return int(mid) + n, err
}
