// Package frame is how records lie in files that are only appended to, so that after a crash it is known which are whole.
//
// A file is frames one behind the other. A frame is a head, a record, and zeros up to a whole multiple of Align. One write may hold
// many frames.
package frame

import (
	"encoding/binary"
	"hash/crc32"
)

// Sizes in bytes.
const (
	Head  = 16 // before the record
	Align = 8
)

// What the head holds; integers are little-endian.
const (
	length = 0 // uint32, bytes of the record; never 0
	sum    = 4 // uint32, CRC-32C of the rest of the head and the record
	start  = 8 // uint64, where in the file the write began that the frame belongs to
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Seal completes the frame that begins at b[at:] with Head bytes for the head and then the record, and that goes to the disk with a
// write to offset written.
func Seal(b []byte, at int, written int64) []byte {
	f := b[at:]
	binary.LittleEndian.PutUint32(f[length:], uint32(len(f)-Head))
	binary.LittleEndian.PutUint64(f[start:], uint64(written))
	binary.LittleEndian.PutUint32(f[sum:], crc32.Checksum(f[start:], castagnoli))
	var zeros [Align]byte
	return append(b, zeros[:-len(f)&(Align-1)]...)
}

// Open returns the record in the frame that b begins with, which lies at offset at of a file. It is nil unless there is a whole frame
// whose write began at earliest or later.
func Open(b []byte, earliest, at int64) []byte {
	if len(b) < Head {
		return nil
	}
	n := int64(binary.LittleEndian.Uint32(b[length:]))
	written := int64(binary.LittleEndian.Uint64(b[start:]))
	if n == 0 || n > int64(len(b)-Head) || written < earliest || written > at ||
		crc32.Checksum(b[start:Head+n], castagnoli) != binary.LittleEndian.Uint32(b[sum:]) {
		return nil
	}
	return b[Head : Head+n]
}

// Written returns the offset to which the write went that the whole frame at the beginning of b belongs to.
func Written(b []byte) int64 { return int64(binary.LittleEndian.Uint64(b[start:])) }

// Bytes returns how many bytes the frame of a record of n bytes takes.
func Bytes(n int) int64 { return int64(Head+n+Align-1) &^ (Align - 1) }
