package extent

import (
	"encoding/binary"
	"hash/crc32"
	"slices"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/posix"
)

const (
	sectorBytes = chunkstore.SectorBytes
	maxSector   = chunkstore.LengthMax / sectorBytes // a chunk has fewer sectors
)

type kind uint8

const (
	kindChange kind = iota + 1 // the sectors from First to End were replaced
	kindRemove                 // the chunk was deleted
	kindMark                   // everything before position Flushed is durable
	kindEra                    // the store was opened
	kindAsked                  // kindChange with a Past; only on the disk
)

// record is an entry of the index log. In a checkpoint, a change that replaces all sectors describes a whole chunk.
type record struct {
	Kind    kind
	ID      chunkstore.ID
	Version uint64
	Past    *chunkstore.Past // what the chunk remembers besides
	Mtime   posix.Time
	Length  int64
	First   uint32 // the sectors from First to End are replaced; where no run covers them, they are holes now
	End     uint32
	Runs    []run
	Sums    []uint32 // CRC-32C of each sector of Runs
	Pages   [][]byte // what is in staged runs, in order, without the zeros at the end of each
	Flushed uint64
	Era     string
}

// Code implements [codec.Message].
func (r *record) Code(c *codec.Coder) {
	if r.Past != nil {
		r.Kind = kindAsked
	}
	codec.Uint(c, &r.Kind)
	switch r.Kind {
	case kindMark:
		codec.Uint(c, &r.Flushed)
	case kindEra:
		c.String(&r.Era)
	case kindRemove:
		r.ID.Code(c)
	case kindAsked:
		if c.Decoding() {
			r.Past = &chunkstore.Past{}
		}
		r.Past.Code(c)
		r.Kind = kindChange
		fallthrough
	case kindChange:
		r.ID.Code(c)
		codec.Uint(c, &r.Version)
		codec.Int(c, &r.Mtime)
		codec.Int(c, &r.Length)
		codec.Uint(c, &r.First)
		codec.Uint(c, &r.End)
		codec.Slice(c, &r.Runs, codeRun)
		codeSums(c, &r.Sums)
		codec.Slice(c, &r.Pages, (*codec.Coder).Blob)
		if c.Decoding() {
			r.check(c)
		}
	default:
		c.Fail("record of unknown kind %d", r.Kind)
	}
}

func codeRun(c *codec.Coder, r *run) {
	codec.Uint(c, &r.first)
	codec.Uint(c, &r.count)
	codec.Uint(c, &r.disk)
}

// codeSums codes checksums as four bytes each, because they have no small values.
func codeSums(c *codec.Coder, sums *[]uint32) {
	var b []byte
	if !c.Decoding() {
		b = make([]byte, 0, 4*len(*sums))
		for _, s := range *sums {
			b = binary.LittleEndian.AppendUint32(b, s)
		}
	}
	c.Blob(&b)
	if c.Decoding() {
		*sums = make([]uint32, len(b)/4)
		for i := range *sums {
			(*sums)[i] = binary.LittleEndian.Uint32(b[4*i:])
		}
	}
}

// check refuses what no store writes, so that whoever applies the record need not look again.
func (r *record) check(c *codec.Coder) {
	at, sectors, staged := r.First, 0, 0
	for _, run := range r.Runs {
		if run.staged() {
			staged++
		}
		if run.count == 0 || run.first < at || run.count > maxSector || run.end() > r.End || !run.valid() {
			c.Fail("run %+v between the sectors %d and %d", run, at, r.End)
			return
		}
		at = run.end()
		sectors += int(run.count)
	}
	if staged != len(r.Pages) || slices.ContainsFunc(r.Pages, func(p []byte) bool { return len(p) > sectorBytes }) {
		c.Fail("%d pages for %d staged runs", len(r.Pages), staged)
	}
	if r.First > r.End || r.End > maxSector || r.Length < 0 || r.Length > chunkstore.LengthMax || len(r.Sums) != sectors {
		c.Fail("change of the sectors %d to %d, length %d, %d checksums for %d sectors", r.First, r.End, r.Length, len(r.Sums), sectors)
	}
}

// A frame is a message with its place and a checksum: CRC-32C of all that follows it (4 bytes), payload length (4), position
// (8), payload, zeros up to a multiple of 8. The position makes a frame valid at its own place only, so that what a file held
// there before, or what was written to the wrong place, never passes for it.
const frameHeader = 16

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// appendFrame appends m as it stands at pos.
func appendFrame(b []byte, pos uint64, m codec.Message) []byte {
	start := len(b)
	return seal(codec.Append(append(b, make([]byte, frameHeader)...), m), start, pos)
}

// seal completes the frame that begins at start with room for its header.
func seal(b []byte, start int, pos uint64) []byte {
	f := b[start:]
	binary.LittleEndian.PutUint32(f[4:], uint32(len(f)-frameHeader))
	binary.LittleEndian.PutUint64(f[8:], pos)
	binary.LittleEndian.PutUint32(f, crc32.Checksum(f[4:], castagnoli))
	return append(b, make([]byte, -len(f)&7)...)
}

// readFrame returns the payload of the frame at the start of b, and the bytes the frame takes, or false when there is no valid
// frame for pos.
func readFrame(b []byte, pos uint64) (payload []byte, size int, ok bool) {
	if len(b) < frameHeader || binary.LittleEndian.Uint64(b[8:]) != pos {
		return nil, 0, false
	}
	end := frameHeader + uint64(binary.LittleEndian.Uint32(b[4:]))
	if end > uint64(len(b)) || binary.LittleEndian.Uint32(b) != crc32.Checksum(b[4:end], castagnoli) {
		return nil, 0, false
	}
	return b[frameHeader:end], min(int(end+7)&^7, len(b)), true
}
