package transfer

import (
	"context"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/blocksum"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
)

// summingReader notes the checksum of each read that is exactly one block, as most reads of a copy are.
type summingReader struct {
	snapshotReader
	size   int64 // of the file, in bytes
	blocks blocksum.Blocks
}

func newSummingReader(r snapshotReader, size int64) *summingReader {
	return &summingReader{snapshotReader: r, size: size, blocks: blocksum.Blocks{}}
}

func (r *summingReader) ReadAt(ctx context.Context, p []byte, off int64) (int, error) {
	n, err := r.snapshotReader.ReadAt(ctx, p, off)
	if off%blocksum.BlockBytes == 0 && int64(n) == min(blocksum.BlockBytes, r.size-off) {
		r.blocks.Add(off, p[:n])
	}
	return n, err
}

// complete reads the blocks that have not been seen yet, from index first up to the one with the byte before end.
func (r *summingReader) complete(ctx context.Context, first, end int64) (blocksum.Sums, error) {
	read := readerAtFunc(func(p []byte, off int64) (int, error) { return r.ReadAt(ctx, p, off) })
	last := (end - 1) / blocksum.BlockBytes

	for i := first; i <= last; i++ {
		if _, isSeen := r.blocks[i]; isSeen {
			continue
		}

		off := i * blocksum.BlockBytes
		data, err := r.SeekData(ctx, off)
		if err != nil {
			return "", err
		}
		if data >= r.size {
			break
		}
		if next := data / blocksum.BlockBytes; next > i {
			i = next - 1
			continue
		}

		block := store.Span{Off: off, Len: min(blocksum.BlockBytes, r.size-off)}
		if err := store.Scan(ctx, read, block, nil, func(int64, []byte) error { return nil }); err != nil {
			return "", err
		}
	}
	return r.blocks.Encode(r.size), nil
}

// exportPiece runs a piece whose source is a snapshot, and adds the checksums of its blocks if they are wanted.
func (x *executor) exportPiece(ctx context.Context, t Task, dst store.Store, p piece) (store.Receipt, error) {
	src := x.openRange(*p.From)
	if !p.From.NeedsSums || t.Op != opCopyFile && t.Op != opCopyRange {
		return runPiece(ctx, t, src, dst, p)
	}

	reader := newSummingReader(src.reader, p.From.File.Size)
	src.reader = reader
	r, err := runPiece(ctx, t, src, dst, p)
	if err != nil || p.ReuseOnly && !r.Skipped {
		return r, err
	}

	// Under a rate limit, many pieces share a block. Only the first of them reads all of it.
	start := p.From.Off + p.Span.Off
	first := start / blocksum.BlockBytes
	if p.Span.Off > 0 && start%blocksum.BlockBytes != 0 {
		first++
	}
	r.Blocks, err = reader.complete(ctx, first, start+p.Span.Len)
	return r, err
}

// SumRange returns what [Observer.Summed] would get for a range of a file, without copying it. It reads in this
// process, and calls may be concurrent.
func (x *Exporter) SumRange(ctx context.Context, f snapmeta.File, off, length int64) (blocksum.Sums, error) {
	return newSummingReader(x.local.openSnapshot(f), f.Size).complete(ctx, off/blocksum.BlockBytes, off+length)
}
