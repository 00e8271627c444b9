package cache

import (
	"container/list"
	"math/bits"
	"sync/atomic"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
)

const (
	sectorBytes = chunkmeta.SectorBytes
	pageSectors = 4
	pageBytes   = pageSectors * sectorBytes

	// A shorter chunk is most likely a sample of a dataset, which each epoch reads again. If samples had to be read
	// twice to be admitted, job.epoch_2 would take 12 % longer.
	minStreamChunkBytes = 1 << 20
)

// sectorMask is a set of sectors within a page.
type sectorMask uint8

// page caches up to pageSectors sectors of a chunk.
type page struct {
	id         key
	index      uint32 // page number within the chunk
	valid      sectorMask
	referenced bool // read since it was last considered for eviction
	buf        *bufpool.Buffer
	elem       *list.Element
	turn       uint64 // position in the eviction order of all shards
}

// fragment is the part of a read that falls into one page.
type fragment struct {
	index uint32
	valid sectorMask
	span  sectorMask // sectors the buffer must fit: valid plus those already cached
	buf   *bufpool.Buffer
}

// bufferBytes returns the buffer size for the sectors in v, rounded up to a bufpool size class. A
// small file thus occupies one sector rather than a full page.
func (v sectorMask) bufferBytes() int64 {
	return sectorBytes << bits.Len(uint(bits.Len8(uint8(v))-1))
}

// ghost identifies a page that was read but not admitted.
type ghost struct {
	id    key
	index uint32
}

// ghostState is what was read of a ghost's page, and when.
type ghostState struct {
	valid sectorMask
	turn  int64
}

// budget is the state that the shards share.
type budget struct {
	limit, used atomic.Int64  // bytes
	pageTurns   atomic.Uint64 // pages queued so far
	ghostTurns  atomic.Int64  // ghosts added so far
}

func (b *budget) isExceeded() bool { return b.used.Load() > max(b.limit.Load(), 0) }

// pageSet holds the cached pages and the ghost entries of a shard.
type pageSet struct {
	*budget
	order list.List     // eviction queue of *page; the next candidate is at the front
	front atomic.Uint64 // turn of that candidate, or 0 if there is none; readable without the shard's lock

	ghosts map[ghost]ghostState
	recent []queuedGhost // oldest first
}

type queuedGhost struct {
	ghost
	turn int64
}

// splitFragments groups the complete sectors of p by page. p starts at byte off of a chunk of the
// given length.
func splitFragments(p []byte, off, length int64) []fragment {
	first := (off + sectorBytes - 1) / sectorBytes
	end := (off + int64(len(p))) / sectorBytes
	if off+int64(len(p)) == length {
		end = (length + sectorBytes - 1) / sectorBytes
	}
	var list []fragment
	for i := first; i < end; i++ {
		index := uint32(i / pageSectors)
		bit := sectorMask(1) << (i % pageSectors)
		if n := len(list); n > 0 && list[n-1].index == index {
			list[n-1].valid |= bit
		} else {
			list = append(list, fragment{index: index, valid: bit})
		}
	}
	return list
}

// selectAdmitted returns the fragments to cache and records ghost entries for the rejected ones. isShared means
// that several callers have wanted this read, which counts as reuse.
func (s *pageSet) selectAdmitted(id key, c *chunk, all []fragment, isShared bool) []fragment {
	keep := all[:0]
	free := s.limit.Load() - s.used.Load()
	if c.length >= minStreamChunkBytes {
		// A large chunk gets no free memory, so its pages are admitted only when they are read again. Most never are,
		// since the reader's kernel caches them, and copying them into new memory costs as much CPU as the read. If
		// small reads were admitted at once, real.records_seek would take 25 % longer on nodes with free memory, and
		// real.safetensors_read 17 %.
		free = 0
	}
	s.expireGhosts()
	for _, p := range all {
		g := ghost{id, p.index}
		old := c.pages[p.index]
		p.span = p.valid

		// While memory is free, caching costs other pages nothing. After that, a page must have been read before to
		// displace one. The same sectors must have been read, or a scan in small steps would count as reuse.
		switch {
		case old != nil && p.valid&^old.valid == 0:
			// These sectors are cached already, but the read was no hit as a whole. It still counts as a use.
			old.referenced = true
			continue
		case old != nil:
			// The page has earned its place, so it may grow without another test. Its buffer is immutable and gets
			// replaced, so the new one must fit the old sectors too.
			p.span |= old.valid
		case free >= p.span.bufferBytes():
			free -= p.span.bufferBytes()
		case isShared || s.ghosts[g].valid&p.valid != 0:
			delete(s.ghosts, g)
		default:
			s.addGhost(g, p.valid)
			continue
		}
		keep = append(keep, p)
	}
	return keep
}

