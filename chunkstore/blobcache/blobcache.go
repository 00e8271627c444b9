// Package blobcache keeps immutable blobs in the free space of a disk, and gives that back when it is needed.
//
// A full cache admits nothing. For shuffled epochs that yields a hit rate equal to the cached share, where LRU thrashes
// (Mohan et al., PVLDB 14(5), 2021). Any blob is then as good a victim as another, so each group is a stack in one
// unlinked file: eviction truncates it, and a crash leaves nothing behind.
package blobcache

import (
	"errors"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/benchfs/benchfs/chunkstore/cache"
	"github.com/benchfs/benchfs/chunkstore/readhistory"
	"github.com/benchfs/benchfs/internal/base/bufpool"
)

const (
	maxBlobs = 4 << 20 // bounds the index, at about 100 bytes each

	// idleAfter is the time without reads after which a group yields to others. It is meant to outlast a training run's
	// pause for validation or a checkpoint.
	idleAfter = 10 * time.Minute
)

// Key is a collision-resistant hash that identifies a blob within its group.
type Key [16]byte

// Group is a set of blobs that are dropped together.
type Group struct {
	Name     string
	Priority Priority
}

// Priority orders the groups. A group displaces those of lower priority, and is evicted after them.
type Priority int

// The priorities. A group with Low displaces no higher one, even if that is idle.
const (
	Low Priority = iota - 1
	Normal
	High
)

// Config configures a [Cache]. All fields but Memory, OnEvict and Borrow are required.
type Config struct {
	Dir   string
	Free  func(dir string) (free, total int64, err error) // bytes of its file system
	Limit func() int64                                    // bytes that the cache may hold now

	// Memory returns the cache that merges large reads and keeps the hot ones. No other Cache may use it.
	Memory func() *cache.Store

	// OnEvict is called before the space of any blob is given up.
	OnEvict func()

	// Borrow asks the caller of [Cache.Reclaim] to return unused bytes to the file system.
	Borrow func(bytes int64)
}

// Cache is safe for concurrent use.
type Cache struct {
	cfg          Config
	bytes, blobs atomic.Int64
	writing      atomic.Int64                 // bytes that the file system does not count yet
	serial       atomic.Uint64                // of the latest blob
	reads        *readhistory.History[uint64] // by serial

	measureOnce sync.Once
	keepFree    int64 // see chooseFreeSpace; set by measureOnce

	borrowing sync.Mutex // keeps others from being admitted to the space that one has borrowed; precedes admitting

	admitting sync.Mutex // guards promised, and precedes the locks below
	promised  int64      // bytes that callers of Reclaim are about to take

	evicting sync.RWMutex // held for reading during I/O
	mu       sync.Mutex   // guards stacks and their fields
	stacks   map[Group]*stack
}

// New returns an empty cache. The caller must drop each group that it has used.
func New(cfg Config) *Cache {
	return &Cache{cfg: cfg, stacks: map[Group]*stack{}, reads: readhistory.New[uint64]()}
}

// Bytes returns the disk space of all groups.
func (c *Cache) Bytes() int64 { return c.bytes.Load() }

// GroupBytes returns the disk space of one group.
func (c *Cache) GroupBytes(g Group) int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	if s := c.stacks[g]; s != nil {
		return s.end
	}
	return 0
}

// measureRoom returns how many bytes the cache may grow by, or if negative, must evict. announced is the space that
// a caller of Reclaim is about to take from the file system.
func (c *Cache) measureRoom(announced int64) int64 {
	// Read this before the free space. In the other order, a write that completes in between would be in neither.
	writing := c.writing.Load()
	free, total, err := c.cfg.Free(c.cfg.Dir)
	if err != nil {
		// Without a measurement, the cache neither grows nor shrinks.
		return 0
	}

	c.measureOnce.Do(func() { c.keepFree = chooseFreeSpace(free, total) })
	return min(free-c.keepFree-writing-announced, c.cfg.Limit()-c.bytes.Load())
}

// evictionPercents are the shares of free space below which a kubelet evicts pods by default: 15 % on the disk of its
// images (imagefs.available), and 10 % on that of the pods' volumes (nodefs.available). The two are often one disk.
var evictionPercents = []int64{15, 10}

