package round

import (
	"context"
	"errors"
	"fmt"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/model/blocksum"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
)

// stagedRange identifies the checksums of a staged file. They also cover the neighboring bytes in its first and last
// blocks, and so depend on the size of the original.
type stagedRange struct {
	name     string
	fileSize int64
}

// fileSums has what makes up the checksums of a file whose data has changed.
type fileSums struct {
	base   blocksum.Sums
	parts  []blocksum.Part
	toRead []int // the parts whose checksums no copy will yield, by index
}

// planSums decides where the checksums of a drain's files come from. It follows the planning of the copies, which
// yield most of them.
func (r *Round) planSums(p *part) {
	if !p.spec.Drain {
		return
	}

	isCopied := map[string]bool{}
	for _, item := range p.items {
		isCopied[item.Name] = true
	}

	// Only the checksums of the staged files that this round reuses are kept.
	earlier := p.stagedSums
	p.stagedSums = map[stagedRange]blocksum.Sums{}
	for _, f := range p.files {
		if f.err != nil || !f.Mode.IsRegular() {
			continue
		}

		f.sums = f.divideSums(r.hasFailed)
		for i, part := range f.sums.parts {
			key := f.identifyRange(part.Off, part.Len)
			if sums, ok := earlier[key]; ok {
				p.stagedSums[key] = sums
			} else if !isCopied[key.name] && !f.isUnavailable {
				f.sums.toRead = append(f.sums.toRead, i)
			}
		}
		if len(f.sums.toRead) > 0 {
			r.holds.reads[f.node.Attr.Ino]++
		}
	}
}

func (f *file) identifyRange(off, length int64) stagedRange {
	return stagedRange{f.nameStaged(off, length), f.Size}
}

// divideSums returns the ranges of a regular file that need new checksums.
func (f *file) divideSums(isUrgent bool) fileSums {
	empty := blocksum.Blocks{}.Encode(0)
	whole := fileSums{base: empty, parts: []blocksum.Part{{Len: f.Size}}}
	s := fileSums{base: f.Base.Sums}
	switch {
	case f.Size == 0:
		return fileSums{base: empty}
	case f.Staged != "":
		return whole
	case !f.isPatched:
		return s
	case s.base == "" && isUrgent:
		return s // reading a huge file for the sake of a small patch could outlast the scheduler's grace period
	case s.base == "":
		return whole
	}

	var end int64
	for _, patch := range f.Patches {
		s.parts = append(s.parts, blocksum.Part{Off: patch.Off, Len: patch.Len})
		end = patch.Off + patch.Len
	}

	// A truncation changes the last block, even if it needs no patch.
	if end < f.Size && f.Size < s.base.Size() {
		s.parts = append(s.parts, blocksum.Part{Off: f.Size - 1, Len: 1})
	}
	return s
}

// checkVerifiable warns if a stub for the file at a stored path would have no room for its checksums.
func (e *Engine) checkVerifiable(o *output, name string, sums blocksum.Sums) {
	if len(sums) > blocksum.MaxStubBytes {
		e.warnOnce("unverified", o.quotePath(name)+" is too large to be verified when the job reads it; "+
			"do not touch it while the job runs")
	}
}

// finishSums follows the copies of p, and gives each file its checksums.
func (r *Round) finishSums(ctx context.Context, p *part) {
	var group errgroup.Group
	group.SetLimit(concurrentRequests)
	for _, f := range p.files {
		if f.err != nil || f.sums.base == "" {
			continue
		}
		group.Go(func() error {
			f.Sums = ""
			f.drained.Sums = ""
			parts := f.sums.parts
			for i, part := range parts {
				parts[i].Sums = p.stagedSums[f.identifyRange(part.Off, part.Len)]
			}

			// The data is at the destination already. If its node dies now, it is better published without checksums
			// than not at all.
			for _, i := range f.sums.toRead {
				sums, err := p.exporter.SumRange(ctx, r.snapshot.File(&f.node.Inode), parts[i].Off, parts[i].Len)
				if err != nil {
					return fmt.Errorf("cannot compute the checksums of %s, so jobs will read the file unverified: %w",
						p.quotePath(f.Names[0].Path), err)
				}
				parts[i].Sums = sums
			}

			f.Sums = f.sums.base.Patch(f.Size, parts)
			f.drained.Sums = f.Sums
			return nil
		})
	}

	// A round that was canceled or has lost its snapshot publishes nothing.
	if err := group.Wait(); err != nil && ctx.Err() == nil && !errors.Is(err, snapshot.ErrBroken) {
		r.engine.options.Warn(err.Error() + "; other files of this round may be affected too")
	}
}
