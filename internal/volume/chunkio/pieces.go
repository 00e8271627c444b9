package chunkio

import (
	"iter"
	"slices"
	"sort"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Sizes of requests.
const (
	MaxPieces   = 8       // concurrent RPCs per read or write
	MaxPiece    = 4 << 20 // bytes per RPC; larger chunks take several
	SectorBytes = 4 << 10 // bytes per checksum, and so the granularity of corruption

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
			p.hi = lo + int(min(chunk-p.off, MaxPiece-p.off%MaxPiece, int64(n-lo)))
			if !yield(p) {
				return
			}
			lo = p.hi
		}
	}
}

// forEachPiece runs fn concurrently on the pieces of the n bytes at off. On failure, fn returns the
// number of bytes it transferred. The result is the length of the prefix that succeeded and the
// error at the lowest offset. The common single-piece case starts no goroutine.
func (f *File) forEachPiece(off int64, n int, fn func(piece) (int, error)) (int, error) {
	prog := NewProgress(n)
	run := func(p piece) {
		if done, err := fn(p); err != nil {
			prog.FailAt(p.lo+done, err)
		}
	}
	var group errgroup.Group
	group.SetLimit(MaxPieces)
	for p := range splitRange(f.layout.ChunkBytes, off, n) {
		if p.hi-p.lo == n {
			run(p)
			break
		}
		if !prog.PrecedesFailure(p.lo) {
			break // data past a failure is not reported to the caller
		}
		group.Go(func() error { run(p); return nil })
	}
	_ = group.Wait()
	return prog.Result()
}

// inFile returns the file offsets of p.
func (p piece) inFile(chunkBytes uint32) command.Range {
	off := int64(p.index)*int64(chunkBytes) + p.off
	return command.Range{Off: off, End: off + int64(p.hi-p.lo)}
}

// CountSectors returns how many sectors the given bytes need.
func CountSectors(bytes int64) int64 { return bytes/SectorBytes + min(bytes%SectorBytes, 1) }

// Progress tracks the lowest offset at which a concurrent transfer failed. Once all pieces have
// completed, every byte before that offset has been transferred.
type Progress struct {
	mu   sync.Mutex
	done int   // bytes before the first failure
	err  error // that failure
}

// NewProgress begins a transfer of n bytes.
func NewProgress(n int) *Progress { return &Progress{done: n} }

// FailAt records that the transfer failed at offset n.
func (f *Progress) FailAt(n int, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if n < f.done {
		f.done, f.err = n, err
	}
}

// PrecedesFailure reports whether offset lo is before every failure recorded so far.
func (f *Progress) PrecedesFailure(lo int) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return lo < f.done
}

// Result returns the length of the successful prefix and the error that ended it.
func (f *Progress) Result() (int, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.done, f.err
}

// Spans is a set of bytes or sectors, stored as sorted, non-adjacent ranges [lo, hi).
type Spans [][2]int64

// Add inserts [lo, hi) and returns the number of its elements that were not already in the set.
func (s *Spans) Add(lo, hi int64) int64 {
	if lo >= hi {
		return 0
	}
	first := sort.Search(len(*s), func(i int) bool { return (*s)[i][1] >= lo })
	added, last := hi-lo, first
	for ; last < len(*s) && (*s)[last][0] <= hi; last++ {
		r := (*s)[last]
		added -= max(min(hi, r[1])-max(lo, r[0]), 0)
	}
	if last > first {
		lo, hi = min(lo, (*s)[first][0]), max(hi, (*s)[last-1][1])
	}
	*s = slices.Replace(*s, first, last, [2]int64{lo, hi})
	return added
}

// Split returns the requests that write the bytes in s, in ascending order and without their bodies.
func (s Spans) Split(chunkBytes uint32) (all []Write) {
	var size int
	for _, span := range s {
		for pc := range splitRange(chunkBytes, span[0], int(span[1]-span[0])) {
			last := len(all) - 1
			size += pc.hi - pc.lo
			if last < 0 || all[last].Index != pc.index || size > MaxPiece ||
				len(all[last].Ranges) == wire.MaxWriteExtents {
				all, last, size = append(all, Write{Index: pc.index}), last+1, pc.hi-pc.lo
			}
			all[last].Ranges = append(all[last].Ranges, pc.inFile(chunkBytes))
		}
	}
	return all
}
