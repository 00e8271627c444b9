// Package bufpool hands out the page-aligned buffers in which file data travels: from the disk to the socket and back
// without a copy between them. The memory is mapped once and used again, because the first touch of fresh memory costs
// more than filling it.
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
	regionBytes = 64 << 20 // mapped at a time for buffers up to this size
)

// Buffer is a page-aligned piece of the arena. B may be resliced by its owner up to its capacity.
type Buffer struct {
	B     []byte
	whole []byte
	refs  atomic.Int32
}

var pool struct {
	mu     sync.Mutex
	free   [maxClass + 1][]*Buffer
	region []byte // not yet handed out
	all    [][]byte
	mapped int64
	inUse  atomic.Int64
}

// Get returns a buffer of n bytes whose content is undefined. The caller owns it until [Buffer.Release]. It panics for n
// beyond 256 MiB, which every protocol limit lies below, and when the system has no memory left.
func Get(n int) *Buffer {
	class := max(bits.Len(uint(max(n, 1)-1)), minClass)
	if class > maxClass {
		panic(fmt.Sprintf("arena: buffer of %d bytes", n))
	}
	pool.inUse.Add(1 << class)
	pool.mu.Lock()
	var b *Buffer
	if l := pool.free[class]; len(l) > 0 {
		b = l[len(l)-1]
		pool.free[class] = l[:len(l)-1]
	} else {
		b = &Buffer{whole: carve(1 << class)}
	}
	pool.mu.Unlock()
	b.B = b.whole[:n]
	b.refs.Store(1)
	return b
}

// carve returns fresh memory. pool.mu is held.
func carve(n int) []byte {
	if n > len(pool.region) {
		size := max(n, regionBytes)
		p, err := unix.Mmap(-1, 0, size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_ANON|unix.MAP_PRIVATE)
		if err != nil {
			panic(fmt.Sprintf("arena: map %d bytes: %v", size, err))
		}
		// A device takes a large buffer as a few pieces then, not as a thousand, and the kernel pins it as fast.
		_ = unix.Madvise(p, unix.MADV_HUGEPAGE) // advice
		pool.mapped += int64(size)
		pool.all = append(pool.all, p)
		if size == n {
			return p
		}
		// What is left of the old region still serves smaller buffers.
		for c := maxClass; c >= minClass; c-- {
			for len(pool.region) >= 1<<c {
				pool.free[c] = append(pool.free[c], &Buffer{whole: pool.region[: 1<<c : 1<<c]})
				pool.region = pool.region[1<<c:]
			}
		}
		pool.region = p
	}
	p := pool.region[:n:n]
	pool.region = pool.region[n:]
	return p
}

// Retain adds an owner; each owner calls Release once.
func (b *Buffer) Retain() *Buffer {
	if b.refs.Add(1) < 2 {
		panic("arena: buffer retained after its release")
	}
	return b
}

// Release gives up one ownership. The last one returns the memory to the arena. Releasing a nil buffer does nothing.
func (b *Buffer) Release() {
	if b == nil {
		return
	}
	switch n := b.refs.Add(-1); {
	case n > 0:
		return
	case n < 0:
		panic("arena: buffer released twice")
	}
	pool.inUse.Add(-int64(len(b.whole)))
	pool.mu.Lock()
	class := bits.Len(uint(len(b.whole) - 1))
	pool.free[class] = append(pool.free[class], b)
	pool.mu.Unlock()
}

// Regions returns all memory that buffers come from, in the order in which it was mapped. It is never unmapped, so a device may
// be told of it once.
func Regions() [][]byte {
	pool.mu.Lock()
	defer pool.mu.Unlock()
	return pool.all[:len(pool.all):len(pool.all)]
}

// Stats returns the bytes mapped and the bytes handed out at the moment.
func Stats() (mapped, inUse int64) {
	pool.mu.Lock()
	defer pool.mu.Unlock()
	return pool.mapped, pool.inUse.Load()
}
