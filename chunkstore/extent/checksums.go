package extent

import (
	"encoding/binary"
	"slices"
	"sync"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
)

// The checksums of each aligned group of a chunk's sectors can be spilled to a checksum block. The
// block is a sector of the same chunk, numbered beyond the largest length, so it is allocated,
// journaled, checksummed, recovered and freed like data.
const (
	groupSectors = sectorBytes / 4
	firstBlock   = maxSector + 1 // the gap keeps blocks from coalescing with data
	sectorLimit  = firstBlock + maxSector/groupSectors

	// spillSectors is the fewest checksums that are worth a block, which then adds 0.8% to the space of their data.
	spillSectors = 128

	residentGroups = 2048                           // default of [Config].ResidentGroups: 8 MiB of checksums
	spillBatch     = maxBufferedBytes / sectorBytes // as many blocks as one write through the page cache takes
)

// group is the number of a group of sectors within its chunk.
type group uint32

func groupOf(sector uint32) group { return group(sector / groupSectors) }

// bounds returns the group's sectors.
func (g group) bounds() (first, end uint32) {
	return uint32(g) * groupSectors, uint32(g+1) * groupSectors
}

// block returns the sector number of the group's checksum block.
func (g group) block() uint32 { return firstBlock + uint32(g) }

// runsOfGroup returns the runs that overlap g, unclipped.
func (c *chunk) runsOfGroup(g group) []run {
	i, j := c.findOverlap(g.bounds())
	return c.runs[i:j]
}

// countBlocks returns the number of the chunk's checksum blocks.
func (c *chunk) countBlocks() (n uint32) {
	for i := len(c.runs) - 1; i >= 0 && c.runs[i].first >= firstBlock; i-- {
		n += c.runs[i].count
	}
	return n
}

// markSpilled drops the checksums that g's new block holds. Staged sectors keep theirs.
func (c *chunk) markSpilled(g group) {
	first, end := g.bounds()
	runs := c.appendRunsIn(nil, first, end)
	at := c.countSumsBefore(first)
	var kept []uint32
	for i, r := range runs {
		if r.staged() {
			kept = append(kept, c.sums[at])
		}
		at += r.countResident()
		runs[i].spilled = !r.staged()
	}
	c.replace(first, end, runs, kept)
	c.runs = slices.Clone(c.runs) // a cold chunk needs no spare capacity
}

// dropUnusedBlocks removes the blocks of the groups from g to last that no run needs, and appends
// them to freed. Replay over a fuzzy checkpoint converges because this depends only on the runs.
func (c *chunk) dropUnusedBlocks(freed []run, g, last group) []run {
	for _, r := range c.appendRunsIn(nil, g.block(), last.block()+1) {
		for b := r.first; b < r.end(); b++ {
			if !slices.ContainsFunc(c.runsOfGroup(group(b-firstBlock)), func(r run) bool { return r.spilled }) {
				freed = append(freed, c.replace(b, b+1, nil, nil)...)
			}
		}
	}
	return freed
}

// spilledSums is a range of checksums that a read must load from one block.
type spilledSums struct {
	first uint32   // first sector
	into  []uint32 // part of readPlan.sums
	block run      // empty if the index is inconsistent
	crc   uint32   // of the block
}

// planSpilled adds the blocks with the checksums of a spilled run to plan. They will be loaded into sums.
func (c *chunk) planSpilled(plan *readPlan, r run, sums []uint32) {
	for r.count > 0 {
		g := groupOf(r.first)
		part := r.clip(g.bounds())
		s := spilledSums{first: part.first, into: sums[:part.count]}
		if i, j := c.findOverlap(g.block(), g.block()+1); i < j {
			// Blocks come last in both runs and sums.
			s.block = c.runs[i].clip(g.block(), g.block()+1)
			s.crc = c.sums[len(c.sums)-int(c.countAllocatedLocked(g.block(), sectorLimit))]
		}
		plan.spilled = append(plan.spilled, s)
		r = r.clip(part.end(), r.end())
		sums = sums[part.count:]
	}
}

// loadSums reads spilled checksums from their blocks. If a block is corrupt, so is the data that it
// covers. The caller must hold a range lock or be a registered reader, so that no block is reused.
func (s *Store) loadSums(id chunkmeta.ID, list []spilledSums, uncached bool) error {
	if len(list) == 0 {
		return nil
	}
	buf := ioBuffer{bounce: bufpool.Get(sectorBytes)}
	defer buf.release()
	for _, p := range list {
		// Consecutive ranges often share a block, which is then read once. A bad copy in the page cache does not
		// prove that the disk's is bad, so direct I/O has the last word.
		if buf.first != p.block.first || p.block.count == 0 {
			buf.first = p.block.first
			plan := readPlan{runs: []run{p.block}, sums: []uint32{p.crc}}
			if p.block.count == 0 || (uncached || !s.readCached(id, &buf, &plan)) && !s.readDirect(id, &buf, &plan) {
				return newCorruption(id, p.first, p.first+uint32(len(p.into)))
			}
		}
		block := buf.bounce.B[p.first%groupSectors*4:]
		for i := range p.into {
			p.into[i] = binary.LittleEndian.Uint32(block[4*i:])
		}
	}
	return nil
}

// spillQueue lists the groups whose checksums are worth spilling, oldest first. An entry is only a
// hint: the group may have changed since.
type spillQueue struct {
	minSectors int
	limit      int           // entries that stay queued
	full       chan struct{} // signalled when a batch is due

	mu     sync.Mutex
	groups []chunkGroup
}

