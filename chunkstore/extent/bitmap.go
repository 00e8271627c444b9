package extent

import "math/bits"

// bitmap has one bit per sector of a segment. A bit is set if the sector is allocated or beyond the
// end of the file. Uniform pages take no memory: they are nil if free, and usedPage if not.
type bitmap [segmentSectors / pageSectors]*bitmapPage

const pageSectors = 4096

type bitmapPage [pageSectors / 64]uint64

var usedPage = func() (p bitmapPage) {
	for i := range p {
		p[i] = ^uint64(0)
	}
	return p
}()

func uniformPage(used bool) *bitmapPage {
	if used {
		return &usedPage
	}
	return nil
}

// word returns the 64 bits that include sector i.
func (b *bitmap) word(i int) uint64 {
	if p := b[i/pageSectors]; p != nil {
		return p[i%pageSectors/64]
	}
	return 0
}

// set marks the sectors [from, to) as used or free.
func (b *bitmap) set(from, to int, used bool) {
	for from < to {
		n := min(pageSectors-from%pageSectors, to-from)
		p := &b[from/pageSectors]
		if n == pageSectors {
			*p = uniformPage(used)
		} else {
			*p = (*p).set(from%pageSectors, from%pageSectors+n, used)
		}
		from += n
	}
}

// set changes the bits [from, to) and returns the page that replaces p.
func (p *bitmapPage) set(from, to int, used bool) *bitmapPage {
	// Uniform pages are shared, so they are copied before they change.
	switch p {
	case nil:
		p = new(bitmapPage)
	case &usedPage:
		p = new(usedPage)
	}
	for from < to {
		n := min(64-from%64, to-from)
		mask := (^uint64(0) >> (64 - n)) << (from % 64)
		if used {
			p[from/64] |= mask
		} else {
			p[from/64] &^= mask
		}
		from += n
	}
	if used && *p == usedPage || !used && *p == (bitmapPage{}) {
		return uniformPage(used)
	}
	return p
}

// next returns the first sector in [i, limit) in the given state, or limit if there is none.
func (b *bitmap) next(i, limit int, used bool) int {
	flip := ^uint64(0)
	if used {
		flip = 0
	}
	for i < limit {
		if b[i/pageSectors] == uniformPage(!used) {
			i = i&^(pageSectors-1) + pageSectors
			continue
		}
		if w := (b.word(i) ^ flip) >> (i % 64); w != 0 {
			return min(i+bits.TrailingZeros64(w), limit)
		}
		i = i&^63 + 64
	}
	return limit
}

// freeRunStart returns the start of the free run that ends at i.
func (b *bitmap) freeRunStart(i int) int {
	for i > 0 {
		if b[(i-1)/pageSectors] == nil {
			i = (i - 1) &^ (pageSectors - 1)
			continue
		}
		w := b.word(i-1) << (63 - (i-1)%64)
		free := min(bits.LeadingZeros64(w), (i-1)%64+1)
		i -= free
		if w != 0 && free <= (i+free-1)%64 {
			return i
		}
	}
	return 0
}
