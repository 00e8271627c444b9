package bench

import (
	"errors"
	"fmt"
)

// Shape says where the clients' data lies, with IOR's words: a file is made of segments, a segment of one block for each client
// that writes to it, and a block of transfers.
type Shape struct {
	Transfer int64 `json:"transfer"` // bytes of one read or write
	Block    int64 `json:"block"`    // bytes in a row that belong to one client
	Segments int64 `json:"segments"`
	Shared   bool  `json:"shared"` // one file for all clients instead of one for each
	Random   bool  `json:"random"` // transfers in a random order, each once
}

// Validate says everything that is wrong.
func (s Shape) Validate() error {
	var errs []error
	if s.Transfer <= 0 || s.Transfer > 256<<20 {
		errs = append(errs, fmt.Errorf("transfer of %d bytes: must be between 1 and 256 MiB", s.Transfer))
	}
	if s.Block <= 0 || s.Transfer > 0 && s.Block%s.Transfer != 0 {
		errs = append(errs, fmt.Errorf("block of %d bytes: must be a multiple of the transfer, %d", s.Block, s.Transfer))
	}
	if s.Segments <= 0 {
		errs = append(errs, errors.New("segments: must be at least 1"))
	}
	return errors.Join(errs...)
}

// bytes returns how much each client writes.
func (s Shape) bytes() int64 { return s.Block * s.Segments }

// transfers returns how many transfers each client makes.
func (s Shape) transfers() int { return int(s.bytes() / s.Transfer) }

// file returns the number of the file that a client writes to.
func (s Shape) file(rank int) int {
	if s.Shared {
		return 0
	}
	return rank
}

// offset returns where transfer i of a client begins in its file.
func (s Shape) offset(i, rank, clients int) int64 {
	at := int64(i) * s.Transfer
	if !s.Shared {
		return at
	}
	segment, within := at/s.Block, at%s.Block
	return (segment*int64(clients)+int64(rank))*s.Block + within
}

// shuffle is a random order of n things that needs no memory: a Feistel network over the next power of four, walked until it
// falls below n.
type shuffle struct {
	n    uint64
	half uint // bits
	seed uint64
}

func newShuffle(n int, seed uint64) shuffle {
	half := uint(1)
	for uint64(1)<<(2*half) < uint64(n) {
		half++
	}
	return shuffle{n: uint64(n), half: half, seed: seed}
}

// at returns the place of thing i, for i below n.
func (s shuffle) at(i int) int {
	x, mask := uint64(i), uint64(1)<<s.half-1
	for {
		l, r := x>>s.half, x&mask
		for round := range uint64(4) {
			l, r = r, l^mix(s.seed^round<<60^r)&mask
		}
		if x = l<<s.half | r; x < s.n {
			return int(x)
		}
	}
}
