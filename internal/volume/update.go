package volume

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"sync"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// updateWindowBytes is the aligned part of a chunk within which updates share one write request. It is the most
	// that a request can carry. Sharing makes msync of pages that are 128 KiB to 1 MiB apart 1.5 to 2 times as fast.
	// BenchmarkScatteredMsync in test/e2e times such calls.
	updateWindowBytes = chunkio.MaxPiece

	// maxUpdateGap is the most bytes between two updates that are read as one range. Those bytes are read in vain,
	// which should cost less than the disk read that it saves.
	maxUpdateGap = 64 << 10

	// maxBatchBytes bounds the buffers of a batch, and the credit for space that it needs at once. Only a single update
	// can exceed it.
	maxBatchBytes = updateWindowBytes
)

// A rangeEdit is one call of [Handle.Update].
type rangeEdit struct {
	command.Range
	edit func([]byte)
	data []byte // the part of its window's buffer that holds the range

	wake     chan struct{} // closed when the call is done, or has to run the next batch
	isDone   bool
	isShared bool // its batch had other ranges
	err      error
}

// An updateWindow holds the updates of a batch that share one write request. A single update may exceed
// updateWindowBytes, and then takes several requests.
type updateWindow struct {
	edits []*rangeEdit // disjoint, in the order of their offsets

	isDone  bool
	written int // bytes
	err     error
}

// span returns the range from the first byte of w to its last.
func (w *updateWindow) span() command.Range {
	return command.Range{Off: w.edits[0].Off, End: w.edits[len(w.edits)-1].End}
}

// pack returns the range that w would cover without its gaps, if it kept its end. The quotas need that end, but the
// rate limits and the credit for space must not count the gaps.
func (w *updateWindow) pack() (off, n int64) {
	for _, e := range w.edits {
		n += e.End - e.Off
	}
	return w.span().End - n, n
}

// planReads returns the ranges to read for w, and their total length.
func (w *updateWindow) planReads() (reads []command.Range, bytes int64) {
	for _, e := range w.edits {
		if last := len(reads) - 1; last >= 0 && e.Off-reads[last].End <= maxUpdateGap {
			bytes += e.End - reads[last].End
			reads[last].End = e.End
		} else {
			bytes += e.End - e.Off
			reads = append(reads, e.Range)
		}
	}
	return reads, bytes
}

// updateQueue lets the updates that arrive during one batch form the next, as in a group commit. The kernel writes
// back scattered pages with one request for each run of them, and sends dozens of those at once. When three hosts fill
// every third row of a mapped array, they send 2.5 times the packets of contiguous thirds, and 11 times without
// batches.
type updateQueue struct {
	mu      sync.Mutex
	isBusy  bool
	waiting []*rangeEdit // oldest first
}

// Update reads n bytes at byte offset off, lets edit modify them, and writes them back, atomically
// with respect to all other writes. edit may be called repeatedly and must not retain its argument.
//
// Concurrent calls on a handle take turns. Those in one batch run together under the context of the oldest, and those
// in one window share a result. So all calls must be made for the same user, and be canceled together.
func (h *Handle) Update(ctx context.Context, off int64, n int, edit func([]byte)) error {
	own := &rangeEdit{Off: off, End: off + int64(n), edit: edit, wake: make(chan struct{})}
	err := h.updateInBatch(ctx, own)

	// A full target refuses a window that fills a hole, but would accept those of its ranges that only overwrite.
	if own.isShared && (errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)) {
		return h.updateAlone(ctx, own, false)
	}
	return err
}

// updateInBatch returns the result of the window that includes own.
func (h *Handle) updateInBatch(ctx context.Context, own *rangeEdit) error {
	q := &h.updates
	q.mu.Lock()
	q.waiting = append(q.waiting, own)
	if !q.isBusy {
		q.passTurnLocked()
	}
	q.mu.Unlock()

	<-own.wake
	if own.isDone {
		return own.err
	}

	q.mu.Lock()
	batch := q.takeBatchLocked(int64(h.f.Layout().ChunkBytes))
	q.mu.Unlock()

	h.update(ctx, batch, false)
	for _, w := range batch {
		for _, e := range w.edits {
			e.isShared = len(batch) > 1 || len(w.edits) > 1
			e.isDone = true
			e.err = w.err
			if e != own {
				close(e.wake)
			}
		}
	}

	q.mu.Lock()
	defer q.mu.Unlock()
	q.passTurnLocked()
	return own.err
}

