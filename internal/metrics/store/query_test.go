package store

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/promql"
)

// TestSplitQueryMatchesUnsplit compares range query results with and without splitting.
func TestSplitQueryMatchesUnsplit(t *testing.T) {
	dir := t.TempDir()
	const begin = 1_700_000_000_000
	var want []string
	for _, steps := range []int{1 << 30, 2} {
		s := open(t, Config{Dir: dir, OutOfOrder: -1, splitSteps: steps})
		if want == nil {
			early, late, all := series("early", begin, 1), series("late", begin+400_000, 1),
				series("all_total", begin, 0)
			for i := range int64(600) {
				all.Samples = append(all.Samples,
					prompb.Sample{Timestamp: begin + i*1000 + 1, Value: float64(i * i % 1000)})
			}
			if code, body := s.write1(&prompb.WriteRequest{
				Timeseries: []prompb.TimeSeries{early, late, all},
			}); code != 204 {
				t.Fatalf("%d %s", code, body)
			}
		}
		var got []string
		for _, query := range []string{
			"{job='test'}", "rate(all_total[1m])", "sum_over_time(all_total[2m:7s])",
			"quantile_over_time(2,all_total[1m])", "start()",
		} {
			got = append(got,
				s.call(http.MethodGet, "query_range", "start=1700000000&end=1700000600&step=3&query="+query))
		}
		if want == nil {
			want = got
		}
		for i := range want {
			if got[i] != want[i] {
				t.Errorf("split   %s\nunsplit %s", got[i], want[i])
			}
		}
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

// scriptedPart is a part of a split query that fails with err, or else runs until it is canceled.
type scriptedPart struct {
	promql.Query
	err error
}

func (p scriptedPart) Exec(ctx context.Context) *promql.Result {
	if p.err != nil {
		return &promql.Result{Err: p.err}
	}
	<-ctx.Done()
	return &promql.Result{Err: ctx.Err()}
}

func TestFailedPartStopsSplitQuery(t *testing.T) {
	// A part that is never canceled is a deadlock, which synctest reports.
	synctest.Test(t, func(t *testing.T) {
		want := errors.New("corrupt chunk")
		q := splitQuery{parts: []promql.Query{scriptedPart{}, scriptedPart{err: want}, scriptedPart{}}}
		if got := q.Exec(t.Context()).Err; got != want {
			t.Errorf("error %v, want %v", got, want)
		}
	})
}

// TestResponseSizeLimit requests results above and below MaxResponseBytes.
func TestResponseSizeLimit(t *testing.T) {
	s := open(t, Config{MaxResponseBytes: 1000})
	for path, form := range map[string]string{
		"query_range": "start=0&end=200&step=1&query=vector(1)",
		"query":       `query=label_replace(vector(1),"a","` + strings.Repeat("x", 1000) + `","","")`,
	} {
		if got := s.call(http.MethodGet, path, form); !strings.Contains(got, "exceeds 1000 bytes") {
			t.Errorf("%s returned %s", path, got)
		}
	}
	if got := s.call(http.MethodGet, "query_range", "start=0&end=10&step=1&query=vector(1)"); !strings.Contains(got,
		"success") {
		t.Errorf("response within the limit: %s", got)
	}
}

// TestCancelledQueryStops cancels a query that would run for minutes and checks that it releases
// the only query slot.
func TestCancelledQueryStops(t *testing.T) {
	terms := strings.Repeat("count_over_time(vector(1)[1d:1s])*", 400) // cancellation is checked between series
	s := open(t, Config{MaxQueries: 1, maxSubquerySteps: 1e9})
	ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet,
		s.url+"/api/v1/query_range?start=1e9&end=1000010000&step=1&query="+terms+"1", nil)
	if err != nil {
		t.Fatal(err)
	}
	if resp, err := http.DefaultClient.Do(req); err == nil {
		t.Fatalf("query finished before it was canceled: %s", resp.Status)
	}
	if got := s.call(http.MethodGet, "query", "query=1&timeout=20"); !strings.Contains(got, "success") {
		t.Errorf("canceled query still holds the slot: %s", got)
	}
}

func TestDependsOnRange(t *testing.T) {
	for query, want := range map[string]bool{
		"x @ end()":             true,
		"x @ END()":             true,
		"x @ Start # why\n ()":  true,
		"x @ end(# why\n)":      true,
		`x{a="#"}[step ( )]`:    true,
		"rate(start_total[1m])": false,
	} {
		if got := dependsOnRange(query); got != want {
			t.Errorf("dependsOnRange(%q) = %v, want %v", query, got, want)
		}
	}
}
