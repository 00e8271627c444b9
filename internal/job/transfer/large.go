package transfer

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/blocksum"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
)

// part is a range of a large file.
type part struct {
	store.Span
	dataBytes int64 // those that are not known to be in holes
}

func newParts(spans []store.Span) []part {
	parts := make([]part, len(spans))
	for i, s := range spans {
		parts[i] = part{Span: s, dataBytes: s.Len}
	}
	return parts
}

// largeFile is the state of a job that is copied in ranges.
type largeFile struct {
	*copier
	job             *Job
	parts           []part
	copied, skipped atomic.Int64  // the bytes that the current attempt has counted as done
	blocks          blocksum.Sums // see store.Receipt
}

func (c *copier) copyLargeFile(ctx context.Context, j *Job) (store.Receipt, error) {
	parts, err := c.owner.split(ctx, j)
	if err != nil {
		return store.Receipt{}, err
	}
	f := &largeFile{copier: c, job: j, parts: parts}
	r := store.Receipt{Unverified: c.isFromS3() && !j.File.ETagIsMD5}

	if j.Compare && f.keepExisting(ctx) || j.other != nil && f.equalsOther(ctx) {
		c.owner.advance(j, j.File.Size, true)
		c.dst.Discard(j.File, j.Leftover)
		r.Skipped = true
		return r, nil
	}

	// This ends, because each further restart has cost a worker.
	err = f.copy(ctx, true)
	for err == store.ErrRestart && ctx.Err() == nil {
		err = f.copy(ctx, false)
	}
	r.Blocks = f.blocks
	return r, err
}

// keepExisting reports whether the destination file equals the source. Like the other comparisons, it leaves errors to
// the copy that follows.
func (f *largeFile) keepExisting(ctx context.Context) bool {
	var equal bool
	if f.job.File.ETagIsMD5 {
		equal = f.checkETag(ctx, opSumDest, f.job.File.Version, f.parts, "") == nil
	} else {
		equal = f.compareSums(ctx, f.parts)
	}

	// Neither the ETag nor the journal has needed a look at the source, which may have changed since its listing.
	return equal && f.owner.checkSource(ctx, f.job) == nil && f.dst.KeepFile(ctx, f.job.File)
}

// equalsOther reports whether the source has the same bytes as job.other.
func (f *largeFile) equalsOther(ctx context.Context) bool {
	other := *f.job.other
	spans, err := f.dst.Split(ctx, &other)
	if err != nil {
		return false
	}

	if other.ETagIsMD5 {
		return f.checkETag(ctx, opSumSource, other.Version, newParts(spans), "") == nil
	}
	return f.compareSums(ctx, newParts(spans))
}

// compareSums reports whether all parts can be read on both sides, and have the same checksums.
func (f *largeFile) compareSums(ctx context.Context, parts []part) bool {
	have, err := f.sumParts(ctx, opSumDest, parts, "")
	if err != nil {
		return false
	}

	want, err := f.sumParts(ctx, opSumSource, parts, "")
	return err == nil && slices.Equal(have, want)
}

// checkETag verifies the side that o reads against the ETag of an object with these parts.
func (f *largeFile) checkETag(ctx context.Context, o op, etag string, parts []part, temp string) error {
	if !store.IsMultipart(etag) { // one MD5 sum cannot be computed in parallel
		parts = []part{{Len: f.job.File.Size}}
	}

	sums, err := f.sumParts(ctx, o, parts, temp)
	if err != nil {
		return err
	}
	if !store.MatchesETag(etag, sums) {
		return store.ErrChecksum
	}
	return nil
}

// sumParts runs opSumSource or opSumDest.
func (f *largeFile) sumParts(ctx context.Context, o op, parts []part, temp string) ([]store.Receipt, error) {
	sums := make([]store.Receipt, len(parts))
	err := f.runRanges(ctx, o, sums, func(_ context.Context, i int) (piece, bool) {
		p := f.job.newPiece(store.Piece{File: f.job.File, Span: parts[i].Span, Temp: store.RawString(temp)})
		if o == opSumSource {
			sums[i].Sum = f.journal.lookUp(p)
		}
		return p, sums[i].Sum == ""
	})
	return sums, err
}

// copy makes one attempt. It returns store.ErrRestart if another one, from the start, may succeed.
func (f *largeFile) copy(ctx context.Context, resume bool) error {
	j := f.job
	u, err := f.dst.Begin(ctx, j.File, resume, j.Leftover)
	if err != nil {
		f.dst.Discard(j.File, u.Temp)
		u.Close() // Begin may have failed after it opened the file
		return err
	}
	defer u.Close()

	err = f.fillAndCommit(ctx, u)
	if err == nil {
		return nil
	}

	// After an interruption the next transfer resumes the file, unless a lost worker may still write to it. After a
	// failure it may be wrong, or take up space that other files need.
	interrupted := ctx.Err() != nil || errors.Is(err, snapshot.ErrBroken)
	if interrupted && err != store.ErrRestart {
		j.unfinished = u.Temp
		return err
	}
	f.dst.Discard(j.File, u.Temp)
	f.owner.advance(j, -f.copied.Swap(0), false)
	f.owner.advance(j, -f.skipped.Swap(0), true)

	// The journal may have vouched for a range whose download was corrupt.
	if errors.Is(err, store.ErrChecksum) && u.Reused {
		return store.ErrRestart
	}
	return err
}

