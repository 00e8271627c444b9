package store

import (
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/prompb"
)

// TestKillLosesNothingAccepted kills a store while two writers write, and counts what it accepted after it was opened again.
func TestKillLosesNothingAccepted(t *testing.T) {
	dir := t.TempDir()
	addr, kill := startChild(t, dir)
	child := &testStore{t: t, url: addr}
	begin := time.Now().Add(-2 * time.Minute).UnixMilli() // so that the last sample is of the past too
	accepted := make([]atomic.Int64, 2)
	var writers sync.WaitGroup
	for w := range accepted {
		writers.Go(func() {
			for i := range 100_000 {
				req := &prompb.WriteRequest{Timeseries: []prompb.TimeSeries{series("w"+strconv.Itoa(w), begin+int64(i), float64(i))}}
				if code, err := child.tryWrite1(req); err != nil {
					return
				} else if code != http.StatusNoContent {
					t.Errorf("write %d: status %d", i, code)
					return
				}
				accepted[w].Store(int64(i) + 1)
			}
		})
	}
	child.until(func() bool { return accepted[0].Load() > 10 && accepted[1].Load() > 10 })
	kill()
	writers.Wait()

	s := open(t, Config{Dir: dir})
	for w := range accepted {
		got, _ := strconv.ParseInt(s.value("count_over_time(w"+strconv.Itoa(w)+"[1h])"), 10, 64)
		if n := accepted[w].Load(); got < n || got > n+1 { // one write was on its way
			t.Errorf("writer %d: %d samples accepted, %d found", w, n, got)
		}
	}
}

// TestCleanRestart checks that everything that a store knows is there after it was closed, whether that is in blocks or not.
func TestCleanRestart(t *testing.T) {
	t.Run("journal", func(t *testing.T) { testCleanRestart(t, 1<<20) })
	t.Run("blocks", func(t *testing.T) { testCleanRestart(t, 1) })
}

func testCleanRestart(t *testing.T, settleBytes int64) {
	dir := t.TempDir()
	st, err := Open(Config{Dir: dir, settleBytes: settleBytes})
	if err != nil {
		t.Fatal(err)
	}
	srv := serveOnly(t, st)
	req := &prompb.WriteRequest{
		Timeseries: []prompb.TimeSeries{series("a", time.Now().UnixMilli(), 7)},
		Metadata:   []prompb.MetricMetadata{{Type: prompb.MetricMetadata_GAUGE, MetricFamilyName: "a", Help: "All <a>."}},
	}
	if code, body := srv.write1(req); code != http.StatusNoContent {
		t.Fatalf("write: %d %s", code, body)
	}
	if err := st.Close(); err != nil {
		t.Fatal(err)
	}
	if code, _ := srv.write1(req); code != http.StatusServiceUnavailable {
		t.Errorf("write to a closed store: %d, want 503", code)
	}
	s := open(t, Config{Dir: dir})
	if left := s.journal.Bytes() > 0; left != (settleBytes > 1) {
		t.Errorf("the journal has %d bytes", s.journal.Bytes())
	}
	if got := s.value("a"); got != "7" {
		t.Errorf("a = %s, want 7", got)
	}
	if got, want := s.get("metadata", url.Values{"metric": {"a"}}), `{"a":[{"type":"gauge","help":"All \u003ca\u003e.","unit":""}]}`; got != want {
		t.Errorf("metadata %s, want %s", got, want)
	}
}

// TestDatabaseThatPanicsIsClosed takes away the directory that chunks are written to. The process must go on.
func TestDatabaseThatPanicsIsClosed(t *testing.T) {
	dir := t.TempDir()
	addr, _ := startChild(t, dir)
	child := &testStore{t: t, url: addr}
	if err := os.RemoveAll(filepath.Join(dir, "chunks_head")); err != nil {
		t.Fatal(err)
	}
	many := series("a", 0, 0)
	many.Samples = nil
	begin := time.Now().Add(-time.Hour).UnixMilli()
	for i := range int64(1000) {
		many.Samples = append(many.Samples, prompb.Sample{Timestamp: begin + i, Value: float64(i * i)})
	}
	child.write1(&prompb.WriteRequest{Timeseries: []prompb.TimeSeries{many}})
	child.until(func() bool {
		code, body := child.write1(&prompb.WriteRequest{})
		return code == 503 && strings.Contains(body, "the metrics store failed")
	})
}
