// Package cache keeps what was read of a chunk store in memory, so that reading it again needs no disk. While there is room it
// keeps everything; once it is full, only what was read before within living memory takes the place of something else, so a
// scan over all chunks drives nothing out.
package cache

import (
	"context"
	"errors"
	"io"
	"sync"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
)

// Store is a [chunkstore.Store] before another. Changes go through to that one and are never answered earlier.
type Store struct {
	chunkstore.Store
	counts zones.CacheCounts

	mu     sync.Mutex
	pages  pages
	chunks map[chunkstore.ID]*chunk
}

// chunk is what the cache knows of a chunk. It exists while there are pages of it or somebody reads or changes it.
type chunk struct {
	pages   map[uint32]*page
	length  int64 // -1 = unknown
	users   int
	changes int    // under way
	epoch   uint64 // counts the changes
}

// New returns a cache of maxBytes before store, which it closes when it is closed itself; 0 turns it off.
func New(store chunkstore.Store, maxBytes int64) *Store {
	return &Store{Store: store, chunks: map[chunkstore.ID]*chunk{}, pages: newPages(maxBytes)}
}

// Numbers returns what became of reads, and how many bytes were read past the cache or from it.
func (s *Store) Numbers() zones.CacheNumbers { return s.counts.Numbers() }

// Bytes returns the memory in use.
func (s *Store) Bytes() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.pages.used
}

// Resize changes how much memory the cache may use.
func (s *Store) Resize(maxBytes int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.pages.limit = maxBytes
	s.evict()
}

// enter returns the entry of a chunk for somebody who calls leave later. s.mu is held for both.
func (s *Store) enter(id chunkstore.ID) *chunk {
	c := s.chunks[id]
	if c == nil {
		c = &chunk{pages: map[uint32]*page{}, length: -1}
		s.chunks[id] = c
	}
	c.users++
	return c
}

func (s *Store) leave(id chunkstore.ID, c *chunk) {
	c.users--
	s.forget(id, c)
}

func (s *Store) forget(id chunkstore.ID, c *chunk) {
	if c.users == 0 && len(c.pages) == 0 {
		delete(s.chunks, id)
	}
}

// ReadAt implements [chunkstore.Store].
func (s *Store) ReadAt(ctx context.Context, id chunkstore.ID, p []byte, off int64) (int, error) {
	s.mu.Lock()
	if s.pages.limit <= 0 || len(p) == 0 || chunkstore.CheckRange(off, int64(len(p))) != nil || ctx.Err() != nil {
		s.mu.Unlock()
		s.counts.Done(zones.Bypass, 0)
		return s.Store.ReadAt(ctx, id, p, off)
	}
	c := s.enter(id)
	if held, n, ok := c.hold(off, len(p)); ok {
		s.leave(id, c)
		s.mu.Unlock()
		s.counts.Done(zones.Hit, int64(n))
		held.copyTo(p[:n], off)
		if n < len(p) {
			return n, io.EOF
		}
		return n, nil
	}
	epoch, changing := c.epoch, c.changes > 0
	s.mu.Unlock()
	n, err := s.Store.ReadAt(ctx, id, p, off)
	outcome := zones.Updating
	if !changing && (err == nil || errors.Is(err, io.EOF)) {
		outcome = s.admit(ctx, id, c, epoch, p[:n], off)
	}
	s.counts.Done(outcome, int64(n))
	s.mu.Lock()
	defer s.mu.Unlock()
	s.leave(id, c)
	return n, err
}