func (f *largeFile) fillAndCommit(ctx context.Context, u store.Upload) error {
	ranges, err := f.copyParts(ctx, u)
	if err != nil {
		return err
	}

	blocks := make([]blocksum.Sums, len(ranges))
	for i, r := range ranges {
		blocks[i] = r.Blocks
	}
	f.blocks = blocksum.Merge(blocks)

	// The workers have shown that they stored what they received. Only the ETag shows that they received what the
	// server has. If the sums of the ranges do not yield it, as for an object without parts, the copy is read again.
	e := f.job.File
	if e.ETagIsMD5 && !store.MatchesETag(e.Version, ranges) {
		if err := f.checkETag(ctx, opSumDest, e.Version, f.parts, u.Temp); err != nil {
			return err
		}
	}

	// A range that was reused has not looked at the source.
	if err := f.owner.checkSource(ctx, f.job); err != nil {
		return err
	}
	return f.dst.Commit(ctx, e, u, ranges)
}

func (f *largeFile) copyParts(ctx context.Context, u store.Upload) ([]store.Receipt, error) {
	ranges := make([]store.Receipt, len(f.parts))
	newPiece := func(i int) piece {
		p := f.job.newPiece(u.NewPiece(f.job.File, i, f.parts[i].Span))
		if p.Sum == "" {
			p.Sum = f.journal.lookUp(p)
		}
		return p
	}

	// Normally one task both compares and copies a range. Under a limit, the comparisons come first and are free.
	// Otherwise resuming would take as long as starting over, and a copy that is often interrupted would never end.
	if u.Reused && f.limiter.isActive() {
		err := f.runRanges(ctx, opCopyRange, ranges, func(_ context.Context, i int) (piece, bool) {
			p := newPiece(i)
			p.ReuseOnly = true
			return p, true
		})
		if err != nil {
			return nil, err
		}
	}

	err := f.runRanges(ctx, opCopyRange, ranges, func(ctx context.Context, i int) (piece, bool) {
		if ranges[i].Skipped {
			return piece{}, false
		}
		f.limiter.await(ctx, f.parts[i].dataBytes)
		return newPiece(i), true
	})
	return ranges, err
}

// runRanges spreads ranges over the workers, and stops at the first failure. It calls prepare for each index of
// results in turn, and runs the piece if it is needed.
func (f *largeFile) runRanges(
	ctx context.Context, o op, results []store.Receipt, prepare func(context.Context, int) (p piece, needed bool),
) error {
	g, groupCtx := errgroup.WithContext(ctx)
	var mustRestart atomic.Bool

	// Files take turns, so that a transfer that is cut short has finished some files instead of parts of all. The turn
	// ends before the last ranges do, so the workers stay busy. A single range does not wait for a whole other file.
	takesTurn := len(results) > 1
	if takesTurn {
		f.turn <- struct{}{}
	}
	for i := 0; i < len(results) && groupCtx.Err() == nil; i++ {
		p, needed := prepare(groupCtx, i)
		if !needed || groupCtx.Err() != nil {
			continue
		}

		m := f.acquire()
		g.Go(func() (err error) {
			results[i], err = f.runRange(m, o, p)
			if err == store.ErrRestart {
				mustRestart.Store(true)
			}
			return err
		})
	}
	if takesTurn {
		<-f.turn
	}

	// An earlier error must not hide the loss of a worker, or the file might be kept for resuming. After cancellation,
	// ranges may have been left out although none has failed.
	err := g.Wait()
	switch {
	case mustRestart.Load():
		return store.ErrRestart
	case err != nil:
		return err
	}
	return ctx.Err()
}

// runRange takes a result of acquire, and tries further workers until one responds.
func (f *largeFile) runRange(m *member, o op, p piece) (store.Receipt, error) {
	task := Task{Op: o, sides: f.sides, Pieces: []piece{p}}
	for ; m != nil; m = f.acquire() {
		outcomes, err := f.pool.call(m, task)

		// The worker may have the temporary file open and write to it at any later time, so that file must never get
		// its name. In S3, a late part cannot change a completed object.
		if err == errWorkerLost && o == opCopyRange && !f.isToS3() {
			return store.Receipt{}, store.ErrRestart
		}
		if err != nil {
			continue
		}

		result := outcomes[0]
		if o == opCopyRange && result.Error == "" && (result.Skipped || !p.ReuseOnly) {
			f.journal.record(task.Pieces, outcomes)
			f.countRange(p.Span.Len, result.Skipped)
		}
		return result.Receipt, result.err()
	}
	return store.Receipt{}, context.Canceled
}

func (f *largeFile) countRange(bytes int64, skipped bool) {
	f.owner.advance(f.job, bytes, skipped)
	if skipped {
		f.skipped.Add(bytes)
	} else {
		f.copied.Add(bytes)
	}
}
