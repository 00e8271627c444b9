package volume

import (
	"context"

	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/credit"
)

// withSpace is like withResident for a write of n bytes at offset off, which it also repeats after ENOSPC. It may wait
// for a job's drain, and so for a snapshot. That is why the caller must not have begun anything that a recall waits
// for.
func (h *Handle) withSpace(ctx context.Context, locate func() (off, n int64), write func(mayBuffer bool) error) error {
	return h.withSpaceFor(ctx, func() []placement.Span { return []placement.Span{h.findSectors(locate())} }, write)
}

// findSectors returns the span that a write of n bytes at offset off needs credit for.
func (h *Handle) findSectors(off, n int64) placement.Span {
	off, end := coverSectors(off, off+min(n, posix.FileSizeMax-off), h.f.size.bytes())
	return placement.Span{Ino: h.attr.Ino, Layout: h.f.Layout(), Off: off, End: end}
}

// withSpaceFor is like withSpace for a write to several spans.
func (h *Handle) withSpaceFor(
	ctx context.Context, locate func() []placement.Span, write func(mayBuffer bool) error,
) error {
	// A fetch needs credit of its own, and must not wait for that while we hold some.
	return h.withResident(ctx, func() error {
		if h.sessions.credit == nil {
			return write(true)
		}
		return h.sessions.credit.Spend(ctx, locate, func(c *credit.Charge) error {
			err := write(!c.Overcommit)
			c.Stored = h.sessions.buffers.Find(h.attr.Ino).Flushed()
			c.Final = h.flushErrs.HasError()
			return err
		})
	})
}

// coverSectors widens the range of a write to a file of the given size, so that it is no shorter than the sectors that
// the write allocates. Those may be two for two bytes.
func coverSectors(off, end, size int64) (int64, int64) {
	first := off - off%chunkio.SectorBytes

	// A write that continues the file within its last sector allocates none. Small records would otherwise use up the
	// credit many times as fast.
	if off == size && off > first && end-first <= chunkio.SectorBytes {
		return off, end
	}
	if off != size {
		off = first
	}
	return off, end + min(-end&(chunkio.SectorBytes-1), posix.FileSizeMax-end)
}

// writeWithSpace is WriteChunk, but waits for space. A fetch has no delegation, so it holds up no snapshot meanwhile.
func (c *fetchCopy) writeWithSpace(ctx context.Context, w chunkio.Write) error {
	if c.s.credit == nil {
		return c.WriteChunk(ctx, w)
	}
	s := placement.Span{Ino: c.File.Ino, Layout: c.File.Layout(), Off: w.Ranges[0].Off}
	s.End = w.Ranges[len(w.Ranges)-1].End
	write := func(*credit.Charge) error { return c.WriteChunk(ctx, w) }
	return c.s.credit.Spend(ctx, func() []placement.Span { return []placement.Span{s} }, write)
}
