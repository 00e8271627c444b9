package extent

import (
	"slices"
	"sort"
	"sync"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// run is a range of a chunk's sectors that is contiguous in one segment.
type run struct {
	first uint32 // first sector within the chunk
	count uint32
	disk  uint64 // sector address in the store, or stageBase plus a staging slot

	spilled bool // the checksums are in checksum blocks, not in memory
}

func (r run) end() uint32 { return r.first + r.count }

// countResident returns the number of r's checksums that are in memory.
func (r run) countResident() int {
	if r.spilled {
		return 0
	}
	return int(r.count)
}

// clip returns the part of r within the chunk sectors [from, to).
func (r run) clip(from, to uint32) run {
	from = max(from, r.first)
	to = min(to, r.end())
	return run{from, to - from, r.disk + uint64(from-r.first), r.spilled}
}

// valid reports whether r fits within one segment or one staging slot.
func (r run) valid() bool {
	if r.staged() {
		return r.count == 1 && !r.spilled
	}
	return r.disk/segmentSectors == (r.disk+uint64(r.count)-1)/segmentSectors
}

// appendRun appends r to list, coalescing it with the last run if they are contiguous.
func appendRun(list []run, r run) []run {
	if n := len(list); n > 0 {
		l := &list[n-1]
		adjacent := l.end() == r.first && l.disk+uint64(l.count) == r.disk
		if adjacent && r.disk%segmentSectors != 0 && !r.staged() && l.spilled == r.spilled {
			l.count += r.count
			return list
		}
	}
	return append(list, r)
}

// chunk is the in-memory state of a chunk. BenchmarkOpen and BenchmarkScaleStore measure its size.
type chunk struct {
	mu         sync.Mutex         // guards the other fields
	exists     bool               // false before the first commit and after the removal
	sectors    uint32             // number of allocated sectors, including checksum blocks
	version    uint64             // from the Stamp of the last mutation
	history    *chunkmeta.History // nil if the next three fields stand for it; use loadHistory
	floor      uint64             // History.Floor of an idle chunk, otherwise 0
	written    int64              // History.Written.End of an idle chunk, in bytes
	generation uint64             // History.Generation of an idle chunk
	mtime      posix.Time
	length     int64    // bytes, including holes
	runs       []run    // sorted; the checksum blocks come last
	sums       []uint32 // CRC-32C of each sector of the runs that are not spilled, in order
}

func (c *chunk) info(id chunkmeta.ID) chunkmeta.Info {
	return chunkmeta.Info{
		ID: id, Version: c.version, Length: c.length, Bytes: int64(c.sectors-c.countBlocks()) * sectorBytes,
		Mtime: c.mtime, History: c.loadHistory(),
	}
}

// findOverlap returns i and j such that runs[i:j] are the runs overlapping the sectors [first,
// end).
func (c *chunk) findOverlap(first, end uint32) (i, j int) {
	i = sort.Search(len(c.runs), func(i int) bool { return c.runs[i].end() > first })
	j = i + sort.Search(len(c.runs)-i, func(j int) bool { return c.runs[i+j].first >= end })
	return i, j
}

// appendRunsIn appends the chunk's runs, clipped to the sectors [first, end), to list.
func (c *chunk) appendRunsIn(list []run, first, end uint32) []run {
	i, j := c.findOverlap(first, end)
	for _, r := range c.runs[i:j] {
		list = append(list, r.clip(first, end))
	}
	return list
}

// countAllocated returns the number of allocated sectors in [first, end).
func (c *chunk) countAllocated(first, end uint32) int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.countAllocatedLocked(first, end)
}

func (c *chunk) countAllocatedLocked(first, end uint32) (n int64) {
	i, j := c.findOverlap(first, end)
	for _, r := range c.runs[i:j] {
		n += int64(r.clip(first, end).count)
	}
	return n
}

// countSumsBefore returns the number of checksums in sums that precede a sector.
func (c *chunk) countSumsBefore(sector uint32) (n int) {
	if len(c.runs) == 0 {
		return 0
	}
	first := c.runs[0].first
	last := c.runs[len(c.runs)-1]
	if last.first < firstBlock && int(last.end()-first) == len(c.sums) { // no holes
		return min(max(int(sector)-int(first), 0), len(c.sums))
	}
	for _, r := range c.runs {
		if r.first >= sector {
			break
		}
		n += r.clip(0, sector).countResident()
	}
	return n
}

func (c *chunk) size() int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.length
}

// lockIfPresent locks c and returns true, unless c is nil or does not exist.
func (c *chunk) lockIfPresent() bool {
	if c == nil {
		return false
	}
	c.mu.Lock()
	if !c.exists {
		c.mu.Unlock()
		return false
	}
	return true
}

