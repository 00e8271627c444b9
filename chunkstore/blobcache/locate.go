package blobcache

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"os"
	"sync/atomic"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
)

// FirstFile is the lowest number of a cache's file in a [chunkmeta.Run]. Those of a chunk store are all lower.
const FirstFile = 1 << 31

// filesOpened numbers the files of all caches in this process. Clients keep their descriptors by number for as long as
// it lives, so none is used again.
var filesOpened atomic.Uint32

// Locate appends to l where n bytes from offset off of a blob are stored, for a short-circuit read. The blob starts at
// sector base of the chunk that l describes. The location is valid until the next call of [Config.OnEvict]. popular
// says that the data should be read through the page cache. The error is [ErrMiss], or that of an unreadable blob.
func (c *Cache) Locate(g Group, k Key, off, n int, base uint32, l *chunkmeta.Location) (popular bool, _ error) {
	c.evicting.RLock()
	defer c.evicting.RUnlock()
	s, at, ok := c.find(g, k, true)
	if !ok || off+n > at.size {
		return false, ErrMiss
	}

	wholeBlocks := at.size / blockBytes
	first := off / blockBytes
	end := countBlocks(off + n)
	if count := min(end, wholeBlocks) - first; count > 0 {
		sums, err := s.readPlainSums(k, at, first, count)
		if err != nil {
			return false, err
		}
		l.Sums = append(l.Sums, sums...)
		l.Runs = append(l.Runs, chunkmeta.Run{
			First:  base + uint32(first),
			Count:  uint32(count),
			File:   s.number,
			Sector: uint64(at.off/blockBytes) + uint64(first),
		})
	}

	// A client verifies whole sectors, but on disk the checksums follow directly on a partial last block. So that one
	// travels with the location.
	if end > wholeBlocks {
		padded := make([]byte, blockBytes)
		tail := padded[:at.size%blockBytes]
		if err := s.read(k, at, tail, wholeBlocks*blockBytes, false); err != nil {
			return false, err
		}
		l.Sums = binary.LittleEndian.AppendUint32(l.Sums, crc32.Checksum(padded, castagnoli))
		run := chunkmeta.Run{First: base + uint32(wholeBlocks), Count: 1, File: chunkmeta.NoFile, Page: tail}
		l.Runs = append(l.Runs, run)
	}
	return c.reads.Record(at.serial, n, int64(at.size)), nil
}

// readPlainSums returns the checksums of count blocks from block first on, without the mask of [appendSums].
func (s *stack) readPlainSums(k Key, at extent, first, count int) ([]byte, error) {
	sums := make([]byte, count*sumBytes)
	_, err := s.file.ReadAt(sums, at.off+int64(at.size+first*sumBytes))
	for i := range sums {
		sums[i] ^= k[i%sumBytes]
	}
	return sums, err
}

// OpenFile opens a file that [Cache.Locate] has named, for reading. The caller must close it. The error is [ErrMiss] if
// the file is gone or belongs to another cache.
func (c *Cache) OpenFile(number uint32) (*os.File, error) {
	// An eviction could close the descriptor, whose number might then lead to any other file of this process.
	c.evicting.RLock()
	defer c.evicting.RUnlock()
	file := c.findFile(number)
	if file == nil {
		return nil, ErrMiss
	}

	// The file has no name. A duplicate of the descriptor would share the flags that a client sets.
	return os.Open(fmt.Sprint("/proc/self/fd/", file.Fd()))
}

func (c *Cache) findFile(number uint32) *os.File {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range c.stacks {
		if s.number == number {
			return s.file
		}
	}
	return nil
}
