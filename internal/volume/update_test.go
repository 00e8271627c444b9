package volume

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
)

func TestBatchFitsOneRequest(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		const page = 4096
		chunk := rapid.SampledFrom([]int64{1, 10_000, 65536, 1_500_000, 4 << 20}).Draw(t, "chunk")
		var waiting []*rangeEdit
		for range rapid.IntRange(1, 100).Draw(t, "count") {
			off := page * rapid.Int64Range(0, 1500).Draw(t, "page")
			end := off + rapid.Int64Range(1, 20*page).Draw(t, "length")
			waiting = append(waiting, &rangeEdit{Range: command.Range{Off: off, End: end}})
		}

		batch := selectBatch(waiting, chunk)
		if !slices.Contains(batch, waiting[0]) {
			t.Fatal("the batch lacks the oldest update")
		}
		for i, e := range batch[1:] {
			if e.Off < batch[i].End || (e.End-1)/chunk != batch[0].Off/chunk || e.End-batch[0].Off > chunkio.MaxPiece {
				t.Fatalf("%v follows %v in a batch that starts at %d", e.Range, batch[i].Range, batch[0].Off)
			}
		}

		// An edit that saw unread bytes would store whatever the buffer has held before.
		eof := rapid.Int64Range(0, 1500*page).Draw(t, "eof")
		reads := planReads(batch, eof)
		for _, e := range batch {
			covers := func(r command.Range) bool { return r.Off <= e.Off && min(e.End, eof) <= r.End }
			if e.Off < eof && !slices.ContainsFunc(reads, covers) {
				t.Fatalf("the reads %v miss %v in a file of %d bytes", reads, e.Range, eof)
			}
		}
		for i, r := range reads {
			if r.End > eof || i > 0 && r.Off-reads[i-1].End <= maxUpdateGap {
				t.Fatalf("the reads %v pass the size %d, or could be merged", reads, eof)
			}
		}
	})
}
