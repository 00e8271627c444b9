package kcache

import (
	"bytes"

	"github.com/cespare/xxhash/v2"

	"github.com/benchfs/benchfs/internal/base/resources"
)

var (
	// maxTwinBytes limits the memory of all page copies in a mount. Further pages get only a checksum, and their
	// writeback fails if another client has modified them too.
	maxTwinBytes = resources.Divide(resources.Memory()).Twins

	// maxPatchedTwinBytes replaces maxTwinBytes for writes of whole pages, because most files that are written
	// through O_RDWR are never mapped. Beyond it, such a page gets only a checksum, even if it had a copy before.
	maxPatchedTwinBytes = maxTwinBytes / 16
)

const (
	twinOverhead = 64  // bytes charged for each copy in addition to its data; an estimate of its map entry
	sumsPerGroup = 256 // a judgment: enough to make the map small, and only 2 KiB for an isolated page

	// sumUnneeded marks a page that is all zeros or has a copy. Checksums are odd, and 0 means never cached.
	sumUnneeded = 2
)

// twin is the clean state of a cached page. The zero value stands for a page of zeros.
type twin struct {
	data []byte // immutable, and without trailing zeros
	sum  uint64 // if not 0, there was no room for data, and this is its checksum

	recorded bool // the page may be cached
}

func trimZeros(page []byte) []byte { return bytes.TrimRight(page, "\x00") }

func (c *Conn) sumPage(page []byte) uint64 {
	var d xxhash.Digest
	d.ResetWithSeed(c.twinSeed)
	_, _ = d.Write(trimZeros(page))
	return d.Sum64() | 1 // odd, so that it is neither 0 nor sumUnneeded
}

// twinSet holds the twins of the cached pages of a file that may be mapped writable. The kernel
// writes back whole pages; a comparison with the twin finds the modified bytes, as in TreadMarks
// (Keleher et al., 1994). Whatever else changes a page that stays cached must therefore change its twin.
type twinSet struct {
	bytes  int64            // its share of Conn.twinBytes
	copies map[int64][]byte // by page index
	// sums is bounded by the file's size, at 8 bytes per page. The kernel does not report evictions,
	// so any page that it has read may still be written back.
	sums map[int64]*[sumsPerGroup]uint64
}

// IsMappable reports whether the file may be mapped writable.
func (n *Inode) IsMappable() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.twins != nil
}

// HasTwins reports whether the file may be mapped writable and has had cached pages since.
func (n *Inode) HasTwins() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.hasTwinsLocked()
}

func (n *Inode) hasTwinsLocked() bool { return n.twins != nil && len(n.twins.sums) > 0 }

// recordTwins sets the twins of the pages of length bytes at off to data, padded with zeros. Once the mount
// holds limit bytes, it keeps only checksums.
func (n *Inode) recordTwins(off, length int64, data []byte, limit int64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for i := int64(0); n.twins != nil && i < length; i += PageSize {
		n.twins.set(n.conn, (off+i)/PageSize, trimZeros(pageAt(data, i)), limit)
	}
}

// set replaces the twin of a page, which comes without its trailing zeros.
func (t *twinSet) set(c *Conn, index int64, page []byte, limit int64) {
	// The file keeps its own total, so that its last close can return all of it to the mount's budget.
	charge := func(n int) {
		t.bytes += int64(n)
		c.twinBytes.Add(int64(n))
	}

	// Release the old copy first, so that the new one can take its place in a full budget.
	if old, ok := t.copies[index]; ok {
		charge(-len(old) - twinOverhead)
		delete(t.copies, index)
	}

	// Every page gets a slot, since that also tells that it may be cached. The maps are made only now, because most
	// files that are opened with O_RDWR never have a cached page.
	if t.sums == nil {
		t.sums = map[int64]*[sumsPerGroup]uint64{}
	}
	group := t.sums[index/sumsPerGroup]
	if group == nil {
		group = new([sumsPerGroup]uint64)
		t.sums[index/sumsPerGroup] = group
	}

	// Beyond the budget, a checksum still lets writeback detect another client's change, and fail instead of
	// overwriting it.
	if len(page) > 0 && c.twinBytes.Load() >= limit {
		group[index%sumsPerGroup] = c.sumPage(page)
		return
	}

	// A page of zeros needs no copy. Others get a new one, because page belongs to the request, and findTwin's
	// callers read the old copy without the lock.
	group[index%sumsPerGroup] = sumUnneeded
	if len(page) > 0 {
		if t.copies == nil {
			t.copies = map[int64][]byte{}
		}
		t.copies[index] = bytes.Clone(page)
		charge(len(page) + twinOverhead)
	}
}

// findTwin returns the twin of the page that contains byte offset off.
func (n *Inode) findTwin(off int64) (found twin) {
	n.mu.Lock()
	defer n.mu.Unlock()
	index := off / PageSize
	if n.twins != nil {
		found.data = n.twins.copies[index]
		if group := n.twins.sums[index/sumsPerGroup]; group != nil {
			found.sum = group[index%sumsPerGroup]
		}
		found.recorded = found.sum != 0
		if found.sum == sumUnneeded {
			found.sum = 0
		}
	}
	return found
}

// pageAt returns the part of data that lies in the page at byte offset off.
func pageAt(data []byte, off int64) []byte {
	size := int64(len(data))
	return data[min(off, size):min(off+PageSize, size)]
}
