package kcache

import (
	"bytes"
	"hash/maphash"
)

// pageSums has the checksums of a segment's twins for which there was no space, and 0 for its other pages. Unless such
// a page has changed in the file, the file itself still holds the twin, and the checksum recognizes it.
type pageSums [segmentPages]uint64

const pageSumsBytes = segmentPages * 8

var pageSumSeed = maphash.MakeSeed()

// sumPage never returns 0. It ignores trailing zeros, since the last page of a file is written back without padding.
func sumPage(page []byte) uint64 {
	return maphash.Bytes(pageSumSeed, bytes.TrimRight(page, "\x00")) | 1
}

// keepSums records the checksums of the whole pages in data, from page number first on, if the budget allows.
func (s *segment) keepSums(first int64, data []byte) {
	if s.sums == nil {
		pool := s.pool
		if pool.sums.Add(pageSumsBytes) > pool.limits.sums {
			pool.sums.Add(-pageSumsBytes)
			return
		}
		s.sums = new(pageSums)
	}
	for i := range int64(len(data)) / PageSize {
		s.sums[first+i] = sumPage(pageAt(data, i*PageSize))
	}
}

// matchesSum reports whether stored equals the missing twin of the page at byte offset off.
func (n *Inode) matchesSum(off int64, stored []byte) (matches bool) {
	n.withSum(off, func(sum *uint64) { matches = *sum == sumPage(stored) })
	return matches
}

// withSum calls use with the checksum of the page that contains byte offset off, if its segment has checksums.
func (n *Inode) withSum(off int64, use func(sum *uint64)) {
	t := n.getTwins()
	if t == nil {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if s := t.segments[off-off%segmentBytes]; s != nil && s.sums != nil {
		use(&s.sums[off%segmentBytes/PageSize])
	}
}
