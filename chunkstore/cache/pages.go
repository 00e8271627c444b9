package cache

import (
	"container/list"
	"math/bits"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/bufpool"
)

const (
	sectorBytes = chunkstore.SectorBytes
	pageSectors = 4
	pageBytes   = pageSectors * sectorBytes
)

// sectors is a set of the sectors of a page.
type sectors uint8

// page holds some sectors of a chunk.
type page struct {
	id    chunkstore.ID
	unit  uint32 // the page's number in the chunk
	valid sectors
	hot   bool // read since it was last considered for eviction
	buf   *bufpool.Buffer
	place *list.Element
}

// piece is what a read has of a page.
type piece struct {
	unit  uint32
	valid sectors
	span  sectors // that are to have room: those of the page too
	buf   *bufpool.Buffer
}

// room returns the bytes of the memory for sectors, which are as many as the arena gives: small files take one sector each.
func (v sectors) room() int64 {
	return sectorBytes << bits.Len(uint(bits.Len8(uint8(v))-1))
}

type ghost struct {
	id   chunkstore.ID
	unit uint32
}

// pages is the memory of the cache, and what it remembers of pages it did not keep.
type pages struct {
	limit, used int64
	order       list.List // of *page; those that came first, or were given another turn first, in front

	ghosts map[ghost]sectors // read once, and when
	recent []ghost           // a ring
	next   int
}

func newPages(limit int64) pages { return pages{limit: limit, ghosts: map[ghost]sectors{}} }

// piecesOf returns the whole sectors in p, which was read from byte off of a chunk of some length.
func piecesOf(p []byte, off, length int64) []piece {
	first := (off + sectorBytes - 1) / sectorBytes
	end := (off + int64(len(p))) / sectorBytes
	if off+int64(len(p)) == length {
		end = (length + sectorBytes - 1) / sectorBytes
	}
	var list []piece
	for i := first; i < end; i++ {
		unit, bit := uint32(i/pageSectors), sectors(1)<<(i%pageSectors)
		if n := len(list); n > 0 && list[n-1].unit == unit {
			list[n-1].valid |= bit
		} else {
			list = append(list, piece{unit: unit, valid: bit})
		}
	}
	return list
}

// wanted returns those pieces that the cache should keep, and remembers the others.
func (s *pages) wanted(id chunkstore.ID, c *chunk, all []piece) []piece {
	keep := all[:0]
	room := s.limit - s.used
	for _, p := range all {
		g, old := ghost{id, p.unit}, c.pages[p.unit]
		p.span = p.valid
		switch {
		case old != nil && p.valid&^old.valid == 0:
			old.hot = true
			continue
		case old != nil:
			p.span |= old.valid
		case room >= p.span.room():
			room -= p.span.room()
		case s.ghosts[g]&p.valid != 0:
			delete(s.ghosts, g)
		default:
			s.remember(g, p.valid)
			continue
		}
		keep = append(keep, p)
	}
	return keep
}

// remember notes that sectors were read. The oldest note is dropped when there are as many as the cache has pages.
func (s *pages) remember(g ghost, valid sectors) {
	if old, ok := s.ghosts[g]; ok {
		s.ghosts[g] = old | valid
		return
	}
	s.ghosts[g] = valid
	if len(s.recent) < int(s.limit/pageBytes) {
		s.recent = append(s.recent, g)
		return
	}
	if s.next >= len(s.recent) {
		s.next = 0
	}
	delete(s.ghosts, s.recent[s.next])
	s.recent[s.next] = g
	s.next++
}

// fill copies the piece's sectors from p, which begins at byte off of the chunk, to a buffer of its own.
func (w *piece) fill(p []byte, off int64) {
	w.buf = bufpool.Get(int(w.span.room()))
	for i := range pageSectors {
		if w.valid&(1<<i) == 0 {
			continue
		}
		sector := w.buf.B[i*sectorBytes : (i+1)*sectorBytes]
		from := int64(w.unit)*pageBytes + int64(i)*sectorBytes - off
		clear(sector[copy(sector, p[from:]):])
	}
}

// link gives the chunk a page, or adds to the one it has.
func (s *pages) link(id chunkstore.ID, c *chunk, w piece) {
	s.used += int64(len(w.buf.B))
	if old := c.pages[w.unit]; old != nil {
		old.valid &= 1<<(len(w.buf.B)/sectorBytes) - 1 // others may have come since there was room for all
		for i := range pageSectors {
			if old.valid&^w.valid&(1<<i) != 0 {
				copy(w.buf.B[i*sectorBytes:(i+1)*sectorBytes], old.buf.B[i*sectorBytes:])
			}
		}
		s.used -= int64(len(old.buf.B))
		old.buf.Release()
		old.buf, old.valid = w.buf, old.valid|w.valid
		return
	}
	p := &page{id: id, unit: w.unit, valid: w.valid, buf: w.buf}
	p.place = s.order.PushBack(p)
	c.pages[w.unit] = p
}

func (s *pages) unlink(c *chunk, p *page) {
	delete(c.pages, p.unit)
	s.order.Remove(p.place)
	s.used -= int64(len(p.buf.B))
	p.buf.Release()
}

// victim returns the page to go next while there are too many, or nil. A page that was read gets another turn.
func (s *pages) victim() *page {
	for s.used > max(s.limit, 0) {
		p := s.order.Front().Value.(*page)
		if !p.hot {
			return p
		}
		p.hot = false
		s.order.MoveToBack(p.place)
	}
	return nil
}

// hold returns the pages with n bytes from off, cut to the chunk's length, if all of that is there.
func (c *chunk) hold(off int64, n int) (h held, got int, ok bool) {
	if c.length < 0 || c.changes > 0 {
		return h, 0, false
	}
	end := min(off+int64(n), c.length)
	if off >= end {
		return h, 0, true
	}
	h.first = uint32(off / pageBytes)
	last := uint32((end - 1) / pageBytes)
	for unit := h.first; unit <= last; unit++ {
		p := c.pages[unit]
		if p == nil || needed(unit, off, end)&^p.valid != 0 {
			return held{}, 0, false
		}
	}
	for unit := h.first; unit <= last; unit++ {
		p := c.pages[unit]
		p.hot = true
		h.pages = append(h.pages, p.buf.Retain())
	}
	return h, int(end - off), true
}

// needed returns the sectors of a page that have bytes between off and end.
func needed(unit uint32, off, end int64) sectors {
	start := int64(unit) * pageBytes
	from := max(0, off-start) / sectorBytes
	to := min(pageBytes, end-start+sectorBytes-1) / sectorBytes
	return sectors(1<<to - 1<<from)
}
