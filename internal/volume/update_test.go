package volume

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/benchfs/benchfs/internal/model/command"
)

func TestBatchFitsOneRequest(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		const page = 4096
		chunk := rapid.SampledFrom([]int64{1, 10_000, 65536, 1_500_000, 4 << 20}).Draw(t, "chunk")
		var waiting []*rangeEdit
		for range rapid.IntRange(1, 100).Draw(t, "count") {
			off := page * rapid.Int64Range(0, 600).Draw(t, "page")
			end := off + rapid.Int64Range(1, 20*page).Draw(t, "length")
			waiting = append(waiting, &rangeEdit{Range: command.Range{Off: off, End: end}})
		}

		batch := selectBatch(waiting, chunk)
		if !slices.Contains(batch, waiting[0]) {
			t.Fatal("the batch lacks the oldest update")
		}
		for i, e := range batch[1:] {
			gap := e.Off - batch[i].End
			if gap < 0 || gap > maxUpdateGap || (e.End-1)/chunk != batch[0].Off/chunk {
				t.Fatalf("%v follows %v in a batch that starts at %d", e.Range, batch[i].Range, batch[0].Off)
			}
		}
	})
}
