package fusefs

import (
	"bytes"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"sync"

	"github.com/cespare/xxhash/v2"

	"github.com/benchfs/benchfs/internal/model/posix"
)

const (
	maxTwinBytes = 256 << 20 // of copies, per mount
	twinOverhead = 64        // bytes charged for each copy in addition to its data
	sumsPerGroup = 256
	// sumUnneeded marks a page that is all zeros or has a copy. Checksums are odd, and 0 means never cached.
	sumUnneeded = 2
)

var (
	pageSize = int64(os.Getpagesize())
	twinSeed = rand.Uint64() // replaced by that of a predecessor
)

// twin is the clean state of a cached page. The zero value stands for a page of zeros.
type twin struct {
	data []byte // immutable, and without trailing zeros
	sum  uint64 // if not 0, there was no room for data, and this is its checksum

	recorded bool // the page may be cached
}

func trimZeros(page []byte) []byte { return bytes.TrimRight(page, "\x00") }

func sumPage(page []byte) uint64 {
	var d xxhash.Digest
	d.ResetWithSeed(twinSeed)
	_, _ = d.Write(trimZeros(page))
	return d.Sum64() | 1
}

// twinTable holds the twins of the cached pages of files that may be mapped writable. The kernel
// writes back whole pages; a comparison with the twin finds the modified bytes, as in TreadMarks
// (Keleher et al., 1994). Whatever else changes a page that stays cached must therefore change its twin.
type twinTable struct {
	mu    sync.Mutex
	files map[posix.Ino]*fileTwins // those open with O_RDWR
	bytes int                      // memory of all copies
}

type fileTwins struct {
	opens    int              // handles with O_RDWR
	bytes    int              // its share of twinTable.bytes
	hasPages bool             // the kernel has read a page since the first open
	copies   map[int64][]byte // by page index
	// sums is bounded by the file's size, at 8 bytes per page. The kernel does not report evictions,
	// so any page that it has read may still be written back.
	sums map[int64]*[sumsPerGroup]uint64
}

func newFileTwins() *fileTwins {
	return &fileTwins{copies: map[int64][]byte{}, sums: map[int64]*[sumsPerGroup]uint64{}}
}

// addOpens adjusts a file's count of O_RDWR handles, and drops its twins with the last one.
func (t *twinTable) addOpens(ino posix.Ino, delta int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	file := t.files[ino]
	if file == nil {
		file = newFileTwins()
		t.files[ino] = file
	}
	if file.opens += delta; file.opens == 0 {
		t.bytes -= file.bytes
		delete(t.files, ino)
	}
}

// record sets the twins of the pages of n bytes at off to data, padded with zeros. Once the table
// holds limit bytes, it keeps only checksums.
func (t *twinTable) record(ino posix.Ino, off, n int64, data []byte, limit int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	file := t.files[ino]
	if file == nil {
		return
	}
	file.hasPages = true
	for i := int64(0); i < n; i += pageSize {
		t.bytes -= file.bytes
		file.set((off+i)/pageSize, trimZeros(pageAt(data, i)), limit-t.bytes)
		t.bytes += file.bytes
	}
}

func (file *fileTwins) set(index int64, page []byte, limit int) {
	if old, ok := file.copies[index]; ok {
		file.bytes -= len(old) + twinOverhead
		delete(file.copies, index)
	}
	group := file.sums[index/sumsPerGroup]
	if group == nil {
		group = new([sumsPerGroup]uint64)
		file.sums[index/sumsPerGroup] = group
	}
	if len(page) > 0 && file.bytes >= limit {
		group[index%sumsPerGroup] = sumPage(page)
		return
	}
	if group[index%sumsPerGroup] = sumUnneeded; len(page) > 0 {
		file.copies[index] = bytes.Clone(page)
		file.bytes += len(page) + twinOverhead
	}
}

// find returns the twin of the page that contains byte offset off.
func (t *twinTable) find(ino posix.Ino, off int64) (found twin) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if file, index := t.files[ino], off/pageSize; file != nil {
		found.data = file.copies[index]
		if group := file.sums[index/sumsPerGroup]; group != nil {
			found.sum = group[index%sumsPerGroup]
		}
		if found.recorded = found.sum != 0; found.sum == sumUnneeded {
			found.sum = 0
		}
	}
	return found
}

// isWritable reports whether a file may be mapped writable.
func (t *twinTable) isWritable(ino posix.Ino) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.files[ino] != nil
}

// listFiles returns the files that may be mapped writable.
func (t *twinTable) listFiles() []posix.Ino {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Collect(maps.Keys(t.files))
}

// hasPages reports whether a file may be mapped writable and has had cached pages since.
func (t *twinTable) hasPages(ino posix.Ino) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	file := t.files[ino]
	return file != nil && file.hasPages
}

// pageAt returns the part of data that lies in the page at byte offset off.
func pageAt(data []byte, off int64) []byte {
	size := int64(len(data))
	return data[min(off, size):min(off+pageSize, size)]
}
