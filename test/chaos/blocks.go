package chaos

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"

	"github.com/benchfs/benchfs/internal/volume"
)

const (
	chunkBytes = 64 << 10
	blocks     = 8 // in one file, two in each chunk
	headBytes  = 32
)

// blockOp writes a block, which then has the value seq, or reads it when seq is 0.
type blockOp struct{ seq uint64 }

var blockModel = model(func(s uint64, op blockOp) (uint64, answer) {
	if op.seq != 0 {
		return op.seq, answer{}
	}
	return s, answer{value: s}
})

// block is a place in a file. What is written there says what it is: checksum, file, offset and sequence number, and a
// pattern that follows from them.
type block struct {
	file  uint64
	off   int64
	bytes int
}

// blockAt returns block i of a file. Two neighbours share a chunk, and where they are small a sector.
func blockAt(file uint64, i int) block {
	size := []int{512, 4096, 1000, 16384}[file%4]
	return block{file: file, off: int64(i/2*chunkBytes + i%2*size), bytes: size}
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

func (b block) encode(seq uint64) []byte {
	p := make([]byte, b.bytes)
	binary.LittleEndian.PutUint64(p[8:], b.file)
	binary.LittleEndian.PutUint64(p[16:], uint64(b.off))
	binary.LittleEndian.PutUint64(p[24:], seq)
	for i := headBytes; i < len(p); i++ {
		p[i] = byte(seq) + byte(i)
	}
	binary.LittleEndian.PutUint32(p, crc32.Checksum(p[8:], castagnoli))
	return p
}

// decode returns the sequence number of the block in p, 0 when nothing was written there. Anything else but a whole block of
// this place is an error.
func (b block) decode(p []byte) (seq uint64, err error) {
	zero := true
	for _, c := range p {
		zero = zero && c == 0
	}
	if zero {
		return 0, nil
	}
	if len(p) != b.bytes {
		return 0, fmt.Errorf("%d of %d bytes", len(p), b.bytes)
	}
	file, off := binary.LittleEndian.Uint64(p[8:]), binary.LittleEndian.Uint64(p[16:])
	seq = binary.LittleEndian.Uint64(p[24:])
	if crc32.Checksum(p[8:], castagnoli) != binary.LittleEndian.Uint32(p) {
		return 0, fmt.Errorf("torn or damaged, as of file %d, offset %d, write %d", file, off, seq)
	}
	if file != b.file || off != uint64(b.off) {
		return 0, fmt.Errorf("it is that of file %d, offset %d, write %d", file, off, seq)
	}
	return seq, nil
}

// do carries out the operation on the block through a handle of its file.
func (b block) do(ctx context.Context, h *volume.Handle, op blockOp) (answer, error) {
	if op.seq != 0 {
		_, err := h.WriteAt(ctx, b.encode(op.seq), b.off)
		if noAnswer(err) {
			return answer{unknown: true}, nil
		}
		return answer{}, err
	}
	p := make([]byte, b.bytes)
	n, err := h.ReadAt(ctx, p, b.off)
	if noAnswer(err) {
		return answer{unknown: true}, nil
	}
	if err != nil && !errors.Is(err, io.EOF) {
		return answer{}, err
	}
	seq, err := b.decode(p[:n])
	return answer{value: seq}, err
}
