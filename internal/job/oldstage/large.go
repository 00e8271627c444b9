package oldstage

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync/atomic"

	"golang.org/x/sync/errgroup"
)

// errRestart means that a large file must be copied again from the start.
var errRestart = errors.New("restart the file")

// largeFile copies one file as ranges.
type largeFile struct {
	*transfer
	*job
	spans           []span
	copied, skipped atomic.Int64 // bytes counted as progress
}

func (t *transfer) copyLargeFile(ctx context.Context, j *job) (_ outcome, err error) {
	f := &largeFile{transfer: t, job: j}
	if f.spans, err = t.src.split(ctx, &j.file); err != nil {
		return outcome{}, err
	}
	skipped := j.compare && f.isUpToDate(ctx)
	if skipped {
		t.addBytes(j.file.Size, true)
		t.dst.discard(j.file, j.leftover)
	} else {
		for err = f.copy(ctx, true); err == errRestart; {
			j.leftover = ""
			err = f.copy(ctx, false)
		}
	}
	return outcome{Skipped: skipped, Unverified: t.isFromS3() && !j.file.etagIsMD5}, err
}

// isUpToDate compares the destination with the source. It leaves errors to the copy.
func (f *largeFile) isUpToDate(ctx context.Context) bool {
	return f.hasEqualContents(ctx) && checkUnchanged(ctx, f.src, new(f.file)) == nil && f.dst.keepFile(ctx, f.file)
}

func (f *largeFile) hasEqualContents(ctx context.Context) bool {
	switch {
	case f.isToS3():
		sums, err := f.runRanges(ctx, opSumSource, f.newPieces(f.spans, ""))
		return err == nil && multipartETag(sums) == f.etag
	case f.file.etagIsMD5:
		return f.checkETag(ctx, "", nil) == nil
	}
	return f.compareSums(ctx)
}

// compareSums reports whether all ranges can be read on both sides, and have the same checksums.
func (f *largeFile) compareSums(ctx context.Context) bool {
	pieces := f.newPieces(f.spans, "")
	have, err := f.runRanges(ctx, opSumDest, pieces)
	if err != nil {
		return false
	}
	want, err := f.runRanges(ctx, opSumSource, pieces)
	return err == nil && slices.Equal(have, want)
}

// checkETag verifies the temporary file name, or else the destination, against the ETag of the source.
// ranges holds the sums of f.spans if they are known.
func (f *largeFile) checkETag(ctx context.Context, name string, ranges []outcome) (err error) {
	spans := f.spans
	if !isMultipart(f.file.Version) { // one MD5 sum cannot be computed in parallel
		spans, ranges = []span{{0, f.file.Size}}, nil
	}
	if ranges == nil {
		if ranges, err = f.runRanges(ctx, opSumDest, f.newPieces(spans, name)); err != nil {
			return err
		}
	}
	if f.file.Version != ranges[0].Sum && f.file.Version != multipartETag(ranges) {
		return errChecksum
	}
	return nil
}

// copy keeps an unfinished upload only if the transfer is canceled. After a failure it may be wrong,
// or take up space that other files need.
func (f *largeFile) copy(ctx context.Context, resume bool) error {
	u, err := f.dst.begin(ctx, f.file, resume, f.leftover)
	if u.out != nil {
		defer u.out.release()
	}
	if err != nil {
		f.dst.discard(f.file, u.temp)
		return err
	}
	err = f.fill(ctx, u)
	if err != nil && ctx.Err() == nil {
		f.dst.discard(f.file, u.temp)
		f.addBytes(-f.copied.Swap(0), false)
		f.addBytes(-f.skipped.Swap(0), true)
		if err == errChecksum && u.reused { // the journal may hold the sum of a corrupt download
			return errRestart
		}
	}
	return err
}

// fill copies all ranges into u and commits it.
func (f *largeFile) fill(ctx context.Context, u upload) error {
	pieces := f.newPieces(f.spans, u.temp)
	for i := range pieces {
		pieces[i].Reuse, pieces[i].Sum, pieces[i].out = u.reused, cmp.Or(u.etags[i+1], pieces[i].Sum), u.out
	}
	ranges, err := f.runRanges(ctx, opCopyRange, pieces)
	if err != nil {
		return err
	}
	if f.file.etagIsMD5 {
		if err := f.checkETag(ctx, u.temp, ranges); err != nil {
			return err
		}
	}
	if f.verify {
		if err := checkUnchanged(ctx, f.src, new(f.file)); err != nil {
			return err
		}
	}
	if f.upload, f.ranges = u, ranges; f.isToS3() { // completing the upload would publish it
		return nil
	}
	return f.dst.commit(ctx, f.file, u, ranges)
}

func (f *largeFile) newPieces(spans []span, temp string) []piece {
	pieces := make([]piece, len(spans))
	for i, s := range spans {
		pieces[i] = piece{File: f.file, Span: s, Temp: rawString(temp), Part: i + 1}
		pieces[i].Sum = f.journal.lookup(pieces[i])
	}
	return pieces
}

// runRanges spreads pieces over the workers, and stops at the first failure. Files take turns, so
// that a transfer that is cut short has finished some files instead of parts of all.
func (f *largeFile) runRanges(ctx context.Context, o op, pieces []piece) ([]outcome, error) {
	outcomes := make([]outcome, len(pieces))
	g, groupCtx := errgroup.WithContext(ctx)
	endTurn := func() {}
	if len(pieces) > 1 {
		f.turn.Lock()
		endTurn = f.turn.Unlock
	}
	for i := 0; i < len(pieces) && groupCtx.Err() == nil; i++ {
		if o == opCopyRange {
			f.pacer.wait(groupCtx, pieces[i].Span.Len)
		}
		if o == opSumSource && pieces[i].Sum != "" {
			outcomes[i].Sum = pieces[i].Sum
		} else if m, err := f.acquire(); err == nil {
			g.Go(func() (err error) {
				outcomes[i], err = f.runRange(m, o, pieces[i])
				return err
			})
		}
	}
	endTurn()
	return outcomes, cmp.Or(g.Wait(), ctx.Err())
}

func (f *largeFile) runRange(m *member, o op, p piece) (outcome, error) {
	task := Task{Op: o, Route: f.route, Pieces: []piece{p}}
	outcomes, err := f.pool.call(m, task)
	for err == errWorkerLost {
		// The worker may have the temporary file open and write to it at any later time, so that
		// file must never be published. A late part cannot change a completed object.
		if o == opCopyRange && !f.isToS3() {
			return outcome{}, errRestart
		}
		if m, err = f.acquire(); err == nil {
			outcomes, err = f.pool.call(m, task)
		}
	}
	if err != nil {
		return outcome{}, err
	}
	result := outcomes[0]
	if o == opCopyRange && result.Error == "" {
		f.journal.record(task.Pieces, outcomes)
		if f.addBytes(p.Span.Len, result.Skipped); result.Skipped {
			f.skipped.Add(p.Span.Len)
		} else {
			f.copied.Add(p.Span.Len)
		}
	}
	return result, result.err()
}
