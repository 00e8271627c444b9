package transfer

import (
	"context"
	"sync/atomic"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
)

// snapshotRange is the part of a file of a snapshot that begins at Off.
type snapshotRange struct {
	File snapmeta.File
	Off  int64 `json:",omitempty"`

	NeedsSums bool `json:",omitempty"` // see Observer.Summed
}

// snapshotReader is implemented by [snapshot.Reader].
type snapshotReader interface {
	ReadAt(ctx context.Context, p []byte, off int64) (int, error)
	SeekData(ctx context.Context, off int64) (int64, error)
	SeekHole(ctx context.Context, off int64) (int64, error)
}

// snapshotSource is a [store.Source] that presents a snapshotRange as a file of its own, under any path.
type snapshotSource struct {
	reader     snapshotReader
	start      int64
	steps      *atomic.Int64
	suspension *suspension
}

// CheckUnchanged has nothing to do, since a snapshot never changes. It can only break, which fails the reads.
func (c *snapshotSource) CheckUnchanged(context.Context, *store.Entry) error { return nil }

func (c *snapshotSource) Split(_ context.Context, e *store.Entry) ([]store.Span, error) {
	return store.SplitEvenly(e.Size), nil
}

func (c *snapshotSource) Read(ctx context.Context, e *store.Entry, s store.Span, visit store.SegmentFunc) error {
	// For a single segment, the request that finds the holes would cost as much as it can save.
	var findData func(int64) int64
	if e.Sparse && s.Len > store.SegmentBytes {
		findData = func(off int64) int64 {
			data, err := c.reader.SeekData(ctx, c.start+off)
			if err != nil {
				return off // the read reports it
			}
			return data - c.start
		}
	}

	read := func(p []byte, off int64) (int, error) {
		defer c.steps.Add(1)
		c.suspension.await(ctx, c.steps)
		return c.reader.ReadAt(ctx, p, c.start+off)
	}
	err := store.Scan(ctx, readerAtFunc(read), s, findData, visit)

	// The caller's next step, to upload or verify the range, costs as much as the reads.
	c.suspension.await(ctx, c.steps)
	return err
}

type readerAtFunc func(p []byte, off int64) (int, error)

func (f readerAtFunc) ReadAt(p []byte, off int64) (int, error) { return f(p, off) }

// splitAroundHoles divides size bytes into parts that start at multiples of step. Those with data are at most step
// bytes long, and a hole of any length between them is one part. A sparse file thus takes tasks, and time under a rate
// limit, in proportion to its data.
func (c *snapshotSource) splitAroundHoles(ctx context.Context, size, step int64) ([]part, error) {
	var parts []part
	var covered int64
	extendTo := func(end int64) {
		if end > covered {
			parts = append(parts, part{Off: covered, Len: end - covered})
			covered = end
		}
	}

	for off := int64(0); off < size; {
		data, err := c.reader.SeekData(ctx, c.start+off)
		if err != nil {
			return nil, err
		}
		hole, err := c.reader.SeekHole(ctx, data)
		if err != nil {
			return nil, err
		}

		// An extent may begin in the part in which the previous one has ended, and may span many more.
		off = data - c.start
		for end := min(hole-c.start, size); off < end; off = min(end, covered) {
			partStart := off / step * step
			extendTo(partStart)
			extendTo(min(partStart+step, size))
			parts[len(parts)-1].dataBytes += min(end, covered) - off
		}
	}

	extendTo(size)
	return parts, nil
}
