// Package cache is a write-through, in-memory read cache in front of a [chunkstore.Store].
//
// Until it is full, it admits all reads of chunks below 1 MiB. Otherwise it admits only pages that were also read
// recently, as tracked by ghost entries, which makes it scan-resistant. Eviction uses the second-chance (CLOCK) policy.
// cache.go keeps the cache coherent with mutations; pages.go implements admission and eviction. Chunks are hashed onto
// shards, which have their own locks and share the memory limit.
//
// When all hosts of a job load one file, their reads arrive before the first has been cached. They share its disk
// read instead (flight.go). The blobs of attached sources use the same memory, through [Store.ReadBlob].
//
// No lock is held during disk I/O, so a read can return old data after a write has invalidated it. To keep such
// data out, each chunk has a generation that changes when a mutation starts and when it ends. Data is cached only if
// no mutation was running when it was read, and the generation is still the same when it is inserted.
package cache

import (
	"context"
	"errors"
	"io"
	"math"
	"sync"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/stats/zones"
)

// Store is a caching [chunkstore.Store]. Mutations are acknowledged only after the backing store
// has completed them.
type Store struct {
	chunkstore.Store
	counts zones.CacheCounters
	budget budget
	shards [32]shard
}

// key identifies a chunk or a blob. The cache treats a blob like a chunk that is never mutated.
type key struct {
	chunk chunkmeta.ID
	blob  Blob
}

// Blob identifies immutable data from outside the backing store.
type Blob struct {
	Serial uint64 // not 0, and never reused for other data
	Size   int64  // bytes
}

// shard holds the state of some of the chunks.
type shard struct {
	mu     sync.Mutex
	pages  pageSet
	chunks map[key]*chunk
}

// chunk is the per-chunk cache state. It exists while the chunk has cached pages or operations in
// flight.
type chunk struct {
	pages      map[uint32]*page
	length     int64     // -1 if unknown
	refs       int       // operations in flight
	mutations  int       // number in flight
	generation uint64    // incremented when a mutation starts and when it ends
	flights    []*flight // disk reads that others may join
}

// New returns a cache of at most maxBytes in front of store; 0 disables caching. Closing the cache
// closes store.
func New(store chunkstore.Store, maxBytes int64) *Store {
	s := &Store{Store: store}
	s.budget.limit.Store(maxBytes)
	for i := range s.shards {
		sh := &s.shards[i]
		sh.chunks = map[key]*chunk{}
		sh.pages.ghosts = map[ghost]ghostState{}
		sh.pages.budget = &s.budget
	}
	return s
}

func (s *Store) shardOf(id key) *shard {
	return &s.shards[(id.chunk.Hash()+uint32(id.blob.Serial))%uint32(len(s.shards))]
}

// Stats returns read counts by cache status, and the bytes read from the cache and from the backing
// store.
func (s *Store) Stats() zones.CacheStats { return s.counts.Snapshot() }

// Bytes returns the memory in use.
func (s *Store) Bytes() int64 { return s.budget.used.Load() }

// Resize sets the memory limit in bytes, evicting pages as needed.
func (s *Store) Resize(maxBytes int64) {
	s.budget.limit.Store(maxBytes)
	s.evict()
}

// acquireChunk returns the entry for id, creating it if necessary. The caller must call
// releaseChunk. Both require s.mu.
func (s *shard) acquireChunk(id key) *chunk {
	c := s.chunks[id]
	if c == nil {
		c = &chunk{pages: map[uint32]*page{}, length: -1}
		s.chunks[id] = c
	}
	c.refs++
	return c
}

func (s *shard) releaseChunk(id key, c *chunk) {
	c.refs--
	s.dropIfUnused(id, c)
}

func (s *shard) dropIfUnused(id key, c *chunk) {
	if c.refs == 0 && len(c.pages) == 0 {
		delete(s.chunks, id)
	}
}

// ReadAt implements [chunkstore.Store].
func (s *Store) ReadAt(ctx context.Context, id chunkmeta.ID, p []byte, off int64) (int, error) {
	return s.read(ctx, key{chunk: id}, p, off, func() (int, error) { return s.Store.ReadAt(ctx, id, p, off) })
}

// ReadBlob fills p from byte offset off of b, within which the range must lie. On a miss, it calls load to do that.
func (s *Store) ReadBlob(b Blob, p []byte, off int64, load func() error) error {
	_, err := s.read(context.Background(), key{blob: b}, p, off, func() (int, error) { return len(p), load() })
	return err
}

