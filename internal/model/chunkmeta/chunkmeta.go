// Package chunkmeta defines the identity and attributes of chunks, which the chunk store, the wire
// protocol and clients share.
package chunkmeta

import (
	"fmt"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// ID identifies a chunk by its file's inode and its index within that file.
type ID struct {
	Ino   posix.Ino
	Index uint64
}

// Code implements [codec.Message].
func (id *ID) Code(c *codec.Coder) {
	codec.Uint(c, &id.Ino)
	codec.Uint(c, &id.Index)
}

// String returns "ino.index".
func (id ID) String() string { return fmt.Sprintf("%d.%d", id.Ino, id.Index) }

// Compare orders IDs by inode, then by index.
func (id ID) Compare(o ID) int {
	switch {
	case id == o:
		return 0
	case id.Ino < o.Ino, id.Ino == o.Ino && id.Index < o.Index:
		return -1
	}
	return 1
}

// Prev returns the ID just before id, so that a listing which starts after the result begins with id. id must not
// be zero.
func (id ID) Prev() ID {
	if id.Index == 0 {
		id.Ino--
	}
	return ID{id.Ino, id.Index - 1}
}

// Hash spreads IDs evenly over 32 bits, to select a shard.
func (id ID) Hash() uint32 {
	return uint32((uint64(id.Ino)*0x9e3779b97f4a7c15 + id.Index) * 0xd6e8feb86659fd93 >> 32)
}

// SectorBytes is the unit of checksumming, allocation and atomic update.
const SectorBytes = 4096

// CountSectors returns how many sectors the given bytes need. It does not overflow for the largest file.
func CountSectors(bytes int64) int64 { return bytes/SectorBytes + min(bytes%SectorBytes, 1) }

// MaxLength is the maximum length of a chunk in bytes. Ranges beyond it fail with EFBIG.
const MaxLength = 1 << 32

// Info describes one chunk.
type Info struct {
	ID      ID
	Version uint64     // from the Stamp of the last mutation
	Length  int64      // logical length in bytes, including holes
	Bytes   int64      // space allocated on the target
	Mtime   posix.Time // time of the last mutation, by this node's clock
	History *History   // recently applied requests; Code keeps only its Generation
}

// Code implements [codec.Message].
func (i *Info) Code(c *codec.Coder) {
	i.ID.Code(c)
	codec.Uint(c, &i.Version)
	codec.Int(c, &i.Length)
	codec.Int(c, &i.Bytes)
	codec.Int(c, &i.Mtime)

	generation := i.Generation()
	codec.Uint(c, &generation)
	if c.Decoding() && generation != 0 {
		i.History = &History{Generation: generation}
	}
}

// Generation returns the latest generation of the file in which a client has written to the chunk, or 0.
func (i *Info) Generation() uint64 {
	if i.History == nil {
		return 0
	}
	return i.History.Generation
}

// Extent is a range of bytes.
type Extent struct{ Off, Len int64 }

// Code implements [codec.Message].
func (e *Extent) Code(c *codec.Coder) {
	codec.Int(c, &e.Off)
	codec.Int(c, &e.Len)
}