// chooseFreeSpace returns the bytes that the cache leaves free on a disk, given the disk's bytes while the cache is
// empty.
func chooseFreeSpace(free, total int64) int64 {
	// Some space stays free for writers that do not call Reclaim, such as the Raft log. It is more than the margin
	// at which a chunk store reports ENOSPC, so the cache stops growing first.
	least := min(total/12, 1<<30)

	// The cache never takes a disk across a threshold. One that the disk has crossed already is evidently not enforced,
	// and heeding it would leave a well-filled workstation without any cache.
	for _, percent := range evictionPercents {
		if threshold := total / 100 * percent; free > threshold {
			// Other programs can write before the cache has shrunk, so it keeps a margin above the threshold. That is
			// 1 % of the disk, but at most half of the space that the cache could otherwise use.
			return max(threshold+min(total/100, (free-threshold)/2), least)
		}
	}

	// The other programs on such a disk need some of its space too, and the cache shrinks only once a second.
	return max(free/2, least)
}

// MakeRoom reports whether a blob of n bytes would be admitted, after evicting what must yield to it.
func (c *Cache) MakeRoom(g Group, n int) bool { return c.admit(g, n, 0) }

// admit is like MakeRoom. If it succeeds, it adds writing to c.writing, so that concurrent callers are not admitted
// to the same free space.
func (c *Cache) admit(g Group, n int, writing int64) bool {
	c.borrowing.Lock()
	defer c.borrowing.Unlock()
	c.admitting.Lock()
	defer c.admitting.Unlock()
	lack := storedBytes(n) - c.measureRoom(c.promised)
	if lack > 0 && c.cfg.Borrow != nil && c.bytes.Load()+storedBytes(n) <= c.cfg.Limit() {
		// The lender may be waiting in Reclaim, with locks that Borrow needs.
		c.admitting.Unlock()
		c.cfg.Borrow(lack)
		c.admitting.Lock()
		lack = storedBytes(n) - c.measureRoom(c.promised)
	}
	if c.blobs.Load() >= maxBlobs {
		// The index is full, so something must be evicted even if the disk has space.
		lack = max(lack, 1)
	}

	// A group never displaces its own blobs, or an active group of the same priority; see the package comment.
	ok := c.evict(lack, func(other Group, s *stack) bool {
		isIdle := other.Name != g.Name && time.Since(s.used) > idleAfter
		return other.Priority < g.Priority || isIdle && (g.Priority != Low || other.Priority == Low)
	})
	if ok {
		c.writing.Add(writing)
	}
	return ok
}

// Reclaim evicts until the cache is within its limits, and another n bytes can be taken from the file system.
// It does not fill those again until done is called, which is needless if n is 0.
func (c *Cache) Reclaim(n int64) (done func()) {
	c.admitting.Lock()
	defer c.admitting.Unlock()
	c.promised += n
	if c.bytes.Load() > 0 {
		c.evict(-c.measureRoom(n), func(Group, *stack) bool { return true })
	}
	return func() {
		c.admitting.Lock()
		defer c.admitting.Unlock()
		c.promised -= n
	}
}

// NoteRefusal counts a read of n bytes whose blob was not admitted, and reports whether it has evicted the group. A
// group may be full of prefetched blobs that are never read, and that would keep out the wanted ones forever.
func (c *Cache) NoteRefusal(g Group, n int) (evicted bool) {
	c.mu.Lock()
	if s := c.stacks[g]; s != nil {
		s.refused += int64(n)

		// Starting over pays if more than a quarter of the group is unread, and the refusals have cost well over what
		// fetching its useful blobs again would. The last term protects a fresh prefetch, of which nothing has been
		// read yet.
		evicted = s.useful < s.end*3/4 && s.refused > 2*s.useful+s.end/8
	}
	c.mu.Unlock()
	return evicted && c.shrink(g, math.MaxInt64) > 0
}

// Drop evicts the groups with this name.
func (c *Cache) Drop(name string) {
	c.evict(math.MaxInt64, func(g Group, _ *stack) bool { return g.Name == name })
}

// minEvictBytes amortizes the flush that follows an eviction.
const minEvictBytes = 4 << 20

// evict reports whether it has freed n bytes.
func (c *Cache) evict(n int64, mayEvict func(Group, *stack) bool) bool {
	for n > 0 {
		g, ok := c.chooseVictim(mayEvict)
		if !ok {
			return false
		}
		n -= c.shrink(g, max(n, minEvictBytes))
	}
	return true
}

// chooseVictim returns the least recently used group that may be evicted, among those of the lowest priority.
func (c *Cache) chooseVictim(mayEvict func(Group, *stack) bool) (victim Group, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for g, s := range c.stacks {
		if mayEvict(g, s) && (!ok || g.Priority < victim.Priority ||
			victim.Priority == g.Priority && s.used.Before(c.stacks[victim].used)) {
			victim = g
			ok = true
		}
	}
	return victim, ok
}

