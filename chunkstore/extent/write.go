package extent

import (
	"context"
	"syscall"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/bufpool"
)

// WriteAt implements [chunkstore.Store].
func (s *Store) WriteAt(ctx context.Context, id chunkstore.ID, stamp chunkstore.Stamp, p []byte, off int64) error {
	if err := check(ctx, "write", id, off, int64(len(p))); err != nil {
		return err
	}
	e := edit{record: record{Kind: kindChange, ID: id, Version: stamp.Version, Past: stamp.Past, First: uint32(off / sectorBytes)}}
	e.End = e.First
	if len(p) > 0 {
		e.End = uint32(sectorsOf(off + int64(len(p))))
	}
	e.gate = s.gates.enter(s.index, id, e.First, max(e.End, e.First+1))
	defer s.gates.leave(e.gate, e.First, max(e.End, e.First+1))
	if err := s.overwrite(ctx, &e, p, off); err != nil {
		return fail("write", id, err)
	}
	return nil
}

func (s *Store) overwrite(ctx context.Context, e *edit, p []byte, off int64) error {
	if len(p) == 0 {
		return s.commit(e, func(length int64) int64 { return length })
	}
	growth := int64(e.End-e.First) - e.chunk.allocated(e.First, e.End)
	if !s.charge(growth) {
		return syscall.ENOSPC
	}
	e.charged = growth
	m := newImage(p, off)
	defer m.release()
	end := off + int64(len(p))
	err := s.merge(e, &m, p, off)
	if err == nil {
		err = s.store(ctx, e, &m, e.First, e.End, end%sectorBytes == 0 || seam(e, end))
	}
	if err != nil {
		s.discard(e)
		return err
	}
	return s.commit(e, func(length int64) int64 { return max(length, end) })
}

// seam reports whether a record of several sectors ends where the next one is there already, so that nothing will complete its last sector.
func seam(e *edit, end int64) bool {
	return e.End-e.First > 2 && end < e.chunk.size() && e.chunk.allocated(e.End-1, e.End) > 0
}

// charge counts sectors that a chunk gains, unless the store would have more than it may.
func (s *Store) charge(sectors int64) bool {
	if used := s.used.Add(sectors); sectors > 0 && used > s.capacity {
		s.used.Add(-sectors)
		return false
	}
	return true
}

// merge copies what of p is not in place into the image, into what its first and last sector hold now.
func (s *Store) merge(e *edit, m *image, p []byte, off int64) error {
	outside, inside := m.behind(p, off)
	end := off + int64(len(p))
	first, last := off/sectorBytes, (end-1)/sectorBytes
	err := s.surround(e, m, first, off, end)
	if err == nil && last != first {
		err = s.surround(e, m, last, off, end)
	}
	copy(inside, outside)
	return err
}

// surround loads sector i into the image unless the bytes from off to end replace all that it holds.
func (s *Store) surround(e *edit, m *image, i, off, end int64) error {
	start := i * sectorBytes
	switch {
	case off <= start && start+sectorBytes <= end:
		return nil
	case off <= start && e.chunk.size() <= end:
		clear(m.sector(uint32(i)))
		return nil
	}
	return s.fetch(e, m, uint32(i))
}

// fetch reads sector i of the chunk into the image.
func (s *Store) fetch(e *edit, m *image, i uint32) error {
	off := int64(i) * sectorBytes
	sight, _ := s.look(e.chunk, off, sectorBytes)
	defer sight.release()
	// Usually its neighbour has just written it, and a direct read would have to wait until it is on the disk.
	if list := m.transfers(s.space, sight.runs, false); len(list) == 1 && cacheable(list) && throughCache(list) == nil && m.verify(e.ID, &sight) == nil {
		return nil
	}
	_, err := s.read(e.ID, m.sector(i), off, &sight)
	return err
}

// Truncate implements [chunkstore.Store].
func (s *Store) Truncate(ctx context.Context, id chunkstore.ID, stamp chunkstore.Stamp, size int64) error {
	if err := check(ctx, "truncate", id, size, 0); err != nil {
		return err
	}
	e := edit{record: record{Kind: kindChange, ID: id, Version: stamp.Version, Past: stamp.Past, First: uint32(size / sectorBytes), End: maxSector}}
	e.gate = s.gates.enter(s.index, id, e.First, maxSector+1)
	defer s.gates.leave(e.gate, uint32(size/sectorBytes), maxSector+1)
	if err := s.cut(ctx, &e, size, chunkstore.LengthMax, func(int64) int64 { return size }); err != nil {
		return fail("truncate", id, err)
	}
	return nil
}

// Punch implements [chunkstore.Store].
func (s *Store) Punch(ctx context.Context, id chunkstore.ID, stamp chunkstore.Stamp, off, n int64) error {
	if err := check(ctx, "punch", id, off, n); err != nil {
		return err
	}
	first, end := uint32(off/sectorBytes), uint32(sectorsOf(off+n))
	e := edit{record: record{Kind: kindChange, ID: id, Version: stamp.Version, Past: stamp.Past, First: first, End: end}}
	e.gate = s.gates.enter(s.index, id, first, end+1)
	defer s.gates.leave(e.gate, first, end+1)
	if err := s.cut(ctx, &e, off, off+n, func(length int64) int64 { return length }); err != nil {
		return fail("punch", id, err)
	}
	return nil
}

// cut makes a hole of the bytes from off to end, and stores anew the sectors at its edges that have other bytes too.
func (s *Store) cut(ctx context.Context, e *edit, off, end int64, length func(int64) int64) error {
	if !e.chunk.there() {
		return chunkstore.ErrNotFound
	}
	size := e.chunk.size()
	if end >= size {
		end = sectorsOf(size) * sectorBytes
	}
	if off >= min(size, end) {
		e.First, e.End = 0, 0
		return s.commit(e, length)
	}
	first, last := off/sectorBytes, end/sectorBytes
	var err error
	if off%sectorBytes != 0 {
		err = s.blank(ctx, e, first, off, end)
	}
	if err == nil && end%sectorBytes != 0 && (first != last || off%sectorBytes == 0) {
		err = s.blank(ctx, e, last, off, end)
	}
	if err != nil {
		s.discard(e)
		return err
	}
	return s.commit(e, length)
}

// blank stores sector i with zeros from off to end.
func (s *Store) blank(ctx context.Context, e *edit, i, off, end int64) error {
	first, start := uint32(i), i*sectorBytes
	if e.chunk.allocated(first, first+1) == 0 {
		return nil
	}
	m := image{first: first, rest: bufpool.Get(sectorBytes)}
	defer m.release()
	if err := s.fetch(e, &m, first); err != nil {
		return err
	}
	clear(m.rest.B[max(0, off-start):min(sectorBytes, end-start)])
	return s.store(ctx, e, &m, first, first+1, false)
}

// Remove implements [chunkstore.Store].
func (s *Store) Remove(ctx context.Context, id chunkstore.ID) error {
	if err := check(ctx, "remove", id, 0, 0); err != nil {
		return err
	}
	g := s.gates.enter(s.index, id, 0, maxSector+1)
	defer s.gates.leave(g, 0, maxSector+1)
	c := g.chunk
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.exists {
		return nil
	}
	if err := s.log.append(&record{Kind: kindRemove, ID: id}, true); err != nil {
		return fail("remove", id, err)
	}
	s.moved(id)
	s.retire(c.runs)
	s.used.Add(-int64(c.sectors))
	s.chunks.Add(-1)
	s.index.remove(id)
	c.vanish()
	return nil
}
