package extent

import (
	"slices"
	"sort"
	"sync"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/posix"
)

// run is a piece of a chunk that lies in one piece in one data file.
type run struct {
	first uint32 // sector of the chunk
	count uint32
	disk  uint64 // sector of the store
}

func (r run) end() uint32 { return r.first + r.count }

// cut returns what of r lies between two sectors of the chunk.
func (r run) cut(from, to uint32) run {
	from, to = max(from, r.first), min(to, r.end())
	return run{from, to - from, r.disk + uint64(from-r.first)}
}

// valid reports whether r can be: in one data file, or in one slot of the stage.
func (r run) valid() bool {
	if r.staged() {
		return r.count == 1
	}
	return r.disk/fileSectors == (r.disk+uint64(r.count)-1)/fileSectors
}

// join appends r to list, or lengthens the last run when r continues it.
func join(list []run, r run) []run {
	if n := len(list); n > 0 {
		l := &list[n-1]
		if l.end() == r.first && l.disk+uint64(l.count) == r.disk && r.disk%fileSectors != 0 && !r.staged() {
			l.count += r.count
			return list
		}
	}
	return append(list, r)
}

// chunk is what the store knows of a chunk. With its place in the index, one of a single sector takes 184 bytes, and each
// further sector 4, as BenchmarkOpen prints.
type chunk struct {
	mu      sync.Mutex
	exists  bool
	base    uint32 // sector that sums begins with
	sectors uint32 // allocated
	version uint64
	past    *chunkstore.Past
	mtime   posix.Time
	length  int64
	runs    []run
	sums    []uint32 // CRC-32C by sector; meaningless for holes
}

func (c *chunk) info(id chunkstore.ID) chunkstore.Info {
	return chunkstore.Info{ID: id, Version: c.version, Length: c.length, Bytes: int64(c.sectors) * sectorBytes, Mtime: c.mtime, Past: c.past}
}

// overlap returns the indices i and j such that runs[i:j] have sectors between first and end.
func (c *chunk) overlap(first, end uint32) (i, j int) {
	i = sort.Search(len(c.runs), func(i int) bool { return c.runs[i].end() > first })
	j = i + sort.Search(len(c.runs)-i, func(j int) bool { return c.runs[i+j].first >= end })
	return i, j
}

// between appends to list the parts of runs between two sectors.
func (c *chunk) between(list []run, first, end uint32) []run {
	i, j := c.overlap(first, end)
	for _, r := range c.runs[i:j] {
		list = append(list, r.cut(first, end))
	}
	return list
}

// allocated returns how many sectors between first and end are no holes.
func (c *chunk) allocated(first, end uint32) (n int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	i, j := c.overlap(first, end)
	for _, r := range c.runs[i:j] {
		n += int64(r.cut(first, end).count)
	}
	return n
}

func (c *chunk) size() int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.length
}

func (c *chunk) there() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.exists
}

// vanish makes c what it was before its first change.
func (c *chunk) vanish() {
	c.exists, c.base, c.sectors, c.version, c.past, c.mtime, c.length, c.runs, c.sums = false, 0, 0, 0, nil, 0, 0, nil, nil
}

// apply makes the chunk what record r says, and returns the runs it no longer has.
func (c *chunk) apply(r *record) (freed []run) {
	c.exists, c.version, c.past, c.mtime, c.length = true, r.Version, c.past.With(r.Past), r.Mtime, r.Length
	if r.First == r.End {
		return nil
	}
	freed = c.between(nil, r.First, r.End)
	for _, f := range freed {
		c.sectors -= f.count
	}
	c.replace(r.First, r.End, r.Runs)
	sums := r.Sums
	for _, p := range r.Runs {
		c.sectors += p.count
		c.cover(p.first, p.end())
		copy(c.sums[p.first-c.base:], sums[:p.count])
		sums = sums[p.count:]
	}
	c.trim()
	return freed
}

// adopt makes a new chunk what record r says, and keeps the record's memory where it can.
func (c *chunk) adopt(r *record) {
	if len(r.Runs) == 0 || int(r.End-r.Runs[0].first) != len(r.Sums) { // there are holes between
		c.apply(r)
		return
	}
	c.exists, c.version, c.past, c.mtime, c.length = true, r.Version, c.past.With(r.Past), r.Mtime, r.Length
	c.base, c.sectors, c.runs, c.sums = r.Runs[0].first, uint32(len(r.Sums)), r.Runs, r.Sums
}

// replace puts runs in the place of what lies between first and end, and joins them with their neighbours.
func (c *chunk) replace(first, end uint32, put []run) {
	i, j := c.overlap(first, end)
	var few [8]run
	list := few[:0]
	if i < j && c.runs[i].first < first {
		list = append(list, c.runs[i].cut(0, first))
	} else if i > 0 {
		i--
		list = append(list, c.runs[i])
	}
	for _, r := range put {
		list = join(list, r)
	}
	if j > 0 && c.runs[j-1].end() > end && c.runs[j-1].first < end {
		list = join(list, c.runs[j-1].cut(end, maxSector))
	} else if j < len(c.runs) {
		list = join(list, c.runs[j])
		j++
	}
	if i == 0 && j == len(c.runs) {
		c.runs = slices.Clone(list)
		return
	}
	c.runs = slices.Replace(c.runs, i, j, list...)
}

// cover makes room in sums for the sectors from first to end.
func (c *chunk) cover(first, end uint32) {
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

// trim lets go of the memory behind what a cut chunk still has.
func (c *chunk) trim() {
	if len(c.runs) == 0 {
		c.runs, c.sums, c.base = nil, nil, 0
		return
	}
	c.sums = c.sums[:c.runs[len(c.runs)-1].end()-c.base]
	if cap(c.sums) > 2*len(c.sums)+16 {
		c.sums = slices.Clone(c.sums)
	}
}

// state returns the record that makes this chunk from nothing. It shares no memory with the chunk.
func (c *chunk) state(id chunkstore.ID, s *stage) record {
	r := record{Kind: kindChange, ID: id, Version: c.version, Past: c.past, Mtime: c.mtime, Length: c.length, Runs: slices.Clone(c.runs)}
	for _, p := range c.runs {
		r.End = p.end()
		r.Sums = append(r.Sums, c.sums[p.first-c.base:p.end()-c.base]...)
		if p.staged() {
			r.Pages = append(r.Pages, slices.Clone(s.slot(p).content()))
		}
	}
	return r
}
