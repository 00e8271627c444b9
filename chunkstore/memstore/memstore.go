// Package memstore is an in-memory [chunkstore.Store], for tests. It favours simplicity over speed.
package memstore

import (
	"cmp"
	"context"
	"io"
	"iter"
	"maps"
	"math"
	"slices"
	"sort"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/posix"
)

const sectorBytes = chunkmeta.SectorBytes

type sector = [sectorBytes]byte

type chunk struct {
	info    chunkmeta.Info
	sectors map[int64]*sector // keyed by sector number; missing entries are holes
}

// Store is an in-memory [chunkstore.Store]. Create one with [New].
type Store struct {
	mu       sync.Mutex
	chunks   []*chunk // sorted by ID
	used     int64    // bytes
	capacity int64
}

var _ chunkstore.Store = (*Store)(nil)

// New returns an empty store with a capacity of maxBytes, or without a limit if that is 0.
func New(maxBytes int64) *Store { return &Store{capacity: cmp.Or(maxBytes, math.MaxInt64)} }

// find returns the position of a chunk, or where to insert it. s.mu must be held.
func (s *Store) find(id chunkmeta.ID) (i int, found bool) {
	return sort.Find(len(s.chunks), func(i int) int { return id.Compare(s.chunks[i].info.ID) })
}

// visit checks the arguments of an operation on an existing chunk, and calls fn with s.mu held.
func (s *Store) visit(ctx context.Context, op string, id chunkmeta.ID, off, n int64, fn func(*chunk)) error {
	if err := chunkstore.CheckArgs(ctx, op, id, off, n); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	i, found := s.find(id)
	if !found {
		return chunkstore.WrapError(op, id, chunkstore.ErrNotFound)
	}
	fn(s.chunks[i])
	return nil
}

// split divides the bytes [off, end) at the sector boundaries, and yields the start and end of each part.
func split(off, end int64) iter.Seq2[int64, int64] {
	return func(yield func(from, to int64) bool) {
		for next := off - off%sectorBytes + sectorBytes; off < end && yield(off, min(next, end)); {
			off = next
			next += sectorBytes
		}
	}
}

// ReadAt implements [chunkstore.Store].
func (s *Store) ReadAt(ctx context.Context, id chunkmeta.ID, p []byte, off int64) (int, error) {
	var n int64
	err := s.visit(ctx, "read", id, off, int64(len(p)), func(c *chunk) {
		n = min(int64(len(p)), max(0, c.info.Length-off))
		clear(p[:n])
		for from, to := range split(off, off+n) {
			if b := c.sectors[from/sectorBytes]; b != nil {
				copy(p[from-off:to-off], b[from%sectorBytes:])
			}
		}
	})
	if err == nil && int(n) < len(p) {
		return int(n), io.EOF
	}
	return int(n), err
}

// WriteAt implements [chunkstore.Store].
func (s *Store) WriteAt(ctx context.Context, id chunkmeta.ID, stamp chunkmeta.Stamp, p []byte, off int64) error {
	if err := chunkstore.CheckArgs(ctx, "write", id, off, int64(len(p))); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	c := &chunk{info: chunkmeta.Info{ID: id}, sectors: map[int64]*sector{}}
	i, found := s.find(id)
	if found {
		c = s.chunks[i]
	}

	// New sectors are collected apart from the chunk, so that a write that does not fit changes nothing.
	end := off + int64(len(p))
	added := map[int64]*sector{}
	for from := range split(off, end) {
		if c.sectors[from/sectorBytes] == nil {
			added[from/sectorBytes] = new(sector)
		}
	}
	if s.used+int64(len(added))*sectorBytes > s.capacity {
		return chunkstore.WrapError("write", id, syscall.ENOSPC)
	}
	if !found {
		s.chunks = slices.Insert(s.chunks, i, c)
	}
	maps.Copy(c.sectors, added)

	// The length is raised inside the loop, so that an empty write beyond the end does not extend the chunk.
	for from, to := range split(off, end) {
		copy(c.sectors[from/sectorBytes][from%sectorBytes:], p[from-off:])
		c.info.Length = max(c.info.Length, to)
	}
	s.updateInfo(c, stamp)
	return nil
}

