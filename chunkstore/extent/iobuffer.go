package extent

import (
	"unsafe"

	"github.com/benchfs/benchfs/chunkstore/sectorsum"
	"github.com/benchfs/benchfs/internal/base/bufpool"
)

// minZeroCopyBytes is the smallest size at which avoiding a copy justifies a separate transfer.
const minZeroCopyBytes = 64 << 10

// ioBuffer is aligned memory for reading or writing consecutive sectors of a chunk. If the caller's
// buffer is aligned, its full sectors are used in place (zero-copy). All other sectors go through a
// bounce buffer.
type ioBuffer struct {
	first   uint32
	inPlace []byte          // leading sectors, in the caller's buffer
	bounce  *bufpool.Buffer // remaining sectors, or nil
}

// newIOBuffer returns a buffer for the sectors that p covers at byte off of a chunk. The caller
// must release it.
func newIOBuffer(p []byte, off int64) ioBuffer {
	b := ioBuffer{first: uint32(off / sectorBytes)}
	if off%sectorBytes == 0 && len(p) > 0 && uintptr(unsafe.Pointer(&p[0]))%sectorBytes == 0 {
		if whole := len(p) / sectorBytes * sectorBytes; whole == len(p) || whole >= minZeroCopyBytes {
			b.inPlace = p[:whole]
		}
	}
	if n := int(sectorsOf(off+int64(len(p)))-int64(b.first))*sectorBytes - len(b.inPlace); n > 0 {
		b.bounce = bufpool.Get(n)
	}
	return b
}

func sectorsOf(bytes int64) int64 { return (bytes + sectorBytes - 1) / sectorBytes }

func (b *ioBuffer) release() { b.bounce.Release() }

// sector returns the memory of sector i of the chunk.
func (b *ioBuffer) sector(i uint32) []byte {
	at := int(i-b.first) * sectorBytes
	if at < len(b.inPlace) {
		return b.inPlace[at : at+sectorBytes]
	}
	at -= len(b.inPlace)
	return b.bounce.B[at : at+sectorBytes]
}

// bouncedRange returns the part of p that is not used in place, and the corresponding part of the
// bounce buffer. off is p's offset in the chunk.
func (b *ioBuffer) bouncedRange(p []byte, off int64) (user, bounce []byte) {
	if b.bounce == nil {
		return nil, nil
	}
	at := max(0, off-int64(b.first)*sectorBytes) // 0 when the first sectors are in place
	user = p[len(b.inPlace):]
	return user, b.bounce.B[at : int(at)+len(user)]
}

// transfers returns the disk I/O needed to read or write runs. Staged runs are skipped.
func (b *ioBuffer) transfers(alloc *allocator, runs []run, write bool) []transfer {
	list := make([]transfer, 0, len(runs)+1)
	border := b.first + uint32(len(b.inPlace)/sectorBytes)
	for _, r := range runs {
		if r.staged() {
			continue
		}
		for _, part := range [2]run{r.clip(0, max(border, r.first)), r.clip(min(border, r.end()), sectorLimit)} {
			if part.count == 0 {
				continue
			}
			at := int(part.first-b.first) * sectorBytes
			buf := b.inPlace
			if part.first >= border {
				at -= len(b.inPlace)
				buf = b.bounce.B
			}
			file, off := alloc.locate(part.disk)
			list = append(list, transfer{file, buf[at : at+int(part.count)*sectorBytes], off, write})
		}
	}
	return list
}

// checksums returns the CRC-32C of each sector in [first, end).
func (b *ioBuffer) checksums(first, end uint32) []uint32 {
	sums := make([]uint32, 0, end-first)
	from := int(first-b.first) * sectorBytes
	to := int(end-b.first) * sectorBytes
	border := len(b.inPlace)
	if from < border {
		sums = sectorsum.Append(sums, b.inPlace[from:min(to, border)])
	}
	if to > border {
		sums = sectorsum.Append(sums, b.bounce.B[max(from-border, 0):to-border])
	}
	return sums
}
