package extent

import (
	"hash/crc32"
	"unsafe"

	"github.com/benchfs/benchfs/internal/bufpool"
)

// direct is the least number of bytes worth a transfer of their own to save copying them.
const direct = 64 << 10

// image is the memory of consecutive sectors of a chunk on their way to or from the disk: whole sectors in the caller's buffer
// if that is aligned, the others in one of ours.
type image struct {
	first uint32
	own   []byte          // the caller's; the first sectors
	rest  *bufpool.Buffer // those behind; nil when there are none
}

// newImage returns an image for the sectors that p, at byte off of a chunk, touches. The caller releases it.
func newImage(p []byte, off int64) image {
	m := image{first: uint32(off / sectorBytes)}
	if off%sectorBytes == 0 && len(p) > 0 && uintptr(unsafe.Pointer(&p[0]))%sectorBytes == 0 {
		if whole := len(p) / sectorBytes * sectorBytes; whole == len(p) || whole >= direct {
			m.own = p[:whole]
		}
	}
	if n := int(sectorsOf(off+int64(len(p)))-int64(m.first))*sectorBytes - len(m.own); n > 0 {
		m.rest = bufpool.Get(n)
	}
	return m
}

func sectorsOf(bytes int64) int64 { return (bytes + sectorBytes - 1) / sectorBytes }

func (m *image) release() { m.rest.Release() }

// sector returns the memory of sector i of the chunk.
func (m *image) sector(i uint32) []byte {
	at := int(i-m.first) * sectorBytes
	if at < len(m.own) {
		return m.own[at : at+sectorBytes]
	}
	at -= len(m.own)
	return m.rest.B[at : at+sectorBytes]
}

// behind returns what of p is not in place, and its memory in the image. off is p's offset in the chunk.
func (m *image) behind(p []byte, off int64) (outside, inside []byte) {
	if m.rest == nil {
		return nil, nil
	}
	at := max(0, off-int64(m.first)*sectorBytes) // 0 when the first sectors are in place
	outside = p[len(m.own):]
	return outside, m.rest.B[at : int(at)+len(outside)]
}

// transfers returns what moves the sectors of runs between the image and the disk, apart from staged ones.
func (m *image) transfers(s *space, runs []run, write bool) []transfer {
	list := make([]transfer, 0, len(runs)+1)
	border := m.first + uint32(len(m.own)/sectorBytes)
	for _, r := range runs {
		if r.staged() {
			continue
		}
		for _, part := range [2]run{r.cut(0, max(border, r.first)), r.cut(min(border, r.end()), maxSector)} {
			if part.count == 0 {
				continue
			}
			at := int(part.first-m.first) * sectorBytes
			buf := m.own
			if part.first >= border {
				at, buf = at-len(m.own), m.rest.B
			}
			list = append(list, transfer{
				file: s.file(part.disk), buf: buf[at : at+int(part.count)*sectorBytes],
				off: int64(part.disk%fileSectors) * sectorBytes, write: write,
			})
		}
	}
	return list
}

// sums returns the checksums of the sectors from first to end.
func (m *image) sums(first, end uint32) []uint32 {
	sums := make([]uint32, 0, end-first)
	for i := first; i < end; i++ {
		sums = append(sums, crc32.Checksum(m.sector(i), castagnoli))
	}
	return sums
}