// updateInfo applies stamp to c and updates space accounting. s.mu must be held.
func (s *Store) updateInfo(c *chunk, stamp chunkmeta.Stamp) {
	size := int64(len(c.sectors)) * sectorBytes
	s.used += size - c.info.Bytes
	c.info.Bytes = size
	c.info.Version = stamp.Version
	c.info.Mtime = stamp.Mtime
	if stamp.Mtime == 0 {
		c.info.Mtime = posix.TimeOf(time.Now())
	}
	c.info.History = c.info.History.Merge(stamp.History).Truncate(c.info.Length)
}

// Truncate implements [chunkstore.Store].
func (s *Store) Truncate(ctx context.Context, id chunkmeta.ID, stamp chunkmeta.Stamp, size int64) error {
	return s.visit(ctx, "truncate", id, size, 0, func(c *chunk) {
		old := c.info
		c.zeroRange(size, old.Length)
		c.info.Length = size
		s.updateInfo(c, stamp)
		if size == old.Length {
			c.info.Mtime = old.Mtime
		}
	})
}

// Punch implements [chunkstore.Store].
func (s *Store) Punch(ctx context.Context, id chunkmeta.ID, stamp chunkmeta.Stamp, off, n int64) error {
	return s.visit(ctx, "punch", id, off, n, func(c *chunk) {
		c.zeroRange(off, min(off+n, c.info.Length))
		s.updateInfo(c, stamp)
	})
}

// zeroRange zeroes the bytes [off, end) and frees sectors that hold no other data.
func (c *chunk) zeroRange(off, end int64) {
	for from, to := range split(off, end) {
		if from%sectorBytes == 0 && (to-from == sectorBytes || to == c.info.Length) {
			delete(c.sectors, from/sectorBytes)
		} else if b := c.sectors[from/sectorBytes]; b != nil {
			clear(b[from%sectorBytes:][:to-from])
		}
	}
}

// Remove implements [chunkstore.Store].
func (s *Store) Remove(ctx context.Context, id chunkmeta.ID) error {
	if err := chunkstore.CheckArgs(ctx, "remove", id, 0, 0); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if i, found := s.find(id); found {
		s.used -= s.chunks[i].info.Bytes
		s.chunks = slices.Delete(s.chunks, i, i+1)
	}
	return nil
}

// Stat implements [chunkstore.Store].
func (s *Store) Stat(ctx context.Context, id chunkmeta.ID) (info chunkmeta.Info, err error) {
	err = s.visit(ctx, "stat", id, 0, 0, func(c *chunk) { info = c.info })
	return info, err
}

// Walk implements [chunkstore.Store]. fn may use the store.
func (s *Store) Walk(ctx context.Context, after chunkmeta.ID, fn func(chunkmeta.Info) error) error {
	for info, ok := s.next(after); ok && ctx.Err() == nil; info, ok = s.next(info.ID) {
		if err := fn(info); err != nil {
			return err
		}
	}
	return ctx.Err()
}

func (s *Store) next(after chunkmeta.ID) (chunkmeta.Info, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	i := sort.Search(len(s.chunks), func(i int) bool { return s.chunks[i].info.ID.Compare(after) > 0 })
	if i == len(s.chunks) {
		return chunkmeta.Info{}, false
	}
	return s.chunks[i].info, true
}

// Extents implements [chunkstore.Store].
func (s *Store) Extents(ctx context.Context, id chunkmeta.ID, off, n int64) (list []chunkmeta.Extent, err error) {
	err = s.visit(ctx, "map", id, off, n, func(c *chunk) {
		for from, to := range split(off, min(off+n, c.info.Length)) {
			switch l := len(list); {
			case c.sectors[from/sectorBytes] == nil:
			case l > 0 && list[l-1].Off+list[l-1].Len == from:
				list[l-1].Len += to - from
			default:
				list = append(list, chunkmeta.Extent{Off: from, Len: to - from})
			}
		}
	})
	return list, err
}

// Sync implements [chunkstore.Store]. It is a no-op.
func (s *Store) Sync(ctx context.Context) error { return ctx.Err() }

// Usage implements [chunkstore.Store].
func (s *Store) Usage() chunkstore.Usage {
	s.mu.Lock()
	defer s.mu.Unlock()
	return chunkstore.Usage{Capacity: s.capacity, Used: s.used, Chunks: int64(len(s.chunks))}
}

// Close implements [chunkstore.Store]. It is a no-op.
func (s *Store) Close() error { return nil }
