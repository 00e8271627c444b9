package cache

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
)

// flight is a disk read in progress. Followers copy from the buffer of the caller that has started it, so sharing takes
// no memory, works however small the cache is, and costs a single reader no copy.
type flight struct {
	buf        []byte
	off        int64
	generation uint64 // of the chunk, when the read started
	isShared   atomic.Bool
	followers  sync.WaitGroup // those that may still use buf

	done chan struct{} // closed once n and ok are set
	n    int           // less than len(buf) at the end of the chunk
	ok   bool
}

// startFlight announces a read into p. Like joinFlight and endFlight, it requires the shard's lock.
func (c *chunk) startFlight(p []byte, off int64) *flight {
	f := &flight{buf: p, off: off, generation: c.generation, done: make(chan struct{})}
	c.flights = append(c.flights, f)
	return f
}

// joinFlight returns a read that covers n bytes at off, or nil. The caller must await it.
func (c *chunk) joinFlight(off int64, n int) *flight {
	for _, f := range c.flights {
		// A read of an earlier generation may lack a write that was acknowledged before our caller began.
		covers := f.off <= off && off+int64(n) <= f.off+int64(len(f.buf))
		if covers && f.generation == c.generation {
			f.isShared.Store(true)
			f.followers.Add(1)
			return f
		}
	}
	return nil
}

func (c *chunk) endFlight(f *flight) {
	c.flights = slices.DeleteFunc(c.flights, func(other *flight) bool { return other == f })
}

func (f *flight) publish(n int, ok bool) {
	f.n = n
	f.ok = ok
	close(f.done)
}

// await copies the result from byte offset off of the chunk to p. ok is false if the read fails or ctx ends.
func (f *flight) await(ctx context.Context, p []byte, off int64) (n int, ok bool) {
	defer f.followers.Done()
	select {
	case <-f.done:
	case <-ctx.Done():
		return 0, false
	}
	if !f.ok {
		return 0, false
	}
	return copy(p, f.buf[min(int(off-f.off), f.n):f.n]), true
}