// reset returns c to the state of a nonexistent chunk.
func (c *chunk) reset() {
	c.exists = false
	c.sectors = 0
	c.version = 0
	c.mtime = 0
	c.length = 0
	c.runs = nil
	c.sums = nil
	c.storeHistory(nil)
}

// storeHistory sets the history. Once its requests have expired, a history usually consists of just three numbers.
// They are stored inline, which saves an allocation for each idle chunk.
func (c *chunk) storeHistory(h *chunkmeta.History) {
	c.history = h
	c.floor = 0
	c.written = 0
	c.generation = 0
	if h != nil && h.Floor != 0 && len(h.Requests) == 0 && len(h.Written.OutOfOrder) == 0 {
		c.history = nil
		c.floor = h.Floor
		c.written = h.Written.End
		c.generation = h.Generation
	}
}

func (c *chunk) loadHistory() *chunkmeta.History {
	if c.floor == 0 {
		return c.history
	}
	return &chunkmeta.History{Floor: c.floor, Written: chunkmeta.Written{End: c.written}, Generation: c.generation}
}

func (c *chunk) setAttributes(r *record) {
	c.exists = true
	c.version = r.Version
	c.mtime = r.Mtime
	c.length = r.Length
	c.storeHistory(c.loadHistory().Merge(r.History).Truncate(r.Length))
}

// apply updates the chunk from r and returns the runs that were replaced.
func (c *chunk) apply(r *record) (freed []run) {
	c.setAttributes(r)
	if r.First == r.End {
		return nil
	}
	freed = c.replace(r.First, r.End, r.Runs, r.Sums)
	if r.First < firstBlock {
		return c.dropUnusedBlocks(freed, groupOf(r.First), groupOf(r.End-1))
	}

	// The record stores a checksum block, which takes over the group's checksums from memory.
	g := group(r.First - firstBlock)
	c.markSpilled(g)
	return c.dropUnusedBlocks(freed, g, g)
}

// replace replaces the sectors [first, end) with runs, whose checksums are sums. It returns the old runs.
func (c *chunk) replace(first, end uint32, runs []run, sums []uint32) (old []run) {
	old = c.appendRunsIn(nil, first, end)
	at := c.countSumsBefore(first)
	resident := 0
	for _, r := range old {
		c.sectors -= r.count
		resident += r.countResident()
	}
	for _, r := range runs {
		c.sectors += r.count
	}
	c.replaceRuns(first, end, runs)
	c.sums = slices.Replace(c.sums, at, at+resident, sums...)
	switch {
	case len(c.runs) == 0:
		c.runs = nil
		c.sums = nil
	case cap(c.sums) > 2*len(c.sums)+16:
		c.sums = slices.Clone(c.sums)
	}
	return old
}

// initFromRecord initializes a new chunk from a checkpoint's record, taking ownership of its slices.
func (c *chunk) initFromRecord(r *record) {
	c.setAttributes(r)
	c.runs = r.Runs
	c.sums = r.Sums
	for _, p := range c.runs {
		c.sectors += p.count
	}
}

// replaceRuns replaces the sectors [first, end) with put and coalesces adjacent runs.
func (c *chunk) replaceRuns(first, end uint32, put []run) {
	i, j := c.findOverlap(first, end)
	var scratch [8]run
	list := scratch[:0]

	// The list includes one neighbor on each side, so that appendRun can merge it with the new runs. The neighbor
	// is the rest of a run that the range cuts, or else the adjacent run.
	if i < j && c.runs[i].first < first {
		list = append(list, c.runs[i].clip(0, first))
	} else if i > 0 {
		i--
		list = append(list, c.runs[i])
	}
	for _, r := range put {
		list = appendRun(list, r)
	}
	if j > 0 && c.runs[j-1].end() > end && c.runs[j-1].first < end {
		list = appendRun(list, c.runs[j-1].clip(end, sectorLimit))
	} else if j < len(c.runs) {
		list = appendRun(list, c.runs[j])
		j++
	}

	// Most chunks have few runs, and there are millions of chunks, so avoid the spare capacity of a grown slice.
	if i == 0 && j == len(c.runs) {
		c.runs = slices.Clone(list)
		return
	}
	c.runs = slices.Replace(c.runs, i, j, list...)
}

// snapshot returns a record that recreates the chunk. It shares no mutable memory with c.
func (c *chunk) snapshot(id chunkmeta.ID, s *stagingArea) record {
	r := record{
		Kind: kindUpdate, ID: id, Version: c.version, History: c.loadHistory(), Mtime: c.mtime, Length: c.length,
		Runs: slices.Clone(c.runs), Sums: slices.Clone(c.sums),
	}
	for _, p := range c.runs {
		r.End = p.end()
		if p.staged() {
			r.Pages = append(r.Pages, slices.Clone(s.slot(p).content()))
		}
	}
	return r
}
