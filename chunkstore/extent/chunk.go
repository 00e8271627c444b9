package extent

import (
	"slices"
	"sort"
	"sync"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/posix"
)

// run is a range of a chunk's sectors that is contiguous in one data file.
type run struct {
	first uint32 // first sector within the chunk
	count uint32
	disk  uint64 // sector address in the store, or stageBase plus a staging slot
}

func (r run) end() uint32 { return r.first + r.count }

// clip returns the part of r within the chunk sectors [from, to).
func (r run) clip(from, to uint32) run {
	from, to = max(from, r.first), min(to, r.end())
	return run{from, to - from, r.disk + uint64(from-r.first)}
}

// valid reports whether r fits within one data file or one staging slot.
func (r run) valid() bool {
	if r.staged() {
		return r.count == 1
	}
	return r.disk/fileSectors == (r.disk+uint64(r.count)-1)/fileSectors
}

// appendRun appends r to list, coalescing it with the last run if they are contiguous.
func appendRun(list []run, r run) []run {
	if n := len(list); n > 0 {
		l := &list[n-1]
		if l.end() == r.first && l.disk+uint64(l.count) == r.disk && r.disk%fileSectors != 0 && !r.staged() {
			l.count += r.count
			return list
		}
	}
	return append(list, r)
}

// chunk is the in-memory state of a chunk. Including its index entry, a single-sector chunk takes
// 184 bytes, and each additional sector 4 (see BenchmarkOpen).
type chunk struct {
	mu      sync.Mutex
	exists  bool
	base    uint32 // sector number of sums[0]
	sectors uint32 // number of allocated sectors
	version uint64
	history *chunkstore.History
	mtime   posix.Time
	length  int64
	runs    []run
	sums    []uint32 // CRC-32C per sector; undefined for holes
}

func (c *chunk) info(id chunkstore.ID) chunkstore.Info {
	return chunkstore.Info{ID: id, Version: c.version, Length: c.length, Bytes: int64(c.sectors) * sectorBytes, Mtime: c.mtime, History: c.history}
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
func (c *chunk) countAllocated(first, end uint32) (n int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	i, j := c.findOverlap(first, end)
	for _, r := range c.runs[i:j] {
		n += int64(r.clip(first, end).count)
	}
	return n
}

func (c *chunk) size() int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.length
}

func (c *chunk) isPresent() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.exists
}

// reset returns c to the state of a nonexistent chunk.
func (c *chunk) reset() {
	c.exists, c.base, c.sectors, c.version, c.history, c.mtime, c.length, c.runs, c.sums = false, 0, 0, 0, nil, 0, 0, nil, nil
}

// apply updates the chunk from r and returns the runs that were replaced.
func (c *chunk) apply(r *record) (freed []run) {
	c.exists, c.version, c.history, c.mtime, c.length = true, r.Version, c.history.Merge(r.History).Truncate(r.Length), r.Mtime, r.Length
	if r.First == r.End {
		return nil
	}
	freed = c.appendRunsIn(nil, r.First, r.End)
	for _, f := range freed {
		c.sectors -= f.count
	}
	c.replaceRuns(r.First, r.End, r.Runs)
	sums := r.Sums
	for _, p := range r.Runs {
		c.sectors += p.count
		c.growSums(p.first, p.end())
		copy(c.sums[p.first-c.base:], sums[:p.count])
		sums = sums[p.count:]
	}
	c.shrinkSums()
	return freed
}

// initFromRecord initializes a new chunk from r, taking ownership of r's slices where possible.
func (c *chunk) initFromRecord(r *record) {
	if len(r.Runs) == 0 || int(r.End-r.Runs[0].first) != len(r.Sums) { // empty or sparse
		c.apply(r)
		return
	}
	c.exists, c.version, c.history, c.mtime, c.length = true, r.Version, c.history.Merge(r.History).Truncate(r.Length), r.Mtime, r.Length
	c.base, c.sectors, c.runs, c.sums = r.Runs[0].first, uint32(len(r.Sums)), r.Runs, r.Sums
}

// replaceRuns replaces the sectors [first, end) with put and coalesces adjacent runs.
func (c *chunk) replaceRuns(first, end uint32, put []run) {
	i, j := c.findOverlap(first, end)
	var scratch [8]run
	list := scratch[:0]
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
		list = appendRun(list, c.runs[j-1].clip(end, maxSector))
	} else if j < len(c.runs) {
		list = appendRun(list, c.runs[j])
		j++
	}
	if i == 0 && j == len(c.runs) {
		c.runs = slices.Clone(list)
		return
	}
	c.runs = slices.Replace(c.runs, i, j, list...)
}

// growSums extends sums to cover the sectors [first, end).
func (c *chunk) growSums(first, end uint32) {
	if len(c.sums) == 0 {
		c.base, c.sums = first, make([]uint32, end-first)
		return
	}
	if first < c.base {
		c.sums = append(make([]uint32, c.base-first, uint32(len(c.sums))+c.base-first), c.sums...)
		c.base = first
	}
	if more := int(end-c.base) - len(c.sums); more > 0 {
		c.sums = append(c.sums, make([]uint32, more)...)
	}
}

// shrinkSums releases the checksums past the last run, as left by a truncation.
func (c *chunk) shrinkSums() {
	if len(c.runs) == 0 {
		c.runs, c.sums, c.base = nil, nil, 0
		return
	}
	c.sums = c.sums[:c.runs[len(c.runs)-1].end()-c.base]
	if cap(c.sums) > 2*len(c.sums)+16 {
		c.sums = slices.Clone(c.sums)
	}
}

// snapshot returns a record that recreates the chunk. It shares no mutable memory with c.
func (c *chunk) snapshot(id chunkstore.ID, s *stagingArea) record {
	r := record{Kind: kindUpdate, ID: id, Version: c.version, History: c.history, Mtime: c.mtime, Length: c.length, Runs: slices.Clone(c.runs)}
	for _, p := range c.runs {
		r.End = p.end()
		r.Sums = append(r.Sums, c.sums[p.first-c.base:p.end()-c.base]...)
		if p.staged() {
			r.Pages = append(r.Pages, slices.Clone(s.slot(p).content()))
		}
	}
	return r
}