// read fills p from the cache, from a concurrent read, or else by calling load.
func (s *Store) read(ctx context.Context, id key, p []byte, off int64, load func() (int, error)) (int, error) {
	// Invalid requests go to the backing store, so that the error does not depend on what is cached.
	invalid := chunkstore.CheckRange(off, int64(len(p))) != nil || ctx.Err() != nil
	if s.budget.limit.Load() <= 0 || len(p) == 0 || invalid {
		s.counts.Record(zones.Bypass, 0)
		return load()
	}
	sh := s.shardOf(id)
	sh.mu.Lock()
	c := sh.acquireChunk(id)

	// Pinned pages are immutable and survive eviction, so the copy does not have to block the shard.
	if pinned, n, ok := c.pinRange(off, len(p)); ok {
		sh.releaseChunk(id, c)
		sh.mu.Unlock()
		s.counts.Record(zones.Hit, int64(n))
		pinned.copyTo(p[:n], off)
		if n < len(p) {
			return n, io.EOF
		}
		return n, nil
	}

	// Our reference keeps the entry alive during the disk read. A new entry would start its generations again, and
	// admit could not tell that a write has come in between.
	defer func() {
		sh.mu.Lock()
		defer sh.mu.Unlock()
		sh.releaseChunk(id, c)
	}()

	// A mutation that is already running has raised the generation, so comparing that would not reveal it. What we
	// read may be about to be replaced, and is neither cached nor shared.
	if c.mutations > 0 {
		sh.mu.Unlock()
		return s.readAlone(load)
	}
	if f := c.joinFlight(off, len(p)); f != nil {
		sh.mu.Unlock()
		n, ok := f.await(ctx, p, off)
		if !ok {
			// The other read's error may be its own cancellation, or concern bytes outside our range. If ctx has
			// ended, load reports that.
			return s.readAlone(load)
		}
		s.counts.Record(zones.Hit, int64(n))
		if n < len(p) {
			return n, io.EOF
		}
		return n, nil
	}

	f := c.startFlight(p, off)
	sh.mu.Unlock()
	n, err := load()

	// io.EOF only marks a short read, whose bytes are good.
	ok := err == nil || n < len(p) && errors.Is(err, io.EOF)
	f.publish(n, ok)
	outcome := zones.Updating
	if ok {
		outcome = s.admit(ctx, id, c, f.generation, p[:n], off, f.isShared.Load())
	}
	s.counts.Record(outcome, int64(n))

	// The flight ends only now, or a read that arrives during the admission would find neither it nor the pages. Our
	// caller may reuse p, so wait for those who copy from it. They wait for nothing else.
	sh.mu.Lock()
	c.endFlight(f)
	sh.mu.Unlock()
	f.followers.Wait()
	return n, err
}

// readAlone performs a read whose result is of no use to others.
func (s *Store) readAlone(load func() (int, error)) (int, error) {
	n, err := load()
	s.counts.Record(zones.Updating, int64(n))
	return n, err
}

// findLength returns the current length of a chunk or blob in bytes.
func (s *Store) findLength(ctx context.Context, id key) (int64, error) {
	if id.blob.Serial != 0 {
		return id.blob.Size, nil
	}
	info, err := s.Store.Stat(ctx, id.chunk)
	return info.Length, err
}

// admit offers p to the cache, unless the chunk has been mutated since the given generation.
func (s *Store) admit(
	ctx context.Context, id key, c *chunk, generation uint64, p []byte, off int64, isShared bool,
) zones.CacheStatus {
	// The length lets later hits report the end of the chunk, and shows whether a partial last sector is complete.
	// If Stat fails, as after a removal, the caller's read or write has still succeeded, and only goes uncached.
	length, err := s.findLength(ctx, id)
	if err != nil {
		return zones.Updating
	}
	sh := s.shardOf(id)
	sh.mu.Lock()
	if c.generation != generation {
		sh.mu.Unlock()
		return zones.Updating
	}
	c.length = length
	admitted := sh.pages.selectAdmitted(id, c, splitFragments(p, off, length), isShared)
	sh.mu.Unlock()
	if len(admitted) == 0 {
		return zones.Scarce
	}

	// Copying is slow, so it runs unlocked, and the generation is checked again afterwards: a write in between has
	// found no page to invalidate.
	for i := range admitted {
		admitted[i].fill(p, off)
	}

	// Eviction locks any shard, including this one, so it is deferred first and runs after the unlock.
	defer s.evict()
	sh.mu.Lock()
	defer sh.mu.Unlock()
	if c.generation != generation {
		for _, frag := range admitted {
			frag.buf.Release()
		}
		return zones.Updating
	}
	for _, frag := range admitted {
		sh.pages.insert(id, c, frag)
	}
	return zones.Miss
}