type chunkGroup struct {
	id    chunkmeta.ID
	group group
}

// isWorthSpilling reports whether enough of g's checksums are in memory. c.mu must be held.
func (q *spillQueue) isWorthSpilling(c *chunk, g group) bool {
	if len(c.sums) < q.minSectors {
		return false
	}
	n := 0
	for _, r := range c.runsOfGroup(g) {
		if !r.staged() {
			n += r.clip(g.bounds()).countResident()
		}
		if n >= q.minSectors {
			return true
		}
	}
	return false
}

// appendGroups appends the groups that the data in runs spans to list, except those that are already
// worth spilling, and therefore queued. c may be nil. Otherwise c.mu must be held.
func (q *spillQueue) appendGroups(list []group, c *chunk, runs []run) []group {
	next := group(0)
	for _, r := range runs {
		for next = max(next, groupOf(r.first)); r.first < maxSector && next <= groupOf(r.end()-1); next++ {
			if c == nil || !q.isWorthSpilling(c, next) {
				list = append(list, next)
			}
		}
	}
	return list
}

// offer queues those of the groups that are worth spilling. c.mu must be held.
func (q *spillQueue) offer(id chunkmeta.ID, c *chunk, groups []group) {
	for _, g := range groups {
		if q.isWorthSpilling(c, g) {
			q.push(chunkGroup{id, g})
		}
	}
}

func (q *spillQueue) push(g chunkGroup) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.groups = append(q.groups, g)
	if q.dueLocked() > 0 {
		periodic.Wake(q.full)
	}
}

// dueLocked returns the size of the batch that is due, or 0.
func (q *spillQueue) dueLocked() int {
	if n := min(q.limit, spillBatch); len(q.groups) >= q.limit+n {
		return n
	}
	return 0
}

// peek returns the batch that is due, if any.
func (q *spillQueue) peek() []chunkGroup {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.groups[:q.dueLocked()]
}

func (q *spillQueue) pop(n int) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.groups = q.groups[n:]
}

// spill moves one batch of checksums to disk, if one is due. On a full store they stay in memory, and
// it returns ENOSPC.
func (s *Store) spill() error {
	// Like destage, this holds many range locks at once, so the two do not run concurrently.
	s.maintenanceMu.Lock()
	defer s.maintenanceMu.Unlock()
	batch := s.spills.peek()
	if len(batch) == 0 {
		return nil
	}
	err := s.spillBatch(batch)
	if err == nil {
		s.spills.pop(len(batch))
	}
	if len(s.spills.peek()) > 0 {
		periodic.Wake(s.spills.full)
	}
	return err
}

// spillBatch writes a checksum block for each group of batch that is still worth one, all in one write.
func (s *Store) spillBatch(batch []chunkGroup) error {
	buf := ioBuffer{bounce: bufpool.Get(len(batch) * sectorBytes)}
	defer buf.release()
	var mutations []mutation
	for i, e := range batch {
		// A group can be queued twice, and we already hold its lock.
		if slices.Contains(batch[:i], e) {
			continue
		}

		// The group stays locked until its block is committed. A write in between would have its new checksums
		// dropped from memory in favor of a block that holds the old ones.
		first, end := e.group.bounds()
		mut := mutation{rangeLock: s.locks.tryLock(s.index, e.id, first, end)}

		// The group is being written, so it goes to the back of the queue. Waiting would block the writers of all
		// groups locked so far.
		if mut.rangeLock == nil {
			s.spills.push(e)
			continue
		}
		defer s.locks.unlock(mut.rangeLock, first, end)
		mut.record = record{Kind: kindUpdate, ID: e.id, First: e.group.block(), End: e.group.block() + 1}
		if n := uint32(len(mutations)); s.fillBlock(&mut, e.group, buf.sector(n)) {
			mut.Sums = buf.checksums(n, n+1)

			// The chunk grows by one sector, unless the block replaces an older one.
			mut.reserved = 1 - mut.chunk.countAllocated(mut.First, mut.End)
			mutations = append(mutations, mut)
		}
	}

	// A window places the blocks next to the newest large write, in a file that is to be flushed anyway. Spilling
	// only saves memory, so it neither uses the reserve nor forces a flush to find space.
	req := allocRequest{window: len(mutations), keepFree: s.alloc.limit - s.capacity, optional: true}
	return s.storeBatch(&buf, mutations, req)
}

// fillBlock writes all checksums of g to block. It returns false if they are no longer worth it, or
// if the old block is corrupt, which is left for reads and scrub to report.
func (s *Store) fillBlock(mut *mutation, g group, block []byte) bool {
	mut.chunk.mu.Lock()
	worth := s.spills.isWorthSpilling(mut.chunk, g)
	mut.chunk.mu.Unlock()
	if !worth {
		return false
	}
	first, _ := g.bounds()
	plan, _ := s.planRead(mut.chunk, int64(first)*sectorBytes, groupSectors*sectorBytes)
	defer plan.release()
	if s.loadSums(mut.ID, plan.spilled, false) != nil {
		return false
	}
	clear(block)
	sums := plan.sums
	for _, r := range plan.runs {
		for i, sum := range sums[:r.count] {
			binary.LittleEndian.PutUint32(block[4*(int(r.first-first)+i):], sum)
		}
		sums = sums[r.count:]
	}
	return true
}
