// Package bufpool provides reference-counted, page-aligned buffers that carry file data between
// disk and network without copying. Memory is mapped once and reused, because faulting in new pages
// costs more than filling them.
package bufpool

import (
	"fmt"
	"math/bits"
	"sync"
	"sync/atomic"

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
}

var pool struct {
	mu     sync.Mutex
	free   [maxClass + 1][]*Buffer
	region []byte // unallocated remainder of the current mapping
	all    [][]byte
	mapped int64
	inUse  atomic.Int64
}

// Get returns an n-byte buffer with undefined contents. The caller must call [Buffer.Release]. Get
// panics if mmap fails or n exceeds 256 MiB, which is above every protocol limit.
func Get(n int) *Buffer {
	class := max(bits.Len(uint(max(n, 1)-1)), minClass)
	if class > maxClass {
		panic(fmt.Sprintf("bufpool: %d bytes exceeds the maximum buffer size", n))
	}
	pool.inUse.Add(1 << class)
	pool.mu.Lock()
	var b *Buffer
	if l := pool.free[class]; len(l) > 0 {
		b = l[len(l)-1]
		pool.free[class] = l[:len(l)-1]
	} else {
		b = &Buffer{backing: allocate(1 << class)}
	}
	pool.mu.Unlock()
	b.B = b.backing[:n]
	b.refs.Store(1)
	return b
}

// allocate returns n bytes of new memory. The caller must hold pool.mu.
func allocate(n int) []byte {
	if n > len(pool.region) {
		size := max(n, regionBytes)
		p, err := unix.Mmap(-1, 0, size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_ANON|unix.MAP_PRIVATE)
		if err != nil {
			panic(fmt.Sprintf("bufpool: map %d bytes: %v", size, err))
		}
		// Huge pages shorten scatter-gather lists and make large buffers faster to pin.
		_ = unix.Madvise(p, unix.MADV_HUGEPAGE) // best effort
		pool.mapped += int64(size)
		pool.all = append(pool.all, p)
		if size == n {
			return p
		}
		// Split the remainder of the old region into smaller free buffers.
		for c := maxClass; c >= minClass; c-- {
			for len(pool.region) >= 1<<c {
				pool.free[c] = append(pool.free[c], &Buffer{backing: pool.region[: 1<<c : 1<<c]})
				pool.region = pool.region[1<<c:]
			}
		}
		pool.region = p
	}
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
	pool.inUse.Add(-int64(len(b.backing)))
	pool.mu.Lock()
	class := bits.Len(uint(len(b.backing) - 1))
	pool.free[class] = append(pool.free[class], b)
	pool.mu.Unlock()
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
	return pool.mapped, pool.inUse.Load()
}