// evict drops pages until the cache is within its limit, in the order of one queue for all shards. No
// lock may be held.
func (s *Store) evict() {
	for s.budget.isExceeded() {
		var oldest *shard
		turn := uint64(math.MaxUint64)
		for i := range s.shards {
			if front := s.shards[i].pages.front.Load(); front != 0 && front < turn {
				oldest = &s.shards[i]
				turn = front
			}
		}
		if oldest == nil {
			return
		}
		oldest.mu.Lock()
		if p := oldest.pages.nextVictim(); p != nil {
			c := oldest.chunks[p.id]
			oldest.pages.remove(c, p)
			oldest.dropIfUnused(p.id, c)
		}
		oldest.mu.Unlock()
	}
}

// smallBytes is the largest write at offset 0 that is cached on write. Small files are often read
// soon after being written, and each would cost a separate disk read.
const smallBytes = 64 << 10

// mutate invalidates the bytes [off, end) and calls do. Reads bypass the cache until do returns. If
// data is not empty, it holds the bytes written and may be cached.
func (s *Store) mutate(chunkID chunkmeta.ID, off, end int64, data []byte, do func() error) error {
	id := key{chunk: chunkID}
	sh := s.shardOf(id)
	sh.mu.Lock()
	c := sh.acquireChunk(id)
	c.mutations++
	c.generation++

	// Concurrent mutations may return in a different order than they were applied in, so data can be cached below
	// only if this one runs alone.
	exclusive := c.mutations == 1
	startGen := c.generation

	// Any mutation may change the length, and no read is served from the cache while that is unknown.
	c.length = -1
	for index, p := range c.pages {
		if at := int64(index) * pageBytes; at < end && off < at+pageBytes {
			sh.pages.remove(c, p)
		}
	}
	sh.mu.Unlock()
	err := do()
	sh.mu.Lock()
	defer sh.mu.Unlock()
	c.mutations--
	c.generation++

	// Only the last mutation to finish restores the cache. Its data is known to be the chunk's contents only if no
	// other was running at its start, and none has started since. The backing store is called unlocked, so its
	// response counts only if the generation has stayed.
	// The generation has risen once more above, so startGen+1 means that no one else has changed it. A failed write
	// may have been applied in part, so its data is not cached, but the pages outside its range remain good.
	switch generation := c.generation; {
	case c.mutations > 0:
	case len(data) > 0 && err == nil && s.budget.limit.Load() > 0 && exclusive && generation == startGen+1:
		sh.mu.Unlock()
		s.admit(context.Background(), id, c, generation, data, off, false)
		sh.mu.Lock()
	case len(c.pages) > 0:
		sh.mu.Unlock()
		info, err := s.Store.Stat(context.Background(), chunkID)
		sh.mu.Lock()
		if err == nil && c.generation == generation {
			c.length = info.Length // makes the remaining pages usable again
		}
	}
	sh.releaseChunk(id, c)
	return err
}

// WriteAt implements [chunkstore.Store].
func (s *Store) WriteAt(ctx context.Context, id chunkmeta.ID, stamp chunkmeta.Stamp, p []byte, off int64) error {
	var data []byte
	if off == 0 && len(p) <= smallBytes {
		data = p
	}
	return s.mutate(id, off, off+int64(len(p)), data, func() error { return s.Store.WriteAt(ctx, id, stamp, p, off) })
}

// Truncate implements [chunkstore.Store].
func (s *Store) Truncate(ctx context.Context, id chunkmeta.ID, stamp chunkmeta.Stamp, size int64) error {
	return s.mutate(id, size, chunkmeta.MaxLength, nil, func() error { return s.Store.Truncate(ctx, id, stamp, size) })
}

// Punch implements [chunkstore.Store].
func (s *Store) Punch(ctx context.Context, id chunkmeta.ID, stamp chunkmeta.Stamp, off, n int64) error {
	return s.mutate(id, off, off+n, nil, func() error { return s.Store.Punch(ctx, id, stamp, off, n) })
}

// Remove implements [chunkstore.Store].
func (s *Store) Remove(ctx context.Context, id chunkmeta.ID) error {
	return s.mutate(id, 0, chunkmeta.MaxLength, nil, func() error { return s.Store.Remove(ctx, id) })
}

// Close implements [chunkstore.Store].
func (s *Store) Close() error {
	s.Resize(0)
	return s.Store.Close()
}

// pinnedPages holds references to consecutive pages, keeping their buffers valid across eviction.
type pinnedPages struct {
	first uint32
	pages []*bufpool.Buffer
}

// copyTo fills p, which starts at byte off of the chunk, and unpins the pages.
func (h pinnedPages) copyTo(p []byte, off int64) {
	at := off - int64(h.first)*pageBytes
	for _, b := range h.pages {
		p = p[copy(p, b.B[at:]):]
		at = 0
		b.Release()
	}
}
