package extent

import (
	"encoding/binary"
	"hash/crc32"
	"slices"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/posix"
)

const (
	sectorBytes = chunkmeta.SectorBytes
	maxSector   = chunkmeta.MaxLength / sectorBytes // exclusive upper bound of the sector numbers of data
)

type recordKind uint8

const (
	kindUpdate            recordKind = iota + 1 // the sectors [First, End) were replaced
	kindRemove                                  // the chunk was deleted
	kindFlushMark                               // everything before position Flushed is durable
	kindOpen                                    // the store was opened
	kindUpdateWithHistory                       // on-disk encoding of a kindUpdate that has a History
)

// record is a journal entry. Checkpoints use the same type, with one kindUpdate record describing
// each chunk in full.
type record struct {
	Kind    recordKind
	ID      chunkmeta.ID
	Version uint64
	History *chunkmeta.History // merged into the chunk's history
	Mtime   posix.Time
	Length  int64
	First   uint32 // sectors [First, End) are replaced; those not in Runs become holes
	End     uint32
	Runs    []run
	Sums    []uint32 // CRC-32C of each sector of the Runs that are not spilled
	Pages   [][]byte // contents of the staged runs, in order, without trailing zeros
	Flushed uint64   // journal position, of a kindFlushMark
	MountID string   // of a kindOpen; see mountIDOf
}

// Code implements [codec.Message].
func (r *record) Code(c *codec.Coder) {
	// The kind doubles as the flag for the optional history, so that records without one need no extra byte. It is
	// changed back below: the rest of the package knows only kindUpdate.
	if r.History != nil {
		r.Kind = kindUpdateWithHistory
	}
	codec.Uint(c, &r.Kind)
	switch r.Kind {
	case kindFlushMark:
		codec.Uint(c, &r.Flushed)
	case kindOpen:
		c.String(&r.MountID)
	case kindRemove:
		r.ID.Code(c)
	case kindUpdateWithHistory:
		if c.Decoding() {
			r.History = &chunkmeta.History{}
		}
		r.History.Code(c)
		r.Kind = kindUpdate
		fallthrough
	case kindUpdate:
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
			r.validate(c)
		}
	default:
		c.Fail("record of unknown kind %d", r.Kind)
	}
}

// spilledFlag is added to the encoded count of a spilled run.
const spilledFlag = 1 << 31

func codeRun(c *codec.Coder, r *run) {
	count := r.count
	if r.spilled {
		count |= spilledFlag
	}
	codec.Uint(c, &r.first)
	codec.Uint(c, &count)
	codec.Uint(c, &r.disk)
	if c.Decoding() {
		r.count = count &^ spilledFlag
		r.spilled = count >= spilledFlag
	}
}

// codeSums encodes checksums at a fixed four bytes each; varints would be longer.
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

// validate rejects malformed records, so that applying a record needs no further checks.
func (r *record) validate(c *codec.Coder) {
	at := r.First
	sectors := 0
	staged := 0
	for _, run := range r.Runs {
		if run.staged() {
			staged++
		}
		if run.count == 0 || run.first < at || run.first >= sectorLimit || run.count > maxSector ||
			run.end() > r.End || !run.valid() || run.spilled && run.end() > maxSector {
			c.Fail("invalid run %+v for sectors %d to %d", run, at, r.End)
			return
		}
		at = run.end()
		sectors += run.countResident()
	}
	if staged != len(r.Pages) || slices.ContainsFunc(r.Pages, func(p []byte) bool { return len(p) > sectorBytes }) {
		c.Fail("%d pages for %d staged runs", len(r.Pages), staged)
	}
	if r.First > r.End || r.End > sectorLimit || chunkstore.CheckRange(0, r.Length) != nil || len(r.Sums) != sectors {
		c.Fail("invalid update of sectors %d to %d: length %d, %d checksums for %d sectors",
			r.First, r.End, r.Length, len(r.Sums), sectors)
	}
}

// frameHeader is the size of a frame's header. A frame consists of:
//
//	4 bytes  CRC-32C of length, position and payload
//	4 bytes  payload length
//	8 bytes  position
//	payload, zero-padded to a multiple of 8 bytes
//
// A frame is valid only at its own position, which detects stale file contents and misdirected
// writes.
const frameHeader = 16

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// appendFrame appends m to b as a frame for position pos.
func appendFrame(b []byte, pos uint64, m codec.Message) []byte {
	start := len(b)
	return finishFrame(codec.Append(append(b, make([]byte, frameHeader)...), m), start, pos)
}

// finishFrame fills in the header reserved at b[start:] and pads the frame.
func finishFrame(b []byte, start int, pos uint64) []byte {
	f := b[start:]
	binary.LittleEndian.PutUint32(f[4:], uint32(len(f)-frameHeader))
	binary.LittleEndian.PutUint64(f[8:], pos)
	binary.LittleEndian.PutUint32(f, crc32.Checksum(f[4:], castagnoli))
	return append(b, make([]byte, -len(f)&7)...)
}

// readFrame returns the payload and total size of the frame at the start of b. ok is false if there
// is no valid frame for pos.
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
