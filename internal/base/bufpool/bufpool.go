// Package bufpool provides reference-counted, page-aligned buffers that carry file data between
// disk and network without copying. Memory is mapped once and reused, because faulting in new pages
// costs more than filling them. The free lists are sharded, so cores rarely share a lock.
package bufpool

import (
	"fmt"
	"math/bits"
	"runtime"
	"sync"
	"sync/atomic"

	"golang.org/x/sys/cpu"
	"golang.org/x/sys/unix"
)

const (
	minClass    = 12       // 4 KiB, the smallest buffer and the unit of direct I/O
	maxClass    = 28       // 256 MiB, the largest
	regionBytes = 64 << 20 // size of each mapping, unless a buffer needs more
)

// Buffer is a page-aligned pooled buffer. Its owner may reslice B up to its capacity.
type Buffer struct {
	B       []byte
	backing []byte
	refs    atomic.Int32
	home    *shard // of the last Get
}

// shard holds the free lists of roughly one core. A buffer returns to the shard that asked for it, so a
// producer keeps its supply even if other cores release the buffers.
type shard struct {
	mu    sync.Mutex
	free  [maxClass + 1][]*Buffer
	inUse int64
	_     cpu.CacheLinePad
}

var (
	shards    = make([]shard, runtime.GOMAXPROCS(0))
	nextShard atomic.Uint32
	// localShard provides per-core affinity. It cannot hold the buffers themselves, because it drops
	// items, and their memory would be lost.
	localShard = sync.Pool{New: func() any { return &shards[nextShard.Add(1)%uint32(len(shards))] }}
)

// pool is the mapped memory. Its mutexes are taken in this order, and before a shard's.
var pool struct {
	growing sync.Mutex // held across mmap, and only by callers that cannot continue without a new mapping

	mu     sync.Mutex
	region []byte // unallocated remainder of the current mapping
	all    [][]byte
	mapped int64
}

// Get returns an n-byte buffer with undefined contents. The caller must call [Buffer.Release]. Get
// panics if mmap fails or n exceeds 256 MiB, which is above every protocol limit.
func Get(n int) *Buffer {
	class := max(bits.Len(uint(max(n, 1)-1)), minClass)
	if class > maxClass {
		panic(fmt.Sprintf("bufpool: %d bytes exceeds the maximum buffer size", n))
	}
	home := localShard.Get().(*shard)
	localShard.Put(home)
	b := home.take(class, 1<<class)
	for i := 0; b == nil && i < len(shards); i++ {
		b = shards[i].take(class, 0)
	}
	if b == nil {
		b = &Buffer{backing: allocate(1<<class, home)}
	}
	b.B = b.backing[:n]
	b.home = home
	b.refs.Store(1)
	return b
}

// take counts used more bytes as in use, and returns a free buffer of the class, or nil.
func (s *shard) take(class int, used int64) *Buffer {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.inUse += used
	l := s.free[class]
	if len(l) == 0 {
		return nil
	}
	s.free[class] = l[:len(l)-1]
	return l[len(l)-1]
}

// put counts used fewer bytes as in use, and adds b to the free lists.
func (s *shard) put(b *Buffer, used int) {
	class := bits.Len(uint(len(b.backing) - 1))
	s.mu.Lock()
	defer s.mu.Unlock()
	s.inUse -= int64(used)
	s.free[class] = append(s.free[class], b)
}

// allocate returns n bytes of new memory. Leftovers go to s.
func allocate(n int, s *shard) []byte {
	if p := cutRegion(n); p != nil {
		return p
	}

	// Callers that find the region used up share the next one. If each made its own, a burst could exceed ulimit -v,
	// and the kernel would run their calls one at a time anyway.
	pool.growing.Lock()
	defer pool.growing.Unlock()
	if p := cutRegion(n); p != nil {
		return p
	}

	// Buffers are cut from a few large mappings outside Go's heap. They are page-aligned for direct I/O, and can be
	// registered with a device once.
	size := max(n, regionBytes)
	p, err := unix.Mmap(-1, 0, size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_ANON|unix.MAP_PRIVATE)
	if err != nil {
		// Callers have no way to report an error, so this is as fatal as running out of Go's heap.
		panic(fmt.Sprintf("bufpool: map %d bytes: %v", size, err))
	}
	// Huge pages shorten scatter-gather lists and make large buffers faster to pin.
	_ = unix.Madvise(p, unix.MADV_HUGEPAGE) // best effort

	pool.mu.Lock()
	defer pool.mu.Unlock()
	pool.mapped += int64(size)
	pool.all = append(pool.all, p)

	// This buffer fills its mapping, so the current region stays in use.
	if size == n {
		return p
	}

	// Memory is never unmapped, so the rest of the old region would be lost. It becomes smaller free buffers.
	for c := maxClass; c >= minClass; c-- {
		for len(pool.region) >= 1<<c {
			s.put(&Buffer{backing: pool.region[: 1<<c : 1<<c]}, 0)
			pool.region = pool.region[1<<c:]
		}
	}
	pool.region = p[n:]
	return p[:n:n]
}

// cutRegion returns n bytes of the current mapping, or nil if it has too few left.
func cutRegion(n int) []byte {
	pool.mu.Lock()
	defer pool.mu.Unlock()
	if n > len(pool.region) {
		return nil
	}

	// The capacity is cut too, so that an append cannot run into the next buffer.
	p := pool.region[:n:n]
	pool.region = pool.region[n:]
	return p
}

// Retain adds a reference, which must be dropped with Release.
func (b *Buffer) Retain() *Buffer {
	if b.refs.Add(1) < 2 {
		panic("bufpool: Retain of a released buffer")
	}
	return b
}

// Release drops a reference. The last release returns the buffer to the pool. b may be nil.
func (b *Buffer) Release() {
	if b == nil {
		return
	}
	switch n := b.refs.Add(-1); {
	case n > 0:
		return
	case n < 0:
		panic("bufpool: buffer released twice")
	}
	b.home.put(b, len(b.backing))
}

// Regions returns the pool's mappings in creation order. They are never unmapped, so each needs to
// be registered with a device only once.
func Regions() [][]byte {
	pool.mu.Lock()
	defer pool.mu.Unlock()
	return pool.all[:len(pool.all):len(pool.all)]
}

// Stats returns the bytes mapped and the bytes currently in use.
func Stats() (mapped, inUse int64) {
	pool.mu.Lock()
	defer pool.mu.Unlock()
	for i := range shards {
		s := &shards[i]
		s.mu.Lock()
		inUse += s.inUse
		s.mu.Unlock()
	}
	return pool.mapped, inUse
}
