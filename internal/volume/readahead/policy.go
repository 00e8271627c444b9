package readahead

import (
	"math"
	"slices"
	"time"

	"github.com/benchfs/benchfs/internal/base/resources"
	"github.com/benchfs/benchfs/internal/base/timing"
)

// TestPatterns shows what these values cost in bytes and requests.
const (
	// A smaller block would not repay its request and goroutine. The largest is what one request carries.
	minBlockBytes, maxBlockBytes = 256 << 10, 4 << 20

	// A stream is prefetched after this many reads. One that begins at the start of a file is likely to continue, and
	// so is one that is shorter than earlier ones. Any other may be a single large read that the kernel has split.
	minReadsFromStart = 4
	minReadsPredicted = 2
	minReads          = 24

	// maxReorder is how many read sizes from the expected offset still count as sequential. The kernel's requests
	// are served in parallel, so they can swap places.
	maxReorder = 4

	// historyStreams is how many ended streams predict the length of a new one.
	historyStreams = 8
	// lengthTolerance is by how many reads the streams over records of one size differ, since the kernel reads past
	// both ends of a record unless it has those pages.
	lengthTolerance = 2

	// maxQueueTime is how long a block should take at most. It is a tenth of a client's default timeout, which leaves
	// room for a node to slow down while blocks are on their way.
	maxQueueTime = timing.OperationTimeout / 10
)

// Limits bound the readahead of a client.
type Limits struct {
	PoolBytes   int64 // for all files together
	StreamBytes int64 // how far ahead of one reader
	Streams     int   // per file, including those that have ended
}

// ChooseLimits returns the limits for a process that may use the given CPUs and bytes of memory. The memory is taken
// from the job. Each CPU can run a reader, which needs one block to read and one on its way, and even a small host has
// eight ranks. A larger host has a faster network, which one reader needs more blocks to fill.
func ChooseLimits(cpus int, memory int64) Limits {
	readers := max(cpus, 8)
	pool := min(int64(readers)*2*maxBlockBytes, resources.Divide(memory).Readahead)
	return Limits{PoolBytes: pool, StreamBytes: min(pool/4, 32*maxBlockBytes), Streams: max(2*readers, 64)}
}

// extent is the range of bytes from off up to end.
type extent struct{ off, end int64 }

func (e extent) length() int64           { return e.end - e.off }
func (e extent) contains(off int64) bool { return e.off <= off && off < e.end }
func (e extent) overlaps(o extent) bool  { return max(e.off, o.off) < min(e.end, o.end) }

// bufferBytes returns the memory for a block. Sizes differ by factors of four, because the buffer pool keeps each
// size's memory apart.
func (e extent) bufferBytes() int64 {
	size := int64(minBlockBytes)
	for size < e.length() {
		size *= 4
	}
	return size
}

// stream is a run of nearly sequential reads. A random read is a stream that never continues.
type stream struct {
	extent           // what the reads span
	reads      int   // since the stream began or lost its blocks
	bytes      int64 // of all reads; less than the length if some are late or were skipped
	readBytes  int64 // of the largest read
	prefetched int64 // the offset up to which blocks were planned, or 0

	began, used int64 // policy.clock at the first and last read
	closed      bool  // the file has been closed since, so the stream serves only as history
}

// accepts reports whether a read can belong to the stream.
func (s *stream) accepts(read extent) bool {
	slack := maxReorder * max(read.length(), s.readBytes)
	if gap := read.off - s.end; s.closed || max(gap, -gap) > slack {
		return false
	}

	// A read within the stream is a late one only if that much is missing. Otherwise it comes from a second reader,
	// who needs a stream of its own to keep the blocks that the first has passed.
	return read.end > s.end || read.off < s.off || s.bytes+read.length() <= s.length()
}

// isSequential reports whether the stream may be worth prefetching. The slack of accepts also admits a rank that
// reads every second or fourth record of a shared file. Prefetching would make each host fetch the records of all, so
// a stream must have read three quarters of its range.
func (s *stream) isSequential() bool {
	return s.reads >= minReadsPredicted && 4*s.bytes >= 3*s.length()
}

// wanted returns the range of which the stream may still need prefetched data.
func (s *stream) wanted() extent {
	if s.bytes < s.length() {
		return extent{s.end - (maxReorder+1)*s.readBytes, s.prefetched}
	}
	return extent{s.end, s.prefetched}
}

