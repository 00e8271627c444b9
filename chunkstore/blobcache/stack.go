package blobcache

import (
	"bytes"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/chunkstore/sectorsum"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
)

// A blob is stored as its bytes, followed by a CRC-32C for each block, and padded to whole blocks.
const blockBytes, sumBytes = chunkmeta.SectorBytes, 4

func countBlocks(n int) int   { return (n + blockBytes - 1) / blockBytes }
func storedBytes(n int) int64 { return int64(countBlocks(n+sumBytes*countBlocks(n))) * blockBytes }

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// appendSums masks the sums with the key, so that the remains of an evicted blob do not pass for another.
func appendSums(sums []byte, k Key, data []byte) []byte {
	plain := sectorsum.Append(make([]uint32, 0, countBlocks(len(data))), data)
	if tail := data[len(plain)*blockBytes:]; len(tail) > 0 {
		plain = append(plain, crc32.Checksum(tail, castagnoli))
	}

	mask := binary.LittleEndian.Uint32(k[:])
	for _, sum := range plain {
		sums = binary.LittleEndian.AppendUint32(sums, sum^mask)
	}
	return sums
}

// extent is the place of a blob.
type extent struct {
	off     int64
	size    int    // without the sums
	serial  uint64 // see [cache.Blob]
	wasRead bool
}

// stack holds the blobs of a group.
type stack struct {
	number uint32 // see [FirstFile]
	file   *os.File
	direct *os.File       // the same file with O_DIRECT, or nil
	index  map[Key]extent // the readable blobs
	frames []frame        // all blobs in the order of their offsets, including unfinished and corrupt ones
	end    int64
	used   time.Time

	// useful is the size in bytes of the blobs that have been read. refused is the sum that [Cache.NoteRefusal] keeps.
	useful, refused int64
}

type frame struct {
	key Key
	off int64
}

func openStack(dir string) (*stack, error) {
	f, err := os.CreateTemp(dir, "cache")
	if err != nil {
		return nil, err
	}
	direct, _ := os.OpenFile(f.Name(), os.O_RDONLY|unix.O_DIRECT, 0) // not all file systems have that
	if err := os.Remove(f.Name()); err != nil {
		_ = direct.Close()
		return nil, errors.Join(err, f.Close())
	}
	_ = unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_RANDOM) // the next blob is unrelated, and clients read ahead
	return &stack{number: FirstFile + filesOpened.Add(1), file: f, direct: direct, index: map[Key]extent{}}, nil
}

func (s *stack) push(k Key, n int, serial uint64) extent {
	at := extent{off: s.end, size: n, serial: serial}
	s.frames = append(s.frames, frame{k, s.end})
	s.end += storedBytes(n)
	s.used = time.Now()
	return at
}

func (s *stack) forget(k Key) {
	if at := s.index[k]; at.wasRead {
		s.useful -= storedBytes(at.size)
	}
	delete(s.index, k)
}

// pop forgets the latest blobs, until n bytes are free or none is left.
func (s *stack) pop(n int64) (freed, blobs int64) {
	for ; freed < n && len(s.frames) > 0; blobs++ {
		last := s.frames[len(s.frames)-1]
		s.forget(last.key)
		freed += s.end - last.off
		s.end = last.off
		s.frames = s.frames[:len(s.frames)-1]
	}
	return freed, blobs
}

// truncate returns the space that pop has freed to the file system, and closes an empty stack. Errors are ignored,
// since the blobs are out of the index either way.
func (s *stack) truncate() {
	_ = s.file.Truncate(s.end)
	_ = s.file.Sync() // ext4 counts blocks as free only after a commit
	if s.end == 0 {
		_ = s.file.Close()
		_ = s.direct.Close()
	}
}

func (s *stack) write(k Key, at extent, data []byte) error {
	if _, err := s.file.WriteAt(data, at.off); err != nil {
		return err
	}
	_, err := s.file.WriteAt(appendSums(nil, k, data), at.off+int64(at.size))
	return err
}

var errCorrupt = errors.New("checksum mismatch")

// minDirectBytes is the size of a read from which filling the page cache costs more than a later hit is likely to save.
const minDirectBytes = 256 << 10

// read fills p with whole blocks, from byte offset off of a blob. A popular one is read through the page cache.
func (s *stack) read(k Key, at extent, p []byte, off int, popular bool) error {
	n := sumBytes * countBlocks(len(p))
	sums := make([]byte, n, 2*n)
	if err := s.readStored(at, p, sums, off, popular); err != nil {
		return err
	} else if !bytes.Equal(sums, appendSums(sums[n:], k, p)) {
		return errCorrupt
	}
	return nil
}

// readStored reads data and checksums without verifying them.
func (s *stack) readStored(at extent, p, sums []byte, off int, popular bool) error {
	// There are two fast paths, whose errors are ignored because the plain reads below fetch whatever is missing.
	// Direct I/O takes the whole blocks of a large read, and fails unless p is aligned. A whole blob is adjacent to
	// its checksums, so one request reads both.
	done := 0
	if s.direct != nil && len(p) >= minDirectBytes && !popular {
		done, _ = s.direct.ReadAt(p[:len(p)/blockBytes*blockBytes], at.off+int64(off))
	} else if len(p) == at.size {
		if n, _ := unix.Preadv(int(s.file.Fd()), [][]byte{p, sums}, at.off); n == len(p)+len(sums) {
			return nil
		}
	}
	if _, err := s.file.ReadAt(p[done:], at.off+int64(off+done)); err != nil {
		return err
	}
	_, err := s.file.ReadAt(sums, at.off+int64(at.size+off/blockBytes*sumBytes))
	return err
}
