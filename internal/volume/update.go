package volume

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"sync"
	"syscall"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// updateWindowBytes is the aligned part of a chunk within which updates share one write request. It is the most
	// that a request can carry. Sharing makes msync of pages that are 128 KiB to 1 MiB apart 1.5 to 2 times as fast.
	updateWindowBytes = chunkio.MaxPiece

	// maxUpdateGap is the most bytes between two updates that also share a read request. Those bytes are read in vain,
	// which should cost less than the request that it saves.
	maxUpdateGap = 64 << 10
)

// A rangeEdit is one call of [Handle.Update].
type rangeEdit struct {
	command.Range
	edit func([]byte)

	wake     chan struct{} // closed when the call is done, or has to run the next batch
	isDone   bool
	isShared bool // its batch had other ranges
	err      error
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
// Concurrent calls on a handle take turns. Those in one window run together under the context of the oldest, whose
// result they share. So all calls must be made for the same user, and be canceled together.
func (h *Handle) Update(ctx context.Context, off int64, n int, edit func([]byte)) error {
	own := &rangeEdit{Range: command.Range{Off: off, End: off + int64(n)}, edit: edit, wake: make(chan struct{})}
	err := h.updateInBatch(ctx, own)

	// A full target refuses a batch that fills a hole, but would accept those of its ranges that only overwrite.
	if own.isShared && (errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)) {
		return h.update(ctx, []*rangeEdit{own}, false)
	}
	return err
}

// updateInBatch returns the result of the batch that includes own.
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
	batch := selectBatch(q.waiting, int64(h.f.Layout().ChunkBytes))
	q.waiting = slices.DeleteFunc(q.waiting, func(e *rangeEdit) bool { return slices.Contains(batch, e) })
	q.mu.Unlock()

	err := h.update(ctx, batch, false)
	for _, e := range batch {
		e.isShared = len(batch) > 1
		if e != own {
			e.isDone = true
			e.err = err
			close(e.wake)
		}
	}

	q.mu.Lock()
	defer q.mu.Unlock()
	q.passTurnLocked()
	return err
}

// passTurnLocked lets the oldest waiting call run the next batch.
func (q *updateQueue) passTurnLocked() {
	q.isBusy = len(q.waiting) > 0
	if q.isBusy {
		close(q.waiting[0].wake)
	}
}

// selectBatch returns the oldest waiting update and those that can share its requests, in the order of their offsets.
func selectBatch(waiting []*rangeEdit, chunkBytes int64) []*rangeEdit {
	oldest := waiting[0]
	start := oldest.Off - oldest.Off%chunkBytes%updateWindowBytes
	window := min(updateWindowBytes, chunkBytes-start%chunkBytes)
	fits := func(e *rangeEdit) bool { return e.Off >= start && e.End-start <= window }
	batch := []*rangeEdit{oldest}
	if !fits(oldest) {
		return batch
	}

	// The ranges of a request must be disjoint. An update that overlaps one in the batch waits for a later batch.
	for _, e := range waiting[1:] {
		overlaps := func(other *rangeEdit) bool { return e.Off < other.End && other.Off < e.End }
		if fits(e) && len(batch) < wire.MaxWriteExtents && !slices.ContainsFunc(batch, overlaps) {
			batch = append(batch, e)
		}
	}
	slices.SortFunc(batch, func(a, b *rangeEdit) int { return cmp.Compare(a.Off, b.Off) })
	return batch
}

// planReads returns the ranges to read for a result of selectBatch, if the file has eof bytes.
func planReads(batch []*rangeEdit, eof int64) (reads []command.Range) {
	for _, e := range batch {
		if e.Off >= eof {
			break
		}
		end := min(e.End, eof)
		if last := len(reads) - 1; last >= 0 && e.Off-reads[last].End <= maxUpdateGap {
			reads[last].End = end
		} else {
			reads = append(reads, command.Range{Off: e.Off, End: end})
		}
	}
	return reads
}

// update applies a result of selectBatch. If keepSize is set, the batch must have one range, and nothing is written
// past the end of the file.
func (h *Handle) update(ctx context.Context, batch []*rangeEdit, keepSize bool) (err error) {
	off := batch[0].Off
	n := int(batch[len(batch)-1].End - off)
	if err := h.checkIO(ctx, h.writable()); err != nil {
		return err
	}

	// The quotas need the end of the batch, but the rate limits and the credit for space must not count its gaps.
	var total int64
	for _, e := range batch {
		total += e.End - e.Off
	}
	b, err := h.beginWrite(ctx, off+int64(n)-total, int(total))
	if err != nil {
		return err
	}
	written := 0
	defer func() {
		h.written.Add(int64(written))
		b.End(0, written, err)
	}()

	// Only the ranges of the batch are sure to be read. The gaps between them may hold data of other files.
	buf := bufpool.Get(n)
	defer buf.Release()

	// No write may come between our read and our write. Exclusive keeps out both other clients and this client's
	// other calls. After a revocation, all is repeated, including the read.
	need := command.AcquireWrite{End: off + int64(n), Exclusive: true}
	attempt := func(m *mutation) error {
		// Past the end of the file, targets may hold remains of unfinished writes, which must read as zeros.
		stored := min(max(m.start.EOF-off, 0), int64(n))
		clear(buf.B[stored:])

		// The read need not check the generation. If that has changed, the write below is fenced.
		source := chunkio.Source{File: h.f.File, Generation: math.MaxUint64, User: h.account.ID}
		var reads errgroup.Group
		reads.SetLimit(chunkio.MaxPieces)
		for _, r := range planReads(batch, m.start.EOF) {
			reads.Go(func() error { return source.ReadStored(ctx, buf.B[r.Off-off:r.End-off], r.Off) })
		}
		if err := reads.Wait(); err != nil {
			return err
		}

		for _, e := range batch {
			e.edit(buf.B[e.Off-off : e.End-off])
		}
		if len(batch) > 1 {
			written, err = m.storeScattered(ctx, h.f, buf.B, batch)
			return err
		}

		data := buf.B
		if keepSize {
			data = data[:stored]
		}
		if len(data) == 0 {
			return nil
		}
		written, err = m.store(ctx, h.f, data, off)
		return err
	}
	locate := func() (int64, int64) { return off + int64(n) - total, total }
	return h.withSpace(ctx, locate, func(bool) error { return h.modify(ctx, need, nil, attempt) })
}

// storeScattered writes the ranges of a batch with one request, and returns their total length. span begins at the
// first range, and is valid only within the ranges. The gaps are not written, so holes stay holes.
func (m *mutation) storeScattered(ctx context.Context, f *inode, span []byte, batch []*rangeEdit) (int, error) {
	off := batch[0].Off
	w := chunkio.Write{Index: uint64(off / int64(f.Layout().ChunkBytes))}
	total := 0
	for _, e := range batch {
		w.Ranges = append(w.Ranges, e.Range)
		w.Body = append(w.Body, span[e.Off-off:e.End-off])
		total += int(e.End - e.Off)
	}
	if err := m.WriteChunk(ctx, w); err != nil {
		return 0, err
	}
	m.w.Data.WrittenBytes.Add(uint64(total))

	for _, e := range batch {
		if !m.record(e.Off, e.End, false) {
			return 0, wire.ErrFenced
		}
	}
	f.recordWrite(m, off+int64(len(span)))
	return total, nil
}