// shrink evicts the newest blobs of a group until n bytes are free or none is left.
func (c *Cache) shrink(g Group, n int64) (freed int64) {
	// Wait for all I/O. A write in flight would extend the file again, over space that the next blob is given.
	c.evicting.Lock()
	defer c.evicting.Unlock()
	c.mu.Lock()
	s := c.stacks[g]
	if s == nil {
		c.mu.Unlock()
		return 0
	}
	freed, blobs := s.pop(n)
	if s.end == 0 {
		delete(c.stacks, g)
	}
	c.mu.Unlock()
	if c.cfg.OnEvict != nil {
		c.cfg.OnEvict()
	}
	s.truncate()
	c.bytes.Add(-freed)
	c.blobs.Add(-blobs)
	return freed
}

// ErrFull means that a blob was not admitted.
var ErrFull = errors.New("cache full")

// Put stores a blob, or returns [ErrFull] or an I/O error. data is not retained.
func (c *Cache) Put(g Group, k Key, data []byte) error {
	if !c.admit(g, len(data), storedBytes(len(data))) {
		return ErrFull
	}
	defer c.writing.Add(-storedBytes(len(data)))
	c.evicting.RLock()
	defer c.evicting.RUnlock()
	s, at, err := c.allocate(g, k, len(data))
	if err != nil {
		return err
	}
	if err := s.write(k, at, data); err != nil {
		return err
	}

	// The blob is indexed only now, so that no reader finds it half written.
	c.mu.Lock()
	defer c.mu.Unlock()
	s.index[k] = at
	return nil
}

func (c *Cache) allocate(g Group, k Key, n int) (s *stack, _ extent, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s = c.stacks[g]
	if s == nil {
		s, err = openStack(c.cfg.Dir)
		if err != nil {
			return nil, extent{}, err
		}
		c.stacks[g] = s
	}
	c.bytes.Add(storedBytes(n))
	c.blobs.Add(1)
	return s, s.push(k, n, c.serial.Add(1)), nil
}

func (c *Cache) find(g Group, k Key, read bool) (s *stack, at extent, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s = c.stacks[g]
	if s != nil {
		at, ok = s.index[k]
		if ok && read && !at.wasRead {
			at.wasRead = true
			s.index[k] = at
			s.useful += storedBytes(at.size)
		}
		s.used = time.Now()
	}
	return s, at, ok
}

// Stat returns the size of a blob in bytes, if it is cached.
func (c *Cache) Stat(g Group, k Key) (size int, ok bool) {
	_, at, ok := c.find(g, k, false)
	return at.size, ok
}

// ErrMiss means that a blob is not cached.
var ErrMiss = errors.New("not cached")

// Read fills p from byte offset off of a blob, and returns the size of the blob. A part of p beyond its end stays
// unchanged. After any error, [ErrMiss] or that of a corrupt or unreadable blob, the blob is not cached.
func (c *Cache) Read(g Group, k Key, p []byte, off int) (size int, err error) {
	// The read lock is held during the I/O, so that eviction cannot take the blob's space away under us. It is
	// shared, and mu is not held, so reads run in parallel.
	c.evicting.RLock()
	defer c.evicting.RUnlock()
	s, at, ok := c.find(g, k, true)
	if !ok {
		return 0, ErrMiss
	} else if off >= at.size {
		return at.size, nil
	}
	p = p[:min(len(p), at.size-off)]

	// Checksums cover whole blocks, so an unaligned read goes through a larger buffer.
	if start, end := off/blockBytes*blockBytes, min(countBlocks(off+len(p))*blockBytes, at.size); end-start == len(p) {
		err = c.readBlocks(s, k, at, p, off)
	} else {
		blocks := bufpool.Get(end - start)
		defer blocks.Release()
		err = c.readBlocks(s, k, at, blocks.B, start)
		copy(p, blocks.B[off-start:])
	}
	if err != nil {
		// The source still has the data. Evicting the blob makes the next read fetch it again.
		c.mu.Lock()
		defer c.mu.Unlock()
		s.forget(k)
	}
	return at.size, err
}

// readBlocks is [stack.read], but spares the disk if many hosts want the same blocks.
func (c *Cache) readBlocks(s *stack, k Key, at extent, p []byte, off int) error {
	load := func() error {
		popular := c.reads.Record(at.serial, len(p), int64(at.size))
		return s.read(k, at, p, off, popular)
	}

	// For small reads, the kernel's page cache is enough.
	if len(p) < minDirectBytes || c.cfg.Memory == nil {
		return load()
	}

	// A key can return with other contents after an eviction, as that of a listing does. It then has a new serial, so
	// nothing in memory has to be invalidated.
	blob := cache.Blob{Serial: at.serial, Size: int64(at.size)}
	return c.cfg.Memory().ReadBlob(blob, p, int64(off), load)
}
