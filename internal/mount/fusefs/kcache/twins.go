package kcache

import (
	"bytes"
	"container/list"
	"errors"
	"sync"
)

const (
	// segmentPages is the unit of eviction and of space in the spill file. With fewer, the index would cover less of a
	// large file. With more, a single busy page would keep more idle ones cached.
	segmentPages = 256

	// These are estimates of the bytes that a copy takes besides its data, and that a segment takes in the index.
	copyOverhead    = 64
	segmentOverhead = 320
)

var segmentBytes = segmentPages * PageSize

var errNoTwin = errors.New("no copy was kept")

// twinSet holds the twins of a file that may be mapped writable: the clean states of its cached pages. The kernel
// writes back whole pages; a comparison with the twin finds the modified bytes, as in TreadMarks
// (Keleher et al., 1994). Whatever else changes a page that stays cached must therefore change its twin.
type twinSet struct {
	inode pageEvicter
	pool  *twinPool
	used  bool // the file has had cached pages; guarded by Inode.mu

	mu       sync.Mutex         // held during I/O on the spill file
	segments map[int64]*segment // by byte offset; nil after the last close
}

// segment holds the twins of an aligned range of a file.
type segment struct {
	set  segmentEvicter
	pool *twinPool
	off  int64

	// These are guarded by twinSet.mu. A known page is in the spill file, or has a copy, or else is all zeros.
	known, spilled pageBits
	copies         map[int64][]byte // by page number, without trailing zeros
	sums           *pageSums        // nil until a twin cannot be kept
	slot           int64            // its byte offset in the spill file, or noSlot
	allocated      pageBits         // pages that take space there, even if that twin is out of date
	evicting       bool             // no page has entered the kernel's cache since an eviction began

	// These are guarded by twinPool.mu.
	bytes   int64 // in memory and on disk
	queue   *segmentQueue
	element *list.Element
}

type pageBits [segmentPages / 64]uint64

func (b *pageBits) has(page int64) bool { return b[page/64]&(1<<(page%64)) != 0 }
func (b *pageBits) add(page int64)      { b[page/64] |= 1 << (page % 64) }
func (b *pageBits) remove(page int64)   { b[page/64] &^= 1 << (page % 64) }

// twinSource is the kind of request from which a twin comes.
type twinSource uint8

const (
	fromRead      twinSource = iota
	fromWrite                // through the page cache
	fromWriteback            // the only one that brings no page into the cache
)

// IsMappable reports whether the file may be mapped writable.
func (n *Inode) IsMappable() bool { return n.getTwins() != nil }

// HasTwins reports whether the file may be mapped writable and has had cached pages since.
func (n *Inode) HasTwins() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.hasTwinsLocked()
}

func (n *Inode) hasTwinsLocked() bool { return n.twins != nil && n.twins.used }

func (n *Inode) getTwins() *twinSet {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.twins
}

