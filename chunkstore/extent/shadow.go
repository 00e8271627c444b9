package extent

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
)

// ErrShadowGone is returned for a [Shadow] that has been released, or whose space the store has taken back.
var ErrShadowGone = errors.New("the chunk's earlier contents have been discarded")

// Shadow keeps the contents that a chunk had at one moment. Updates are copy-on-write, so it needs no I/O: it is a
// copy of the chunk's index entry, whose sectors are not reused while it exists. It is not journaled, and ends with
// the process. Its space counts as free, and a write that needs it takes it. It is safe for concurrent use.
type Shadow struct {
	store *Store
	id    chunkmeta.ID
	live  *chunk

	// These change only at the release, which holds live.mu and then frozen.mu.
	frozen chunk
	pages  map[uint64]*bufpool.Buffer // contents of the staged runs, by address; their slots may be reused

	retains atomic.Bool // it has sectors that the live chunk has given up
}

// shadowSet holds the shadows of a store. A chunk's list changes only under that chunk's mutex.
type shadowSet struct {
	count    atomic.Int64 // of shadows; spares mutations the mutex while there are none
	retained atomic.Int64 // sectors that only shadows use

	mu      sync.Mutex // taken after chunk.mu
	byChunk map[*chunk][]*Shadow
}

// list returns the shadows of c. The result is valid while c.mu is held.
func (set *shadowSet) list(c *chunk) []*Shadow {
	if set.count.Load() == 0 {
		return nil
	}

	set.mu.Lock()
	defer set.mu.Unlock()
	return set.byChunk[c]
}

func (set *shadowSet) add(sh *Shadow) {
	set.mu.Lock()
	defer set.mu.Unlock()
	if set.byChunk == nil {
		set.byChunk = map[*chunk][]*Shadow{}
	}
	set.byChunk[sh.live] = append(set.byChunk[sh.live], sh)
	set.count.Add(1)
}

func (set *shadowSet) remove(sh *Shadow) {
	set.mu.Lock()
	defer set.mu.Unlock()
	set.byChunk[sh.live] = slices.DeleteFunc(set.byChunk[sh.live], func(o *Shadow) bool { return o == sh })
	if len(set.byChunk[sh.live]) == 0 {
		delete(set.byChunk, sh.live)
	}
	set.count.Add(-1)
}

// evict releases the shadows that occupy space. That of a chunk which has only grown stays.
func (set *shadowSet) evict() {
	// Release takes the chunk's mutex, which comes before ours.
	var all []*Shadow
	set.mu.Lock()
	for _, list := range set.byChunk {
		all = append(all, list...)
	}
	set.mu.Unlock()

	for _, sh := range all {
		if sh.retains.Load() {
			sh.Release()
		}
	}
}

// withhold returns the parts of runs, which c has given up, that no shadow uses. c.mu must be held.
func (set *shadowSet) withhold(c *chunk, runs []run) []run {
	shadows := set.list(c)
	if len(shadows) == 0 {
		return runs
	}

	// Every shadow that has one of the sectors is marked, not just the first. Otherwise evict would free nothing.
	total := countRunSectors(runs)
	unused := runs
	for _, sh := range shadows {
		if countRunSectors(sh.frozen.omitOwned(runs)) < total {
			sh.retains.Store(true)
			unused = sh.frozen.omitOwned(unused)
		}
	}
	set.retained.Add(total - countRunSectors(unused))
	return unused
}

// omitOwned returns runs without the disk sectors that c uses. A sector keeps its place in the chunk for as long as it
// is allocated, so comparing the addresses at each place does the work of reference counts.
func (c *chunk) omitOwned(runs []run) (rest []run) {
	for _, r := range runs {
		next := r.first
		for _, own := range c.appendRunsIn(nil, r.first, r.end()) {
			if r.staged() || own.disk != r.clip(own.first, own.end()).disk {
				continue
			}
			if next < own.first {
				rest = append(rest, r.clip(next, own.first))
			}
			next = own.end()
		}

		if next < r.end() {
			rest = append(rest, r.clip(next, r.end()))
		}
	}
	return rest
}

func countRunSectors(runs []run) (n int64) {
	for _, r := range runs {
		n += int64(r.count)
	}
	return n
}

// NewShadow preserves the current contents of a chunk until the caller releases the result. It returns nil if the chunk
// does not exist.
func (s *Store) NewShadow(id chunkmeta.ID) *Shadow {
	c := s.index.get(id)
	if !c.lockIfPresent() {
		return nil
	}
	defer c.mu.Unlock()

	sh := &Shadow{store: s, id: id, live: c, pages: map[uint64]*bufpool.Buffer{}}
	sh.frozen.initFromRecord(&record{
		Version: c.version, Mtime: c.mtime, Length: c.length, Runs: slices.Clone(c.runs), Sums: slices.Clone(c.sums),
	})
	for _, r := range c.runs {
		if r.staged() {
			sh.pages[r.disk] = s.staging.findPage(r).Retain()
		}
	}

	s.shadows.add(sh)
	return sh
}

// Release frees the space that only sh uses. It is idempotent, and sh may be nil.
func (sh *Shadow) Release() {
	if sh == nil {
		return
	}

	// The live chunk's mutex orders this with its mutations and with the release of its other shadows. Of those who
	// share a sector, exactly one therefore finds that it is the last.
	sh.live.mu.Lock()
	defer sh.live.mu.Unlock()
	if !sh.frozen.lockIfPresent() {
		return
	}
	defer sh.frozen.mu.Unlock()

	set := &sh.store.shadows
	set.remove(sh)
	unused := sh.live.omitOwned(slices.DeleteFunc(sh.frozen.runs, run.staged))
	for _, other := range set.list(sh.live) {
		unused = other.frozen.omitOwned(unused)
	}

	// A read of the shadow may be in progress, so its sectors take the usual delay. They join that queue before they
	// leave our count, or an allocation in between would find them in neither, and fail.
	for _, r := range unused {
		sh.store.deferred.add(r)
	}
	set.retained.Add(-countRunSectors(unused))

	for _, page := range sh.pages {
		page.Release()
	}
	sh.pages = nil
	sh.frozen.reset()
}

// ReadAt is like [Store.ReadAt], but may return [ErrShadowGone].
func (sh *Shadow) ReadAt(ctx context.Context, p []byte, off int64) (int, error) {
	if err := chunkstore.CheckArgs(ctx, "read", sh.id, off, int64(len(p))); err != nil {
		return 0, err
	}

	// As in Store.read, registering first keeps a concurrent release from handing our sectors to a write.
	epoch := sh.store.deferred.beginRead()
	defer sh.store.deferred.endRead(epoch)
	plan, ok := sh.frozen.planRead(off, int64(len(p)), func(r run) *bufpool.Buffer { return sh.pages[r.disk] })
	defer plan.release()
	if !ok {
		return 0, ErrShadowGone
	}
	return sh.store.readPlanned(sh.id, p, off, &plan)
}

// Describe returns the chunk's version and, like [Store.Extents], all its allocated ranges, or [ErrShadowGone].
func (sh *Shadow) Describe() (version uint64, extents []chunkmeta.Extent, err error) {
	if !sh.frozen.lockIfPresent() {
		return 0, nil, ErrShadowGone
	}
	defer sh.frozen.mu.Unlock()
	return sh.frozen.version, sh.frozen.listExtents(0, sh.frozen.length), nil
}
