package volume

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
)

func TestBatchHasDisjointWindowsThatFitOneRequest(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		const page = 4096
		chunk := rapid.SampledFrom([]int64{1, 10_000, 65536, 1_500_000, 4 << 20}).Draw(t, "chunk")
		var waiting []*rangeEdit
		for range rapid.IntRange(1, 100).Draw(t, "count") {
			off := page * rapid.Int64Range(0, 1500).Draw(t, "page")
			end := off + rapid.Int64Range(1, 20*page).Draw(t, "length")
			waiting = append(waiting, &rangeEdit{Off: off, End: end})
		}

		q := updateQueue{waiting: slices.Clone(waiting)}
		batch := q.takeBatchLocked(chunk)
		if !slices.Contains(batch[0].edits, waiting[0]) {
			t.Fatal("the first window lacks the oldest update")
		}
		var taken []*rangeEdit
		var total int64
		for _, w := range batch {
			start := w.span().Off
			for i, e := range w.edits[1:] {
				if e.Off < w.edits[i].End || (e.End-1)/chunk != start/chunk || e.End-start > chunkio.MaxPiece {
					t.Fatalf("%v follows %v in a window that starts at %d", e.Range, w.edits[i].Range, start)
				}
			}

			// An edit that saw unread bytes would store whatever the buffer has held before.
			reads, bytes := w.planReads()
			total += bytes
			for _, e := range w.edits {
				if !slices.ContainsFunc(reads, func(r command.Range) bool { return r.Off <= e.Off && e.End <= r.End }) {
					t.Fatalf("the reads %v miss %v", reads, e.Range)
				}
				overlaps := func(other *rangeEdit) bool { return e.Off < other.End && other.Off < e.End }
				if slices.ContainsFunc(taken, overlaps) {
					t.Fatalf("%v overlaps another update of its batch", e.Range)
				}
				taken = append(taken, e)
			}
			for i, r := range reads {
				bytes -= r.End - r.Off
				if i > 0 && r.Off-reads[i-1].End <= maxUpdateGap {
					t.Fatalf("the reads %v could be merged", reads)
				}
			}
			if bytes != 0 {
				t.Fatalf("the buffer for the reads %v is off by %d bytes", reads, bytes)
			}
		}
		if total > maxBatchBytes {
			t.Fatalf("the batch needs %d bytes", total)
		}
		if len(taken)+len(q.waiting) != len(waiting) {
			t.Fatalf("of %d updates, %d were taken and %d wait", len(waiting), len(taken), len(q.waiting))
		}
	})
}
