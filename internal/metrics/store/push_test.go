package store

import (
	"context"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap/zaptest"

	"github.com/benchfs/benchfs/internal/stats/metrics"
	"github.com/benchfs/benchfs/internal/stats/push"
)

// never is an interval that does not elapse during a test, even with jitter.
const never = time.Duration(1<<63 - 1)

// startPusher pushes reg to the given stores until the test ends.
func startPusher(t *testing.T, reg prometheus.Gatherer, dir string, urls ...string) *push.Pusher {
	t.Helper()
	for i := range urls {
		urls[i] += "/api/v1/write"
	}
	p := push.NewPusher(push.Config{
		Registry: reg, URLs: func() []string { return urls }, Interval: never, Dir: dir,
		Labels: map[string]string{"instance": "node0", "job": "benchfs"}, Log: zaptest.NewLogger(t),
	})
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error)
	go func() { done <- p.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
	return p
}

func flush(t *testing.T, p *push.Pusher) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	if err := p.Flush(ctx); err != nil {
		t.Fatal(err)
	}
}

func TestPushedCountsAreExact(t *testing.T) {
	s := open(t, Config{})
	reg := metrics.NewRegistry("node0", "v1")
	ops := metrics.NewCounterVec(prometheus.Opts{Name: "ops_total", Help: "Operations."}, "code")
	latency := metrics.NewHistogramVec(metrics.HistogramOpts{Name: "op_seconds", Help: "Time."}, "op")
	reg.MustRegister(ops, latency)
	p := startPusher(t, reg, t.TempDir(), s.url)
	for range 12345 {
		ops.With("ok").Inc()
		latency.With("read").Observe(int64(time.Millisecond))
	}
	flush(t, p)
	for query, want := range map[string]string{
		`ops_total{code="ok",instance="node0",job="benchfs"}`: "12345",
		`op_seconds_count{op="read"}`:                         "12345",
		`histogram_count(op_seconds)`:                         "12345",
		`op_seconds_bucket{le="+Inf"}`:                        "12345",
		`benchfs_build_info{version="v1"}`:                    "1",
	} {
		if got := s.value(query); got != want {
			t.Errorf("%s = %s, want %s", query, got, want)
		}
	}
}

// TestStoreOutageLeavesNoGap closes a store and later reopens it at the same address.
func TestStoreOutageLeavesNoGap(t *testing.T) {
	dir := t.TempDir()
	var now atomic.Pointer[http.Handler]
	srv := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		(*now.Load()).ServeHTTP(w, r)
	}))
	t.Cleanup(srv.Close)
	up := func() *Store {
		s, err := Open(Config{Dir: dir})
		if err != nil {
			t.Fatal(err)
		}
		h := s.Handler()
		now.Store(&h)
		return s
	}
	first, second := up(), (*Store)(nil)
	t.Cleanup(func() { // after the pusher's last batch
		if err := second.Close(); err != nil {
			t.Error(err)
		}
	})
	n, reg := 0.0, prometheus.NewRegistry()
	reg.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "n"}, func() float64 {
		n++
		return n
	}))
	p := startPusher(t, reg, t.TempDir(), srv.URL)
	flush(t, p)
	if err := first.Close(); err != nil {
		t.Fatal(err)
	}
	for range 5 {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
		if err := p.Flush(ctx); err == nil {
			t.Error("closed store accepted a batch")
		}
		cancel()
	}
	second = up()
	flush(t, p)
	s := &testStore{second, t, srv.URL}
	for query, want := range map[string]string{"count_over_time(n[5m])": "8", "sum_over_time(n[5m])": "36"} {
		if got := s.value(query); got != want {
			t.Errorf("%s = %s, want %s", query, got, want)
		}
	}
}
