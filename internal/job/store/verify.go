package store

import (
	"context"
	"errors"

	"github.com/benchfs/benchfs/internal/model/blocksum"
)

// ErrCorrupt means that a file has its recorded version, but other contents.
var ErrCorrupt = errors.New("its contents differ from the checksums that were recorded for it, so it is probably " +
	"corrupt. Replace it with a good copy, or remove it. To accept it as it is, touch it, or in S3 upload it again. " +
	"Then run the job again")

// A segment must be exactly one block. Otherwise this does not compile.
var _ [SegmentBytes]struct{} = [blocksum.BlockBytes]struct{}{}

// SummingSource computes the checksums of the one file that is read through it, from its start to its end.
type SummingSource struct {
	Source
	// Sums is set by a read. If it was set before, a read of other contents ends with [ErrCorrupt].
	Sums blocksum.Sums
}

// Read implements [Source].
func (s *SummingSource) Read(ctx context.Context, e *Entry, whole Span, visit SegmentFunc) error {
	blocks := blocksum.Blocks{}
	err := s.Source.Read(ctx, e, whole, func(off int64, p []byte) error {
		blocks.Add(off, p)
		if s.Sums != "" && blocks[off/blocksum.BlockBytes] != s.Sums.Find(off) {
			return ErrCorrupt
		}
		return visit(off, p)
	})
	if err != nil {
		return err
	}

	// The loop has not seen the blocks that have become holes.
	found := blocks.Encode(e.Size)
	if s.Sums != "" && found != s.Sums {
		return ErrCorrupt
	}
	s.Sums = found
	return nil
}

// ReadFile reads e only for its checksums.
func (s *SummingSource) ReadFile(ctx context.Context, e Entry) error {
	return s.Read(ctx, &e, Span{Len: e.Size}, func(int64, []byte) error { return nil })
}
