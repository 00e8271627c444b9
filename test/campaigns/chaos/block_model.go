package chaos

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"

	"github.com/anishathalye/porcupine"

	"github.com/benchfs/benchfs/internal/volume"
)

const (
	chunkBytes    = 64 << 10
	blocksPerFile = 8 // two per chunk
	headerBytes   = 32
)

// blockOp writes the value seq to a block, or reads the block if seq is 0.
type blockOp struct{ seq uint64 }

var blockModel = newModel(func(s uint64, op blockOp) (uint64, outcome) {
	if op.seq != 0 {
		return op.seq, outcome{}
	}
	return s, outcome{value: s}
})

// resolveUnknownWrites rewrites a block's history into an equivalent one without unknown outcomes,
// each of which would double the checker's search. Values are unique, so a write that no read has
// returned can be left out, and any other took effect before the first such read ended.
func (h *history) resolveUnknownWrites() {
	firstRead := map[uint64]int64{}
	for _, op := range h.ops {
		value := op.Output.(outcome).value
		if end, seen := firstRead[value]; !seen || op.Return < end {
			firstRead[value] = op.Return
		}
	}
	var resolved []porcupine.Operation
	for _, op := range h.ops {
		if op.Output.(outcome).unknown {
			end, seen := firstRead[op.Input.(blockOp).seq]
			if !seen {
				continue
			}
			op.Return = max(end, op.Call)
		}
		resolved = append(resolved, op)
	}
	h.ops = resolved
}

// block is a byte range of a file. Its contents are self-describing: a checksum, the file ID, the
// offset, a sequence number, and a pattern derived from the sequence number.
type block struct {
	file  uint64
	off   int64
	bytes int
}

// blockAt returns block i of a file. Each pair of blocks shares a chunk, and also a sector if the
// blocks are small.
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
	for i := headerBytes; i < len(p); i++ {
		p[i] = byte(seq) + byte(i)
	}
	binary.LittleEndian.PutUint32(p, crc32.Checksum(p[8:], castagnoli))
	return p
}

// decode returns the sequence number stored in p, or 0 if the block was never written. It returns
// an error for short, torn or misplaced data.
func (b block) decode(p []byte) (seq uint64, err error) {
	zero := true
	for _, c := range p {
		zero = zero && c == 0
	}
	if zero {
		return 0, nil
	}
	if len(p) != b.bytes {
		return 0, fmt.Errorf("short read: %d of %d bytes", len(p), b.bytes)
	}
	file := binary.LittleEndian.Uint64(p[8:])
	off := binary.LittleEndian.Uint64(p[16:])
	seq = binary.LittleEndian.Uint64(p[24:])
	if crc32.Checksum(p[8:], castagnoli) != binary.LittleEndian.Uint32(p) {
		return 0, fmt.Errorf("torn or corrupt block with header file %d, offset %d, write %d", file, off, seq)
	}
	if file != b.file || off != uint64(b.off) {
		return 0, fmt.Errorf("misplaced block from file %d, offset %d, write %d", file, off, seq)
	}
	return seq, nil
}

// execute applies op to the block through h.
func (b block) execute(ctx context.Context, h *volume.Handle, op blockOp) (outcome, error) {
	if op.seq != 0 {
		n, err := h.WriteAt(ctx, b.encode(op.seq), b.off)
		if isOutcomeUnknown(err) {
			return outcome{unknown: true}, nil
		}
		if err == nil && n != b.bytes {
			err = fmt.Errorf("short write without an error: %d of %d bytes", n, b.bytes)
		}
		return outcome{}, err
	}
	p := make([]byte, b.bytes)
	n, err := h.ReadAt(ctx, p, b.off)
	if isOutcomeUnknown(err) {
		return outcome{unknown: true}, nil
	}
	if err != nil && !errors.Is(err, io.EOF) {
		return outcome{}, err
	}
	seq, err := b.decode(p[:n])
	return outcome{value: seq}, err
}
