package publish

import (
	"fmt"
	"strings"
	"testing"

	"github.com/benchfs/benchfs/internal/job/store"
)

func testIndexes(t *testing.T) {
	var text strings.Builder
	for i := range store.MaxUnindexed + 1 {
		fmt.Fprintf(&text, "many/%d=1 ", i)
	}
	state := parseModel(text.String() + "few/a=1 inner/a=1")

	s := newSite(t, s3)
	expectIndexes := func(want int) {
		t.Helper()
		indexes, listErr := (&bucket{store: s.bucket}).listBelow(t.Context(), store.IndexDir, 0)
		_, tagErr := s.bucket.Stat(t.Context(), store.WorkDirTag)
		must(t, listErr, tagErr)
		if len(indexes) != want {
			t.Errorf("the indexes are %v, want %d", indexes, want)
		}
	}

	j := s.drain("first")
	j.publish(state, "")
	expectIndexes(0)
	must(t, j.Close(j.ctx, false))
	expectIndexes(1)

	// An index goes with its directory, also that of a job whose destination was further down.
	must(t, s.write("inner/"+store.WorkDirTag, "1", false), s.write("inner/"+store.IndexDir+"/..v1.gz", "1", false))
	j = s.drain("second")
	j.restore(state)
	j.publish(parseModel("a=2"), "")
	j.end()
	s.expectFiles("a=2")
}