// passTurnLocked lets the oldest waiting call run the next batch.
func (q *updateQueue) passTurnLocked() {
	q.isBusy = len(q.waiting) > 0
	if q.isBusy {
		close(q.waiting[0].wake)
	}
}

// takeBatchLocked removes the next batch from the queue. Its first window has the oldest update.
func (q *updateQueue) takeBatchLocked(chunkBytes int64) (batch []*updateWindow) {
	var total int64
	for len(q.waiting) > 0 {
		w := &updateWindow{edits: selectWindow(q.waiting, chunkBytes)}
		_, bytes := w.planReads()
		total += bytes

		// The windows run concurrently, so two that overlapped could undo each other's changes.
		overlaps := func(other *updateWindow) bool {
			return w.span().Off < other.span().End && other.span().Off < w.span().End
		}
		if len(batch) > 0 && (total > maxBatchBytes || slices.ContainsFunc(batch, overlaps)) {
			break
		}
		batch = append(batch, w)
		q.waiting = slices.DeleteFunc(q.waiting, func(e *rangeEdit) bool { return slices.Contains(w.edits, e) })
	}
	return batch
}

// selectWindow returns the oldest waiting update and those that can share its requests, in the order of their offsets.
func selectWindow(waiting []*rangeEdit, chunkBytes int64) []*rangeEdit {
	oldest := waiting[0]
	start := oldest.Off - oldest.Off%chunkBytes%updateWindowBytes
	window := min(updateWindowBytes, chunkBytes-start%chunkBytes)
	fits := func(e *rangeEdit) bool { return e.Off >= start && e.End-start <= window }
	edits := []*rangeEdit{oldest}
	if !fits(oldest) {
		return edits
	}

	// The ranges of a request must be disjoint. An update that overlaps one that is selected waits for a later batch.
	for _, e := range waiting[1:] {
		overlaps := func(other *rangeEdit) bool { return e.Off < other.End && other.Off < e.End }
		if fits(e) && len(edits) < wire.MaxWriteExtents && !slices.ContainsFunc(edits, overlaps) {
			edits = append(edits, e)
		}
	}
	slices.SortFunc(edits, func(a, b *rangeEdit) int { return cmp.Compare(a.Off, b.Off) })
	return edits
}

// updateAlone applies e without waiting for a batch. If keepSize is set, nothing is written past the end of the file.
func (h *Handle) updateAlone(ctx context.Context, e *rangeEdit, keepSize bool) error {
	w := &updateWindow{edits: []*rangeEdit{e}}
	h.update(ctx, []*updateWindow{w}, keepSize)
	return w.err
}

// update applies a batch, and stores the result of each window in it. keepSize requires a single range.
func (h *Handle) update(ctx context.Context, batch []*updateWindow, keepSize bool) {
	// No write may come between our read and our write. Exclusive keeps out both other clients and this client's
	// other calls.
	need := command.AcquireWrite{Exclusive: true}
	var pending []*updateWindow
	for _, w := range batch {
		w.err = h.checkIO(ctx, h.writable())
		if w.err != nil {
			continue
		}
		off, n := w.pack()
		op, err := h.beginWrite(ctx, off, int(n))
		if err != nil {
			w.err = err
			continue
		}
		defer func() {
			h.written.Add(int64(w.written))
			op.End(0, w.written, w.err)
		}()
		need.End = max(need.End, off+n)
		pending = append(pending, w)
	}

	// After a revocation or ENOSPC, the unfinished windows are repeated, including their reads. The finished ones must
	// not be, because other clients may have overwritten them since.
	attempt := func(m *mutation) error {
		// A caller of attempt may retry after an error with which the last window has finished.
		if len(pending) == 0 {
			return nil
		}
		err := h.updateWindows(ctx, m, pending, keepSize)
		pending = slices.DeleteFunc(pending, func(w *updateWindow) bool { return w.isDone })
		return err
	}
	locate := func() (spans []placement.Span) {
		for _, w := range pending {
			spans = append(spans, h.findSectors(w.pack()))
		}
		return spans
	}

	// An error may belong to a window that has finished with it. The others fail only if none has finished.
	for len(pending) > 0 {
		before := len(pending)
		err := h.withSpaceFor(ctx, locate, func(bool) error { return h.modify(ctx, need, nil, attempt) })
		if len(pending) == before {
			for _, w := range pending {
				w.err = err
			}
			return
		}
	}
}

