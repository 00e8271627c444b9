package store

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/index"

	"github.com/benchfs/benchfs/internal/base/periodic"
)

// A query reads postings without a lock, so they must not change once it has them.
func TestNewSeriesLeavePostingsInPlace(t *testing.T) {
	s := open(t, Config{Topology: quiet})
	now, done := time.Now().UnixMilli(), make(chan struct{})
	s.mustWrite(series("first", now, 1))
	reader, err := s.db.tsdb.Head().Index()
	check(t, err)
	defer reader.Close()
	var writers sync.WaitGroup
	for w := range 8 {
		writers.Go(func() {
			sink := s.db.newSink()
			for i := range 1000 {
				if _, err := sink.Append(0, labels.FromStrings("id", fmt.Sprint(w, i)), point{t: now}); err != nil {
					t.Error(err)
				}
			}
			if err := sink.Commit(); err != nil {
				t.Error(err)
			}
		})
	}
	go func() {
		writers.Wait()
		close(done)
	}()
	defer writers.Wait()
	for !periodic.IsClosed(done) {
		postings, err := reader.Postings(t.Context(), "", "")
		check(t, err)
		ids, err := index.ExpandPostings(postings)
		check(t, err)
		if last := ids[len(ids)-1]; int(last-ids[0]) >= len(ids) {
			t.Fatalf("%d series have IDs up to %d, so the next will be inserted between them", len(ids), last)
		}
	}
}