// policy decides which blocks of a file to hold. It uses no locks, clocks or I/O. The zero value is ready.
type policy struct {
	streams []stream // the most recently used first
	blocks  []extent // disjoint
	left    []extent // what streams wanted before they moved or ended, since the last eviction
	clock   int64    // bytes read so far
}

// find returns the index of the stream that a read continues best, or -1.
func (p *policy) find(read extent) int {
	best := -1
	bestGap := int64(math.MaxInt64)
	for i := 0; i < len(p.streams) && bestGap > 0; i++ {
		s := &p.streams[i]
		gap := max(read.off-s.end, s.end-read.off)
		if gap < bestGap && s.accepts(read) {
			best = i
			bestGap = gap
		}
	}
	return best
}

// findBlock returns the block that holds offset off, if any.
func (p *policy) findBlock(off int64) (extent, bool) {
	for _, b := range p.blocks {
		if b.contains(off) {
			return b, true
		}
	}
	return extent{}, false
}

// mayPrefetch reports whether a read finds a block, or might cause one to be planned.
func (p *policy) mayPrefetch(read extent) bool {
	if _, found := p.findBlock(read.off); found {
		return true
	}
	i := p.find(read)
	return i >= 0 && (len(p.streams) > 1 || p.streams[i].reads+1 >= minReadsFromStart)
}

// record adds a read to its stream, which becomes the first.
func (p *policy) record(read extent, l Limits) {
	p.clock += read.length()
	s := stream{extent: read, began: p.clock}
	if i := p.find(read); i >= 0 {
		s = p.streams[i]
		p.dropStream(i)
	} else if len(p.streams) == l.Streams {
		p.dropStream(l.Streams - 1)
	}
	s.extent = extent{min(s.off, read.off), max(s.end, read.end)}
	s.reads++
	s.bytes += read.length()
	s.readBytes = max(s.readBytes, read.length())
	s.used = p.clock
	p.streams = slices.Insert(p.streams, 0, s)
}

// dropStream removes the stream at index i.
func (p *policy) dropStream(i int) {
	p.leave(&p.streams[i])
	p.streams = slices.Delete(p.streams, i, i+1)
}

// leave makes the next eviction examine the blocks that s wants now.
func (p *policy) leave(s *stream) {
	if wanted := s.wanted(); len(p.blocks) > 0 && wanted.off < wanted.end {
		p.left = append(p.left, wanted)
	}
}

// isStale reports whether a stream has had no read for so long that each of the others could have used up its blocks
// several times. Until then its blocks stay, since what lies past one tensor of a model is the start of another.
func (p *policy) isStale(s *stream, l Limits) bool { return p.clock-s.used > 2*l.PoolBytes }

// evict removes and returns the blocks that no stream wants.
func (p *policy) evict(l Limits) (evicted []extent) {
	if len(p.blocks) == 0 {
		return nil
	}
	for i := len(p.streams) - 1; i >= 0 && p.isStale(&p.streams[i], l); i-- {
		p.leave(&p.streams[i])
		p.streams[i].reads = 0
		p.streams[i].prefetched = 0
	}

	// This runs for each read, so it must not compare all blocks with all streams. Only a block that a stream has left
	// can have become unwanted, and most of those are still wanted by the first stream.
	evicted = p.evictIf(func(b extent) bool {
		if !slices.ContainsFunc(p.left, b.overlaps) {
			return false
		}
		for i := range p.streams {
			if p.streams[i].wanted().overlaps(b) {
				return false
			}
		}
		return true
	})
	p.left = p.left[:0]
	return evicted
}

// evictIf removes and returns the blocks that match.
func (p *policy) evictIf(matches func(extent) bool) (evicted []extent) {
	p.blocks = slices.DeleteFunc(p.blocks, func(b extent) bool {
		if !matches(b) {
			return false
		}
		evicted = append(evicted, b)
		return true
	})
	return evicted
}

// evictAll removes and returns all blocks.
func (p *policy) evictAll() []extent {
	for i := range p.streams {
		p.streams[i].prefetched = 0
	}
	evicted := p.blocks
	p.blocks = nil
	p.left = nil
	return evicted
}

