package chunkstore

import (
	"encoding/binary"

	"github.com/benchfs/benchfs/internal/codec"
)

// Location tells where a range of a chunk lies, for readers on the store's machine that read its files themselves. It holds until the
// chunk changes, or the store moves it.
type Location struct {
	Length int64 // of the chunk
	Runs   []Run // in order; between them are holes
	Sums   []byte
}

// Run is some sectors in a row, in one file of the store.
type Run struct {
	First  uint32 // sector of the chunk
	Count  uint32
	File   uint32 // of the store, or NoFile
	Sector uint32 // of the file
	Page   []byte // with NoFile, the only sector's content up to its last byte that is not 0
}

// NoFile stands for a sector that lies in no file of its own yet.
const NoFile = ^uint32(0)

// End returns the sector of the chunk that follows.
func (r *Run) End() uint32 { return r.First + r.Count }

// Code implements [codec.Message].
func (l *Location) Code(c *codec.Coder) {
	codec.Int(c, &l.Length)
	codec.Messages(c, &l.Runs)
	c.Blob(&l.Sums)
	if n := 0; c.Decoding() {
		for _, r := range l.Runs {
			n += int(r.Count)
		}
		if 4*n != len(l.Sums) {
			c.Fail("%d bytes of checksums for %d sectors", len(l.Sums), n)
		}
	}
}

// Code implements [codec.Message].
func (r *Run) Code(c *codec.Coder) {
	codec.Uint(c, &r.First)
	codec.Uint(c, &r.Count)
	codec.Uint(c, &r.File)
	codec.Uint(c, &r.Sector)
	c.Blob(&r.Page)
	if c.Decoding() && (r.Count == 0 || r.Count > LengthMax/SectorBytes || r.First > LengthMax/SectorBytes || len(r.Page) > SectorBytes || r.File == NoFile && r.Count > 1) {
		c.Fail("run of %d sectors from %d", r.Count, r.First)
	}
}

// Sum returns the CRC-32C of the i-th sector of the runs.
func (l *Location) Sum(i int) uint32 { return binary.LittleEndian.Uint32(l.Sums[4*i:]) }