// addGhost records a read that was not admitted.
func (s *pageSet) addGhost(g ghost, valid sectorMask) {
	state, ok := s.ghosts[g]
	if !ok {
		state.turn = s.ghostTurns.Add(1)
		s.recent = append(s.recent, queuedGhost{g, state.turn})
	}
	state.valid |= valid
	s.ghosts[g] = state
}

// expireGhosts keeps only those among the newest ghosts of all shards, as many as the cache's
// capacity in pages.
func (s *pageSet) expireGhosts() {
	expired := s.ghostTurns.Load() - max(s.limit.Load()/pageBytes, 1)
	for ; len(s.recent) > 0 && s.recent[0].turn <= expired; s.recent = s.recent[1:] {
		if g := s.recent[0]; s.ghosts[g.ghost].turn == g.turn {
			delete(s.ghosts, g.ghost)
		}
	}
}

// fill copies the fragment's sectors into a new buffer. p starts at byte off of the chunk.
func (frag *fragment) fill(p []byte, off int64) {
	frag.buf = bufpool.Get(int(frag.span.bufferBytes()))
	for i := range pageSectors {
		if frag.valid&(1<<i) == 0 {
			continue
		}
		sector := frag.buf.B[i*sectorBytes : (i+1)*sectorBytes]
		from := int64(frag.index)*pageBytes + int64(i)*sectorBytes - off
		clear(sector[copy(sector, p[from:]):])
	}
}

// insert adds a fragment to the chunk, merging it with an existing page.
func (s *pageSet) insert(id key, c *chunk, frag fragment) {
	s.used.Add(int64(len(frag.buf.B)))
	if old := c.pages[frag.index]; old != nil {
		// Another read may have added sectors to the page since the new buffer was sized. Those that do not fit are
		// dropped.
		old.valid &= 1<<(len(frag.buf.B)/sectorBytes) - 1
		for i := range pageSectors {
			if old.valid&^frag.valid&(1<<i) != 0 {
				copy(frag.buf.B[i*sectorBytes:(i+1)*sectorBytes], old.buf.B[i*sectorBytes:])
			}
		}
		s.used.Add(-int64(len(old.buf.B)))
		old.buf.Release()
		old.buf = frag.buf
		old.valid |= frag.valid
		return
	}
	p := &page{id: id, index: frag.index, valid: frag.valid, buf: frag.buf}
	p.elem = s.order.PushBack(p)
	p.turn = s.pageTurns.Add(1)
	s.publishFront()
	c.pages[frag.index] = p
}

func (s *pageSet) remove(c *chunk, p *page) {
	delete(c.pages, p.index)
	s.order.Remove(p.elem)
	s.publishFront()
	s.used.Add(-int64(len(p.buf.B)))
	p.buf.Release()
}

func (s *pageSet) publishFront() {
	turn := uint64(0)
	if e := s.order.Front(); e != nil {
		turn = e.Value.(*page).turn
	}
	s.front.Store(turn)
}

// nextVictim returns the oldest page if it must be evicted, or nil. A referenced page gets a second
// chance instead.
func (s *pageSet) nextVictim() *page {
	if s.order.Len() == 0 || !s.isExceeded() {
		return nil
	}
	p := s.order.Front().Value.(*page)
	if !p.referenced || s.limit.Load() <= 0 {
		return p
	}
	p.referenced = false
	p.turn = s.pageTurns.Add(1)
	s.order.MoveToBack(p.elem)
	s.publishFront()
	return nil
}

// pinRange pins the pages for n bytes at off, clipped to the chunk's length. ok is false unless the
// entire range is cached.
func (c *chunk) pinRange(off int64, n int) (h pinnedPages, got int, ok bool) {
	if c.length < 0 || c.mutations > 0 {
		return h, 0, false
	}
	end := min(off+int64(n), c.length)
	if off >= end {
		return h, 0, true
	}
	h.first = uint32(off / pageBytes)
	last := uint32((end - 1) / pageBytes)
	for index := h.first; index <= last; index++ {
		p := c.pages[index]
		if p == nil || maskForRange(index, off, end)&^p.valid != 0 {
			return pinnedPages{}, 0, false
		}
	}
	for index := h.first; index <= last; index++ {
		p := c.pages[index]
		p.referenced = true
		h.pages = append(h.pages, p.buf.Retain())
	}
	return h, int(end - off), true
}

// maskForRange returns the sectors of a page that overlap the bytes [off, end).
func maskForRange(index uint32, off, end int64) sectorMask {
	start := int64(index) * pageBytes
	from := max(0, off-start) / sectorBytes
	to := min(pageBytes, end-start+sectorBytes-1) / sectorBytes
	return sectorMask(1<<to - 1<<from)
}
