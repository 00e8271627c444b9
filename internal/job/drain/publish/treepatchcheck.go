package publish

import (
	"context"
	"hash/crc32"
	"io"

	"github.com/benchfs/benchfs/internal/model/blocksum"
)

// checkHalfPatched returns errBaseLost unless an interrupted patch explains why a file lacks its old version. Days can
// pass before a recovery, and patching a file that the user has put there meanwhile would leave neither version whole.
func (tr *tree) checkHalfPatched(ctx context.Context, t *txn, s *step, file *entry) error {
	p := s.Patch
	if !t.recovering && !t.resumed {
		return errBaseLost
	}

	// A file grows write by write, but shrinks in one call.
	isGrowing := p.OldSize < file.Size && file.Size < p.New.Size
	if file.Size != p.OldSize && file.Size != p.New.Size && !isGrowing {
		return errBaseLost
	}
	if err := tr.checkPatchedPages(ctx, t, s, file); err != nil {
		return err
	}

	if p.Sample.Len > 0 && p.Sample.end() <= file.Size {
		sum, err := tr.sumRange(ctx, file.Path, p.Sample)
		if err != nil {
			return err
		}
		if sum != p.SampleSum {
			return errBaseLost
		}
	}

	// With a copy, all pages that stay have been compared by now.
	if p.HasCopy || p.Sums == "" {
		return nil
	}
	sums, err := tr.sumPatched(ctx, file, p)
	if err == nil && sums != p.Sums {
		return errBaseLost
	}
	return err
}

// checkPatchedPages is the part of checkHalfPatched for the ranges whose new contents are staged.
func (tr *tree) checkPatchedPages(ctx context.Context, t *txn, s *step, file *entry) error {
	p := s.Patch

	// Within the old size, a page is either old or new. Beyond it, a power failure can leave zeros.
	check := func(page extent, have, want []byte) error {
		if sum, ok := p.OldPages[page.Off]; ok && sum == crc32.Checksum(have, castagnoli) {
			return nil
		}
		for i := range have {
			if page.Off < p.OldSize || have[i] != want[i] && have[i] != 0 {
				return errBaseLost
			}
		}
		return nil
	}

	extents := p.Extents
	if p.HasCopy {
		extents = []extent{{Len: p.New.Size, Source: t.join(s.Slot)}}
	}
	for _, x := range extents {
		for _, part := range []extent{x.clip(0, p.OldSize), x.clip(p.OldSize, file.Size)} {
			if err := comparePages(ctx, tr, file.Path, part, check); err != nil {
				return err
			}
		}
	}
	return nil
}

// takeSample notes a checksum of the last old bytes that a patch does not overwrite. It stands in where the checksums
// of the result say nothing: if there are none, and about the part that is cut off.
func (tr *tree) takeSample(ctx context.Context, base *entry, p *patch) (err error) {
	untouched := extent{Len: p.OldSize}.subtract(p.Extents)
	if len(untouched) == 0 || p.Sums != "" && p.New.Size >= p.OldSize {
		return nil
	}

	last := untouched[len(untouched)-1]
	p.Sample = last.clip(last.end()-maxRewrittenBytes, last.end())
	p.SampleSum, err = tr.sumRange(ctx, base.Path, p.Sample)
	return err
}

func (tr *tree) sumRange(ctx context.Context, name string, x extent) (uint32, error) {
	r, err := tr.openRange(ctx, name, x.Off, x.Len)
	if err != nil {
		return 0, err
	}
	defer r.Close()

	sum := crc32.New(castagnoli)
	_, err = io.Copy(sum, r)
	return sum.Sum32(), err
}

// sumPatched returns the checksums that a file would have after a patch. It reads no holes.
func (tr *tree) sumPatched(ctx context.Context, file *entry, p *patch) (blocksum.Sums, error) {
	sums := blocksum.Blocks{}
	block := make([]byte, min(p.New.Size, blocksum.BlockBytes))
	var start int64 // of block, in the file

	// The data arrives in ascending order, so a block is complete once any lies beyond it.
	add := func(off int64, data []byte) error {
		for len(data) > 0 {
			if off >= start+blocksum.BlockBytes {
				sums.Add(start, block)
				clear(block)
				start = off - off%blocksum.BlockBytes
			}
			n := copy(block[off-start:], data)
			data = data[n:]
			off += int64(n)
		}
		return nil
	}

	for _, x := range overlay(file, p.Extents, p.New.Size) {
		x = x.clip(0, p.New.Size)
		if x.Len <= 0 {
			continue
		}
		if err := tr.scanExtent(ctx, x, nil, add); err != nil {
			return "", err
		}
	}
	sums.Add(start, block)
	return sums.Encode(p.New.Size), nil
}
