// Package blocksum holds the checksums of a file that is stored outside the cluster. Each block has its own, so a read
// verifies only what it needs, and a patch recomputes only what it changes. They detect accidents, not forgery.
package blocksum

import (
	"bytes"
	"encoding/base64"
	"encoding/binary"
	"iter"
	"maps"
	"math"
	"slices"

	"github.com/cespare/xxhash/v2"
)

// BlockBytes is the size of a block. It equals that of the chunks in which released files are fetched.
const BlockBytes = 4 << 20

var zeros [4096]byte

// Sum returns the checksum of a block, which is 0 only if all its bytes are. Trailing zeros do not count, so neither a
// hole nor the extension of a file needs a read.
func Sum(block []byte) uint32 {
	for bytes.HasSuffix(block, zeros[:]) {
		block = block[:len(block)-len(zeros)]
	}
	block = bytes.TrimRight(block, "\x00")
	if len(block) == 0 {
		return 0
	}

	// A CRC would miss the replacement of any record that ends with its own CRC, as those of many databases do.
	return max(uint32(xxhash.Sum64(block)), 1)
}

// Sums has the size of a file and the checksums of its blocks. Files with equal contents have equal values, wherever
// their holes are. The empty value means that the contents are not known. Any string is safe to use.
//
// The size takes 8 bytes. Runs of consecutive nonzero checksums follow, each with the index of its first block, its
// length and its checksums. Those take 4 bytes each, and all numbers are big-endian.
type Sums string

const (
	sizeBytes = 8
	wordBytes = 4
)

// Blocks has checksums by the index of the block. An absent block is all zeros.
type Blocks map[int64]uint32

// Add enters the block that starts at byte offset off.
func (b Blocks) Add(off int64, block []byte) { b[off/BlockBytes] = Sum(block) }

// Encode returns the sums of a file of size bytes, without the blocks beyond its end. They are unknown if the file has
// data beyond 16 PiB.
func (b Blocks) Encode(size int64) Sums {
	indexes := slices.DeleteFunc(slices.Sorted(maps.Keys(b)), func(i int64) bool {
		return b[i] == 0 || i*BlockBytes >= size
	})

	out := binary.BigEndian.AppendUint64(nil, uint64(size))
	for len(indexes) > 0 {
		if indexes[0] > math.MaxUint32 {
			return ""
		}
		n := 1
		for n < len(indexes) && indexes[n] == indexes[n-1]+1 {
			n++
		}

		out = binary.BigEndian.AppendUint32(out, uint32(indexes[0]))
		out = binary.BigEndian.AppendUint32(out, uint32(n))
		for _, i := range indexes[:n] {
			out = binary.BigEndian.AppendUint32(out, b[i])
		}
		indexes = indexes[n:]
	}
	return Sums(out)
}

// Size returns the size of the file in bytes, or -1 if s is unknown.
func (s Sums) Size() int64 {
	if len(s) < sizeBytes {
		return -1
	}
	return int64(binary.BigEndian.Uint64([]byte(s[:sizeBytes])))
}

// words is a sequence of encoded 32-bit numbers.
type words string

func (w words) count() int64 { return int64(len(w) / wordBytes) }

func (w words) get(i int64) uint32 {
	return binary.BigEndian.Uint32([]byte(w[i*wordBytes:][:wordBytes]))
}

// listRuns returns the first index and the checksums of each run.
func (s Sums) listRuns() iter.Seq2[int64, words] {
	return func(yield func(int64, words) bool) {
		const header = 2 // in words
		for rest := words(s[min(sizeBytes, len(s)):]); rest.count() >= header; {
			end := min(header+int64(rest.get(1)), rest.count()) * wordBytes
			if !yield(int64(rest.get(0)), rest[header*wordBytes:end]) {
				return
			}
			rest = rest[end:]
		}
	}
}

// Find returns the checksum of the block that holds byte offset off.
func (s Sums) Find(off int64) uint32 {
	for first, run := range s.listRuns() {
		if i := off/BlockBytes - first; i >= 0 && i < run.count() {
			return run.get(i)
		}
	}
	return 0
}

// listBlocks returns the nonzero checksums with their indexes, in ascending order.
func (s Sums) listBlocks(yield func(int64, uint32) bool) {
	for first, run := range s.listRuns() {
		for i := range run.count() {
			if !yield(first+i, run.get(i)) {
				return
			}
		}
	}
}

// Part has the checksums of all blocks that overlap a range of a file, which is in bytes and not empty.
type Part struct {
	Off, Len int64
	Sums     Sums
}

// Patch returns the sums of a file of size bytes that differs from that of s only within parts, which ascend by their
// offsets. If the file has shrunk, a part must include its last byte.
func (s Sums) Patch(size int64, parts []Part) Sums {
	if s == "" {
		return ""
	}

	// A part does not list the blocks that have become zeros, so the old checksums in its range must go first.
	kept := Blocks{}
	rest := parts
	for i, sum := range s.listBlocks {
		for len(rest) > 0 && rest[0].Off+rest[0].Len <= i*BlockBytes {
			rest = rest[1:]
		}
		if len(rest) == 0 || i < rest[0].Off/BlockBytes {
			kept[i] = sum
		}
	}

	all := []Sums{kept.Encode(size)}
	for _, p := range parts {
		all = append(all, p.Sums)
	}
	return Merge(all)
}

// Merge joins sums that each have some blocks of the same file. There must be at least one.
func Merge(all []Sums) Sums {
	if slices.Contains(all, "") {
		return ""
	}

	blocks := Blocks{}
	for _, s := range all {
		maps.Insert(blocks, s.listBlocks)
	}
	return blocks.Encode(all[0].Size())
}

// MarshalText uses base64, since JSON would mangle the bytes.
func (s Sums) MarshalText() ([]byte, error) {
	return base64.StdEncoding.AppendEncode(nil, []byte(s)), nil
}

// UnmarshalText is the inverse of [Sums.MarshalText].
func (s *Sums) UnmarshalText(text []byte) error {
	decoded, err := base64.StdEncoding.AppendDecode(nil, text)
	*s = Sums(decoded)
	return err
}
