package extent

import "math/bits"

// bitmap has one bit per sector of a data file. A bit is set if the sector is allocated or beyond
// the end of the file.
type bitmap [fileSectors / 64]uint64

// set marks the sectors [from, to) as used or free.
func (b *bitmap) set(from, to int, used bool) {
	for from < to {
		n := min(64-from%64, to-from)
		mask := (^uint64(0) >> (64 - n)) << (from % 64)
		if used {
			b[from/64] |= mask
		} else {
			b[from/64] &^= mask
		}
		from += n
	}
}

// next returns the first sector in [i, limit) in the given state, or limit if there is none.
func (b *bitmap) next(i, limit int, used bool) int {
	flip := ^uint64(0)
	if used {
		flip = 0
	}
	for i < limit {
		if w := (b[i/64] ^ flip) >> (i % 64); w != 0 {
			return min(i+bits.TrailingZeros64(w), limit)
		}
		i = i&^63 + 64
	}
	return limit
}

// freeRunStart returns the start of the free run that ends at i.
func (b *bitmap) freeRunStart(i int) int {
	for i > 0 {
		w := b[(i-1)/64] << (63 - (i-1)%64)
		free := min(bits.LeadingZeros64(w), (i-1)%64+1)
		i -= free
		if w != 0 && free <= (i+free-1)%64 {
			return i
		}
	}
	return 0
}
