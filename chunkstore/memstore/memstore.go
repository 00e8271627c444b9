// Package memstore keeps chunks in memory: for tests, and for targets that need not outlive their process.
package memstore

import (
	"context"
	"fmt"
	"io"
	"sync"
	"syscall"
	"time"

	"github.com/tidwall/btree"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/posix"
)

const sectorBytes = chunkstore.SectorBytes

type sector = [sectorBytes]byte

type chunk struct {
	info    chunkstore.Info
	sectors btree.Map[int64, *sector] // by number within the chunk; what is missing is a hole
}

// Store is a [chunkstore.Store] in memory. Make one with [New].
type Store struct {
	mu       sync.RWMutex
	chunks   *btree.BTreeG[*chunk]
	used     int64
	capacity int64
}

var _ chunkstore.Store = (*Store)(nil)

// New returns an empty store for at most maxBytes, or for as much as the machine has when that is 0.
func New(maxBytes int64) *Store {
	if maxBytes <= 0 {
		var si unix.Sysinfo_t
		if unix.Sysinfo(&si) == nil {
			maxBytes = int64(si.Totalram) * int64(si.Unit) // the type differs between architectures
		}
	}
	less := func(a, b *chunk) bool { return a.info.ID.Compare(b.info.ID) < 0 }
	return &Store{chunks: btree.NewBTreeGOptions(less, btree.Options{NoLocks: true}), capacity: maxBytes}
}

// find returns chunk id or nil. s.mu is held.
func (s *Store) find(id chunkstore.ID) *chunk {
	c, _ := s.chunks.Get(&chunk{info: chunkstore.Info{ID: id}})
	return c
}

// ReadAt implements [chunkstore.Store].
func (s *Store) ReadAt(ctx context.Context, id chunkstore.ID, p []byte, off int64) (int, error) {
	if err := check(ctx, "read", id, off, int64(len(p))); err != nil {
		return 0, err
	}
	s.mu.RLock()
	defer s.mu.RUnlock()
	c := s.find(id)
	if c == nil {
		return 0, fail("read", id, chunkstore.ErrNotFound)
	}
	n := int(min(int64(len(p)), max(0, c.info.Length-off)))
	clear(p[:n])
	c.sectors.Ascend(off/sectorBytes, func(i int64, b *sector) bool {
		at := i*sectorBytes - off
		if at >= int64(n) {
			return false
		}
		copy(p[max(0, at):n], b[max(0, -at):])
		return true
	})
	if n < len(p) {
		return n, io.EOF
	}
	return n, nil
}

// WriteAt implements [chunkstore.Store].
func (s *Store) WriteAt(ctx context.Context, id chunkstore.ID, stamp chunkstore.Stamp, p []byte, off int64) error {
	if err := check(ctx, "write", id, off, int64(len(p))); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.find(id)
	fresh := c == nil
	if fresh {
		c = &chunk{info: chunkstore.Info{ID: id}}
	}
	end := off + int64(len(p))
	if s.used+c.missing(off, end) > s.capacity {
		return fail("write", id, syscall.ENOSPC)
	}
	if fresh {
		s.chunks.Set(c)
	}
	for at := off; at < end; {
		b := c.sector(at / sectorBytes)
		at += int64(copy(b[at%sectorBytes:], p[at-off:]))
	}
	if len(p) > 0 {
		c.info.Length = max(c.info.Length, end)
	}
	s.changed(c, stamp)
	return nil
}

// missing returns the bytes that a write from off to end allocates.
func (c *chunk) missing(off, end int64) int64 {
	if end <= off {
		return 0
	}
	first, behind := off/sectorBytes, (end+sectorBytes-1)/sectorBytes
	n := behind - first
	c.sectors.Ascend(first, func(i int64, _ *sector) bool {
		if i < behind {
			n--
		}
		return i < behind
	})
	return n * sectorBytes
}

func (c *chunk) sector(i int64) *sector {
	b, ok := c.sectors.Get(i)
	if !ok {
		b = new(sector)
		c.sectors.Set(i, b)
	}
	return b
}

// changed stamps c and counts its bytes. s.mu is held.
func (s *Store) changed(c *chunk, stamp chunkstore.Stamp) {
	size := int64(c.sectors.Len()) * sectorBytes
	s.used += size - c.info.Bytes
	c.info.Bytes, c.info.Version, c.info.Past, c.info.Mtime = size, stamp.Version, c.info.Past.With(stamp.Past), posix.TimeOf(time.Now())
}

// Truncate implements [chunkstore.Store].
func (s *Store) Truncate(ctx context.Context, id chunkstore.ID, stamp chunkstore.Stamp, size int64) error {
	if err := check(ctx, "truncate", id, size, 0); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.find(id)
	if c == nil {
		return fail("truncate", id, chunkstore.ErrNotFound)
	}
	c.zero(size, c.info.Length)
	c.info.Length = size
	s.changed(c, stamp)
	return nil
}