// admit keeps what was read, unless the chunk was changed since.
func (s *Store) admit(ctx context.Context, id chunkstore.ID, c *chunk, epoch uint64, p []byte, off int64) zones.CacheStatus {
	info, err := s.Store.Stat(ctx, id)
	if err != nil {
		return zones.Updating
	}
	s.mu.Lock()
	if c.epoch != epoch {
		s.mu.Unlock()
		return zones.Updating
	}
	c.length = info.Length
	wanted := s.pages.wanted(id, c, piecesOf(p, off, info.Length))
	s.mu.Unlock()
	if len(wanted) == 0 {
		return zones.Scarce
	}
	for i := range wanted {
		wanted[i].fill(p, off)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if c.epoch != epoch {
		for _, w := range wanted {
			w.buf.Release()
		}
		return zones.Updating
	}
	for _, w := range wanted {
		s.pages.link(id, c, w)
	}
	s.evict()
	return zones.Miss
}

// evict makes the cache as small as it must be. s.mu is held.
func (s *Store) evict() {
	for p := s.pages.victim(); p != nil; p = s.pages.victim() {
		c := s.chunks[p.id]
		s.pages.unlink(c, p)
		s.forget(p.id, c)
	}
}

// smallBytes is the size of chunks that are kept when they are written: many small files are read soon after, and each would cost a
// transfer of its own.
const smallBytes = 64 << 10

// change lets do change a chunk. Nothing of the bytes from off to end is answered from memory until it has returned. A chunk that is now
// as whole has it may be kept.
func (s *Store) change(id chunkstore.ID, off, end int64, whole []byte, do func() error) error {
	s.mu.Lock()
	c := s.enter(id)
	c.changes++
	c.epoch++
	alone, begun := c.changes == 1, c.epoch // of two at a time, the one that returns last may not have been the last
	c.length = -1
	for unit, p := range c.pages {
		if at := int64(unit) * pageBytes; at < end && off < at+pageBytes {
			s.pages.unlink(c, p)
		}
	}
	s.mu.Unlock()
	err := do()
	s.mu.Lock()
	defer s.mu.Unlock()
	c.changes--
	c.epoch++
	switch epoch := c.epoch; {
	case c.changes > 0:
	case len(whole) > 0 && err == nil && s.pages.limit > 0 && alone && epoch == begun+1:
		s.mu.Unlock()
		s.admit(context.Background(), id, c, epoch, whole, off)
		s.mu.Lock()
	case len(c.pages) > 0:
		s.mu.Unlock()
		info, err := s.Store.Stat(context.Background(), id)
		s.mu.Lock()
		if err == nil && c.epoch == epoch {
			c.length = info.Length // so that what is left of the pages can be used again
		}
	}
	s.leave(id, c)
	return err
}

// WriteAt implements [chunkstore.Store].
func (s *Store) WriteAt(ctx context.Context, id chunkstore.ID, stamp chunkstore.Stamp, p []byte, off int64) error {
	var whole []byte
	if off == 0 && len(p) <= smallBytes {
		whole = p
	}
	return s.change(id, off, off+int64(len(p)), whole, func() error { return s.Store.WriteAt(ctx, id, stamp, p, off) })
}

// Truncate implements [chunkstore.Store].
func (s *Store) Truncate(ctx context.Context, id chunkstore.ID, stamp chunkstore.Stamp, size int64) error {
	return s.change(id, size, chunkstore.LengthMax, nil, func() error { return s.Store.Truncate(ctx, id, stamp, size) })
}

// Punch implements [chunkstore.Store].
func (s *Store) Punch(ctx context.Context, id chunkstore.ID, stamp chunkstore.Stamp, off, n int64) error {
	return s.change(id, off, off+n, nil, func() error { return s.Store.Punch(ctx, id, stamp, off, n) })
}

// Remove implements [chunkstore.Store].
func (s *Store) Remove(ctx context.Context, id chunkstore.ID) error {
	return s.change(id, 0, chunkstore.LengthMax, nil, func() error { return s.Store.Remove(ctx, id) })
}

// Close implements [chunkstore.Store].
func (s *Store) Close() error {
	s.Resize(0)
	return s.Store.Close()
}

// held is pages that nobody can take away.
type held struct {
	first uint32
	pages []*bufpool.Buffer
}

// copyTo fills p, which begins at byte off of the chunk, and lets the pages go.
func (h held) copyTo(p []byte, off int64) {
	at := off - int64(h.first)*pageBytes
	for _, b := range h.pages {
		p = p[copy(p, b.B[at:]):]
		at = 0
		b.Release()
	}
}
