package publish

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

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

	// A drain may be killed at any time, so the index must not wait for its end.
	for start := time.Now(); time.Since(start) < time.Minute; time.Sleep(10 * time.Millisecond) {
		if _, err := s.bucket.Stat(t.Context(), store.IndexDir+"/many.v1.gz"); err == nil {
			break
		}
	}
	expectIndexes(1)
	must(t, j.Close(j.ctx, false))
	expectIndexes(1)

	// An index goes with its directory, also that of a job whose destination was further down.
	must(t, s.write("inner/"+store.WorkDirTag, "1", false), s.write("inner/"+store.IndexDir+"/..v1.gz", "1", false))
	j = s.drain("second")
	j.restore(state)
	j.publish(parseModel("a=2"), "")
	j.end()
	s.expectFiles("a=2")

	// A stage-out writes its indexes when it leaves, and only warns if it cannot.
	var warning string
	a := &actor{hook: func(op operation) error {
		if strings.HasPrefix(op.path, store.IndexDir) {
			return statusError(http.StatusForbidden)
		}
		return nil
	}}
	j, err := newSite(t, s3).openAs(a, Options{Job: "out", Warn: func(line string) { warning = line }})
	must(t, err)
	j.publish(state, "")
	must(t, j.Close(j.ctx, false))
	if !strings.Contains(warning, "cannot update the index") {
		t.Errorf("the warning is %q", warning)
	}
}
