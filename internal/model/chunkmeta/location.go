package chunkmeta

import (
	"encoding/binary"

	"github.com/benchfs/benchfs/internal/base/codec"
)

// Location maps a range of a chunk to the store's data files, for short-circuit reads by local
// clients. It is valid until the chunk is mutated or the store relocates its sectors.
type Location struct {
	Length int64  // chunk length in bytes
	Runs   []Run  // sorted; gaps between runs are holes
	Sums   []byte // see [Location.Sum]
}

// Run is a range of a chunk's sectors that is contiguous in one data file.
type Run struct {
	First  uint32 // first sector within the chunk
	Count  uint32
	File   uint32 // data file number, or NoFile
	Sector uint64 // first sector within the data file
	Page   []byte // for NoFile, the contents of the single sector without trailing zeros
}

// NoFile marks a staged sector, which has not been written to a data file yet.
const NoFile = ^uint32(0)

// End returns the first chunk sector after the run.
func (r *Run) End() uint32 { return r.First + r.Count }

// Code implements [codec.Message].
func (l *Location) Code(c *codec.Coder) {
	codec.Int(c, &l.Length)
	codec.Messages(c, &l.Runs)
	c.Blob(&l.Sums)
	n := 0
	if c.Decoding() {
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
	tooLarge := max(r.Count, r.First) > MaxLength/SectorBytes || len(r.Page) > SectorBytes
	if c.Decoding() && (r.Count == 0 || tooLarge || r.File == NoFile && r.Count > 1) {
		c.Fail("invalid run of %d sectors at sector %d", r.Count, r.First)
	}
}

// Sum returns the CRC-32C of the i-th sector of the runs.
func (l *Location) Sum(i int) uint32 { return binary.LittleEndian.Uint32(l.Sums[4*i:]) }