// Punch implements [chunkstore.Store].
func (s *Store) Punch(ctx context.Context, id chunkstore.ID, stamp chunkstore.Stamp, off, n int64) error {
	if err := check(ctx, "punch", id, off, n); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.find(id)
	if c == nil {
		return fail("punch", id, chunkstore.ErrNotFound)
	}
	c.zero(off, min(off+n, c.info.Length))
	s.changed(c, stamp)
	return nil
}

// zero makes the bytes from off to end read as zeros. A sector of which nothing else is left goes.
func (c *chunk) zero(off, end int64) {
	if off >= end {
		return
	}
	var gone []int64
	c.sectors.Ascend(off/sectorBytes, func(i int64, b *sector) bool {
		at := i * sectorBytes
		if at >= end {
			return false
		}
		if at >= off && (at+sectorBytes <= end || end == c.info.Length) {
			gone = append(gone, i)
			return true
		}
		clear(b[max(0, off-at):min(sectorBytes, end-at)])
		return true
	})
	for _, i := range gone {
		c.sectors.Delete(i)
	}
}

// Remove implements [chunkstore.Store].
func (s *Store) Remove(ctx context.Context, id chunkstore.ID) error {
	if err := check(ctx, "remove", id, 0, 0); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if c, ok := s.chunks.Delete(&chunk{info: chunkstore.Info{ID: id}}); ok {
		s.used -= c.info.Bytes
	}
	return nil
}

// Stat implements [chunkstore.Store].
func (s *Store) Stat(ctx context.Context, id chunkstore.ID) (chunkstore.Info, error) {
	if err := check(ctx, "stat", id, 0, 0); err != nil {
		return chunkstore.Info{}, err
	}
	s.mu.RLock()
	defer s.mu.RUnlock()
	c := s.find(id)
	if c == nil {
		return chunkstore.Info{}, fail("stat", id, chunkstore.ErrNotFound)
	}
	return c.info, nil
}

// Walk implements [chunkstore.Store]. fn may use the store.
func (s *Store) Walk(ctx context.Context, after chunkstore.ID, fn func(chunkstore.Info) error) error {
	for {
		page := s.page(after, 256)
		if len(page) == 0 {
			return ctx.Err()
		}
		for _, info := range page {
			if err := ctx.Err(); err != nil {
				return err
			}
			if err := fn(info); err != nil {
				return err
			}
			after = info.ID
		}
	}
}

func (s *Store) page(after chunkstore.ID, n int) []chunkstore.Info {
	s.mu.RLock()
	defer s.mu.RUnlock()
	var page []chunkstore.Info
	s.chunks.Ascend(&chunk{info: chunkstore.Info{ID: after}}, func(c *chunk) bool {
		if c.info.ID != after {
			page = append(page, c.info)
		}
		return len(page) < n
	})
	return page
}

// Extents implements [chunkstore.Store].
func (s *Store) Extents(ctx context.Context, id chunkstore.ID, off, n int64) ([]chunkstore.Extent, error) {
	if err := check(ctx, "map", id, off, n); err != nil {
		return nil, err
	}
	s.mu.RLock()
	defer s.mu.RUnlock()
	c := s.find(id)
	if c == nil {
		return nil, fail("map", id, chunkstore.ErrNotFound)
	}
	var list []chunkstore.Extent
	end := min(off+n, c.info.Length)
	c.sectors.Ascend(off/sectorBytes, func(i int64, _ *sector) bool {
		from, to := max(off, i*sectorBytes), min(end, (i+1)*sectorBytes)
		if from >= to {
			return false
		}
		if l := len(list); l > 0 && list[l-1].Off+list[l-1].Len == from {
			list[l-1].Len += to - from
		} else {
			list = append(list, chunkstore.Extent{Off: from, Len: to - from})
		}
		return true
	})
	return list, nil
}

// Sync implements [chunkstore.Store]. Memory has nothing to flush.
func (s *Store) Sync(ctx context.Context) error { return ctx.Err() }

// Usage implements [chunkstore.Store].
func (s *Store) Usage() chunkstore.Usage {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return chunkstore.Usage{Capacity: s.capacity, Used: s.used, Chunks: int64(s.chunks.Len())}
}

// Close implements [chunkstore.Store] and forgets everything.
func (s *Store) Close() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.chunks.Clear()
	s.used = 0
	return nil
}

// check refuses an operation whose context has ended or whose range no chunk can have.
func check(ctx context.Context, op string, id chunkstore.ID, off, n int64) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	if err := chunkstore.CheckRange(off, n); err != nil {
		return fail(op, id, err)
	}
	return nil
}

func fail(op string, id chunkstore.ID, err error) error {
	return fmt.Errorf("%s chunk %s: %w", op, id, err)
}