// closeStreams ends all streams, and reports whether any is long enough to be worth remembering.
func (p *policy) closeStreams() (useful bool) {
	for i := range p.streams {
		p.streams[i].closed = true
		useful = useful || p.streams[i].length() > maxBlockBytes
	}
	return useful
}

// budget is what the blocks of a file must fit into, in bytes.
type budget struct {
	Limits
	fileBytes, chunkBytes int64
	share, free           int64 // of the pool
	reach                 int64 // from estimateReach, or 0 if unknown
}

// estimateReach returns how many bytes a stream receives in maxQueueTime, given how long the bytes took that were
// queued for it. The result is at least one block, whose time shows when the node has recovered.
func estimateReach(queued int64, took time.Duration) int64 {
	return max(queued*maxQueueTime.Milliseconds()/max(took.Milliseconds(), 1), minBlockBytes)
}

// forecast returns how many bytes to stay ahead of the first stream, and an offset at which it may well end.
func (p *policy) forecast(b budget) (ahead, stop int64) {
	s := &p.streams[0]
	stop = b.fileBytes
	active := int64(1)
	history := 0
	predicted := false
	for i := 1; i < len(p.streams); i++ {
		other := &p.streams[i]

		// What another stream has read is probably in the page cache, or is another thread's slice.
		if other.off >= s.end && other.length() > minBlockBytes {
			stop = min(stop, other.off)
		}

		// Nothing announces the end of a stream, so one counts as ended if it has had no read since this one began.
		// The records or tensors of a file come in few sizes. We therefore go as far as the next length at which an
		// earlier stream has ended. If the reader passes that, it has lost a few round trips, but no bytes.
		switch ended := other.used < s.began || p.isStale(other, b.Limits); {
		case !ended && other.prefetched > other.end:
			active++
		case ended && history < historyStreams:
			history++
			if other.length()+lengthTolerance*s.readBytes >= s.length() {
				predicted = true
				stop = s.off + min(stop-s.off, other.length())
			}
		}
	}

	// Staying in proportion to the stream's length bounds the share that is wasted when it ends. A stream from the
	// start of the file probably reads all of it. One from elsewhere may be a rank's slice.
	switch {
	case predicted:
		ahead = 8 * s.length()
	case s.off == 0 && s.reads >= minReadsFromStart:
		ahead = 2 * s.length()
	case s.reads >= minReads:
		ahead = s.length() / 4
	default:
		return 0, stop
	}

	// Asking a busy node for more only lengthens its queue, until requests time out.
	if b.reach > 0 {
		ahead = min(ahead, b.reach)
	}

	// Half of the share is left for the blocks that are being read. A small chunk takes a whole buffer.
	buffers := max(min(b.StreamBytes, b.share/active/2)/minBlockBytes, 1)
	return min(max(ahead, minBlockBytes), buffers*min(minBlockBytes, b.chunkBytes)), stop
}

// plan adds and returns the blocks to fetch after the read that was recorded last.
func (p *policy) plan(b budget) (added []extent) {
	s := &p.streams[0]
	if !s.isSequential() {
		return nil
	}
	ahead, stop := p.forecast(b)

	// Take the largest block of which two fit, so that one arrives while the other is read. One that is smaller than
	// the reads would only add requests.
	step := int64(maxBlockBytes)
	for step > minBlockBytes && 2*step > ahead && step/4 >= s.readBytes {
		step /= 4
	}

	for off := max(s.end, s.prefetched); off < stop && off-s.end < ahead; off = s.prefetched {
		if shared, ok := p.findBlock(off); ok {
			s.prefetched = shared.end
			continue
		}

		// Aligned blocks are the same on all hosts, so that a node can merge their reads. A block that spanned chunks
		// would make readers of one wait for the node of another.
		inChunk := off % b.chunkBytes
		block := extent{off, off + min(step-inChunk%step, b.chunkBytes-inChunk, stop-off)}
		for _, other := range p.blocks {
			if other.off > off {
				block.end = min(block.end, other.off)
			}
		}

		// If the pool is full, we do not wait: the reader can always read for itself.
		b.free -= block.bufferBytes()
		if b.free < 0 {
			break
		}
		p.blocks = append(p.blocks, block)
		added = append(added, block)
		s.prefetched = block.end
	}
	return added
}