// updateWindows makes one attempt at some of the pending windows. It finishes at least one, or returns an error.
func (h *Handle) updateWindows(ctx context.Context, m *mutation, pending []*updateWindow, keepSize bool) error {
	// Pages lie past the end of the file if another client has truncated it. Their windows go one at a time, or size
	// recovery could cover one that has not arrived.
	extends := func(w *updateWindow) bool { return w.span().End > m.start.EOF }
	windows := slices.DeleteFunc(slices.Clone(pending), extends)
	if len(windows) == 0 {
		windows = pending[:1]
	}

	writeErrs := make([]error, len(windows))
	run := func(i int) {
		w := windows[i]
		reads, bytes := w.planReads()
		buf := bufpool.Get(int(bytes))
		defer buf.Release()

		// A failed read has changed nothing. If it failed the mutation, the other windows' writes would force an abort.
		if err := h.readWindow(ctx, w, reads, buf.B, m.start.EOF); err != nil {
			w.isDone = true
			w.err = err
			return
		}
		for _, e := range w.edits {
			e.edit(e.data)
		}
		w.written, w.err = m.storeWindow(ctx, h.f, w, keepSize)
		w.isDone = !IsErrno(w.err, wire.ErrFenced) && !errors.Is(w.err, syscall.ENOSPC)
		writeErrs[i] = w.err
	}

	// Concurrency makes msync of pages that are 1 to 8 MiB apart 1.5 to 2.5 times as fast. It also keeps the timeouts
	// of the windows from adding up.
	var others sync.WaitGroup
	for i := 1; i < len(windows); i++ {
		others.Go(func() { run(i) })
	}
	run(0)
	others.Wait()

	// A write that may still arrive needs an abort, so ErrFenced must not hide its error.
	var result error
	for _, err := range writeErrs {
		if err != nil && (result == nil || IsErrno(result, wire.ErrFenced)) {
			result = err
		}
	}
	return result
}

// readWindow fills buf with the ranges in reads, one after the other, and gives each update of w its part of buf. The
// file has eof bytes.
func (h *Handle) readWindow(ctx context.Context, w *updateWindow, reads []command.Range, buf []byte, eof int64) error {
	var parts []chunkio.Part
	edits := w.edits
	for _, r := range reads {
		p := buf[:r.End-r.Off]
		buf = buf[len(p):]
		for ; len(edits) > 0 && edits[0].Off < r.End; edits = edits[1:] {
			edits[0].data = p[edits[0].Off-r.Off : edits[0].End-r.Off]
		}

		// Past the end of the file, targets may hold remains of unfinished writes, which must read as zeros.
		stored := min(max(eof-r.Off, 0), int64(len(p)))
		clear(p[stored:])
		if stored > 0 {
			parts = append(parts, chunkio.Part{Off: r.Off, Data: p[:stored]})
		}
	}

	// The read need not check the generation. If that has changed, the write that follows is fenced.
	source := chunkio.Source{File: h.f.File, Generation: math.MaxUint64, User: h.account.ID}
	return source.ReadStoredParts(ctx, parts)
}

// storeWindow writes the ranges of w, and returns their total length. The gaps are not written, so holes stay holes.
func (m *mutation) storeWindow(ctx context.Context, f *inode, w *updateWindow, keepSize bool) (int, error) {
	span := w.span()
	if len(w.edits) == 1 {
		data := w.edits[0].data
		if keepSize {
			data = data[:min(max(m.start.EOF-span.Off, 0), int64(len(data)))]
		}
		if len(data) == 0 {
			return 0, nil
		}
		return m.store(ctx, f, data, span.Off)
	}

	write := chunkio.Write{Index: uint64(span.Off / int64(f.Layout().ChunkBytes))}
	total := 0
	for _, e := range w.edits {
		write.Ranges = append(write.Ranges, e.Range)
		write.Body = append(write.Body, e.data)
		total += len(e.data)
	}
	if err := m.WriteChunk(ctx, write); err != nil {
		return 0, err
	}
	m.w.Data.WrittenBytes.Add(uint64(total))

	for _, e := range w.edits {
		if !m.record(e.Off, e.End, false) {
			return 0, wire.ErrFenced
		}
	}
	f.recordWrite(m, span.End)
	return total, nil
}
