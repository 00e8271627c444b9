package bench

import (
	"errors"
	"fmt"
)

// Shape describes the data layout in IOR's terms: a file consists of segments, a segment of one
// block per client, and a block of transfers.
type Shape struct {
	Transfer int64 `json:"transfer"` // bytes per read or write
	Block    int64 `json:"block"`    // contiguous bytes per client
	Segments int64 `json:"segments"`
	Shared   bool  `json:"shared"` // single shared file instead of one file per client
	Random   bool  `json:"random"` // issue each transfer once, in random order
}

// Validate reports all invalid fields.
func (s Shape) Validate() error {
	var errs []error
	if s.Transfer <= 0 || s.Transfer > 256<<20 {
		errs = append(errs, fmt.Errorf("transfer size of %d bytes: must be between 1 byte and 256 MiB", s.Transfer))
	}
	if s.Block <= 0 || s.Transfer > 0 && s.Block%s.Transfer != 0 {
		errs = append(errs, fmt.Errorf("block size %d: must be a multiple of transfer size %d", s.Block, s.Transfer))
	}
	if s.Segments <= 0 {
		errs = append(errs, errors.New("segments: must be at least 1"))
	}
	return errors.Join(errs...)
}

// bytes returns the number of bytes written per client.
func (s Shape) bytes() int64 { return s.Block * s.Segments }

// transfers returns the number of transfers per client.
func (s Shape) transfers() int { return int(s.bytes() / s.Transfer) }

// fileIndex returns the index of the file that a client writes.
func (s Shape) fileIndex(rank int) int {
	if s.Shared {
		return 0
	}
	return rank
}

// offset returns the file offset of a client's transfer i.
func (s Shape) offset(i, rank, clients int) int64 {
	at := int64(i) * s.Transfer
	if !s.Shared {
		return at
	}
	segment := at / s.Block
	within := at % s.Block
	return (segment*int64(clients)+int64(rank))*s.Block + within
}

// permutation is a pseudorandom permutation of [0, n) in constant memory. It is a Feistel network
// over the next power of four, with cycle walking.
type permutation struct {
	n    uint64
	half uint // bits in each Feistel half
	seed uint64
}

func newPermutation(n int, seed uint64) permutation {
	half := uint(1)
	for uint64(1)<<(2*half) < uint64(n) {
		half++
	}
	return permutation{n: uint64(n), half: half, seed: seed}
}

// at returns element i of the permutation. i must be less than n.
func (s permutation) at(i int) int {
	x := uint64(i)
	mask := uint64(1)<<s.half - 1

	// The network permutes a range that may exceed n. Applying it until the result is below n keeps it one-to-one,
	// which a remainder would not. The loop ends, since at worst the cycle leads back to i.
	for {
		l := x >> s.half
		r := x & mask
		for round := range uint64(4) {
			l, r = r, l^splitMix64(s.seed^round<<60^r)&mask
		}
		x = l<<s.half | r
		if x < s.n {
			return int(x)
		}
	}
}