// recordTwins sets the twins of the pages of length bytes at off, which is aligned, to data padded with zeros.
//
// A page for which there is no space gets at most a checksum. That is no error yet, since few pages are modified both
// through a mapping and by another client. If this one is, its writeback fails.
func (n *Inode) recordTwins(off, length int64, data []byte, source twinSource) {
	n.mu.Lock()
	t := n.twins
	if t == nil {
		n.mu.Unlock()
		return
	}
	t.used = true
	n.mu.Unlock()

	length = (length + PageSize - 1) / PageSize * PageSize
	if int64(len(data)) < length {
		padded := make([]byte, length)
		copy(padded, data)
		data = padded
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	for len(data) > 0 && t.segments != nil {
		size := min(segmentBytes-off%segmentBytes, int64(len(data)))
		if err := t.storeLocked(off, data[:size], source); err != nil {
			t.pool.recordFailure(err)
		}
		off += size
		data = data[size:]
	}
}

// storeLocked replaces the twins of whole pages that lie in one segment.
func (t *twinSet) storeLocked(off int64, data []byte, source twinSource) error {
	start := off - off%segmentBytes
	s := t.segments[start]
	if s == nil {
		s = &segment{set: t, pool: t.pool, off: start, slot: noSlot}
		if err := t.pool.addSegment(s); err != nil {
			return err
		}
		t.segments[start] = s
	}
	if source != fromWriteback {
		s.evicting = false
	}
	var growth int64
	defer func() { t.pool.recordUse(s, growth, source) }()

	// The old twins go first. Their memory may be needed, and after a failure they would produce a wrong merge.
	first := (off - start) / PageSize
	end := first + int64(len(data))/PageSize
	for page := first; page < end; page++ {
		s.known.remove(page)
		s.spilled.remove(page)
		growth -= s.dropCopy(page)
		if s.sums != nil {
			s.sums[page] = 0
		}
	}

	// Pages stay in memory while they fit. A page of zeros takes none.
	for ; first < end; first++ {
		if trimmed := bytes.TrimRight(data[:PageSize], "\x00"); len(trimmed) > 0 {
			cost := int64(len(trimmed)) + copyOverhead
			if !t.pool.reserveMemory(cost) {
				break
			}
			if s.copies == nil {
				s.copies = map[int64][]byte{}
			}
			s.copies[first] = bytes.Clone(trimmed)
			growth += cost
		}
		s.known.add(first)
		data = data[PageSize:]
	}
	if first == end {
		return nil
	}

	// The rest is spilled with a single write.
	if s.slot == noSlot {
		s.slot = t.pool.spill.takeSlot()
	}
	if err := t.pool.spill.writeAt(data, s.slot+first*PageSize, t.pool.limits); err != nil {
		s.keepSums(first, data)
		return err
	}
	for page := first; page < end; page++ {
		if !s.allocated.has(page) {
			growth += PageSize
		}
		s.allocated.add(page)
		s.spilled.add(page)
		s.known.add(page)
	}
	return nil
}

// dropCopy frees the memory of a page's twin, and returns its bytes.
func (s *segment) dropCopy(page int64) int64 {
	if s.copies[page] == nil {
		return 0
	}
	cost := int64(len(s.copies[page])) + copyOverhead
	s.pool.memory.Add(-cost)
	delete(s.copies, page)

	// A map keeps its memory when it is emptied.
	if len(s.copies) == 0 {
		s.copies = nil
	}
	return cost
}

// loadTwin fills clean, which has the size of a page, with the twin of the page that contains byte offset off. It
// returns errNoTwin if there is none.
func (n *Inode) loadTwin(off int64, clean []byte) error {
	t := n.getTwins()
	if t == nil {
		return errNoTwin
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	s := t.segments[off-off%segmentBytes]
	page := off % segmentBytes / PageSize
	switch {
	case s == nil || !s.known.has(page):
		return errNoTwin
	case s.spilled.has(page):
		_, err := t.pool.spill.file.ReadAt(clean, s.slot+page*PageSize)
		return err
	}
	clear(clean[copy(clean, s.copies[page]):])
	return nil
}

// dropLocked frees a segment, none of whose pages may be written back any more.
func (t *twinSet) dropLocked(s *segment) {
	delete(t.segments, s.off)
	for page := range s.copies {
		s.dropCopy(page)
	}
	if s.sums != nil {
		t.pool.sums.Add(-pageSumsBytes)
	}
	if s.slot != noSlot {
		t.pool.spill.freeSlot(s.slot)
	}
	t.pool.removeSegment(s)
}

// close frees all twins, and keeps a read in progress from adding more.
func (t *twinSet) close() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, s := range t.segments {
		t.dropLocked(s)
	}
	t.segments = nil
}

// pageAt returns the part of data that lies in the page at byte offset off.
func pageAt(data []byte, off int64) []byte {
	size := int64(len(data))
	return data[min(off, size):min(off+PageSize, size)]
}
