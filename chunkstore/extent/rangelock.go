package extent

import (
	"slices"
	"sync"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
)

// rangeLocks serializes mutations of overlapping sectors of a chunk. Disjoint mutations run
// concurrently.
type rangeLocks struct {
	mu      sync.Mutex
	byChunk map[chunkmeta.ID]*rangeLock
}

// rangeLock is the lock state of one chunk. It exists while it has holders or waiters.
type rangeLock struct {
	id       chunkmeta.ID
	chunk    *chunk      // in the index, or about to be inserted
	refs     int         // holders and waiters; guarded by rangeLocks.mu, like held and origin
	held     [][2]uint32 // locked sector ranges
	released sync.Cond
	origin   uint64 // allocation hint (see setOrigin), or noSector
}

// lock locks the sectors [first, end) of a chunk. The caller must call unlock with the same range.
func (ls *rangeLocks) lock(x *index, id chunkmeta.ID, first, end uint32) *rangeLock {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	return ls.acquire(x, id, first, end)
}

// tryLock is like lock, but returns nil instead of waiting.
func (ls *rangeLocks) tryLock(x *index, id chunkmeta.ID, first, end uint32) *rangeLock {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	if l := ls.byChunk[id]; l != nil && l.isHeld(first, end) {
		return nil
	}
	return ls.acquire(x, id, first, end)
}

func (l *rangeLock) isHeld(first, end uint32) bool {
	return slices.ContainsFunc(l.held, func(c [2]uint32) bool { return c[0] < end && first < c[1] })
}

// acquire waits for a range and locks it. ls.mu must be held.
func (ls *rangeLocks) acquire(x *index, id chunkmeta.ID, first, end uint32) *rangeLock {
	l := ls.byChunk[id]
	if l == nil {
		// Concurrent first writes must update the same chunk, which enters the index only with the first commit.
		// Until then they share it through the lock.
		l = &rangeLock{id: id, chunk: x.get(id), origin: noSector}
		l.released.L = &ls.mu
		if l.chunk == nil {
			l.chunk = &chunk{}
		}
		ls.byChunk[id] = l
	}
	l.refs++
	for l.isHeld(first, end) {
		l.released.Wait()
	}
	l.held = append(l.held, [2]uint32{first, end})
	return l
}

func (ls *rangeLocks) unlock(l *rangeLock, first, end uint32) {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	i := slices.Index(l.held, [2]uint32{first, end})
	l.held = slices.Delete(l.held, i, i+1)
	l.refs--
	if l.refs == 0 {
		delete(ls.byChunk, l.id)
		return
	}
	l.released.Broadcast()
}

// planAllocation returns an allocation request for the sectors [first, end) that keeps the chunk
// contiguous on disk where possible.
func (ls *rangeLocks) planAllocation(l *rangeLock, first, end uint32) allocRequest {
	req := allocRequest{count: int(end - first), near: noSector}
	ls.mu.Lock()
	origin := l.origin
	ls.mu.Unlock()
	c := l.chunk
	c.mu.Lock()
	defer c.mu.Unlock()
	appending := false

	// A staged sector has no disk address to continue from. Checksum blocks are runs too, numbered from firstBlock
	// on, but they are not data, so a write that only they follow is still an append.
	if i, j := c.findOverlap(first, end); i > 0 && c.runs[i-1].end() == first && !c.runs[i-1].staged() {
		req.near = c.runs[i-1].disk + uint64(c.runs[i-1].count)
		appending = j == len(c.runs) || c.runs[j].first >= firstBlock
	} else if req.count >= smallSectors {
		// The parts of a large chunk can arrive out of order. Leave space for those in front of this one.
		req.lead = int(first % windowSectors)
	}

	// Concurrent writes have allocated sectors that are not in the runs yet, so their hint takes precedence.
	if origin != noSector {
		req.near = origin + uint64(first)
	}

	// The window is four times the size so far, so a chunk that keeps growing needs few windows, and one that stops
	// leaves a small gap.
	if appending || req.count >= smallSectors {
		req.window = min(4*(int(first%windowSectors)+req.count), windowSectors)
	}
	return req
}

// setOrigin records the address that sector 0 would have if the chunk were contiguous with its
// latest allocation. Concurrent writes use it to land next to each other.
func (ls *rangeLocks) setOrigin(l *rangeLock, origin uint64) {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	l.origin = origin
}
