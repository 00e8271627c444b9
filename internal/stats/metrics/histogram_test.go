package metrics

import (
	"math"
	"math/rand/v2"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
)

// Checks values on both sides of each bucket boundary against the native histogram definition.
func TestBucketKey(t *testing.T) {
	for i := -120; i <= 252; i++ {
		bound := math.Exp2(float64(i) / perPow2)
		for _, tt := range []struct {
			v    float64
			want int
		}{{bound * (1 - 1e-12), i}, {bound * (1 + 1e-12), i + 1}} {
			if got := bucketKey(tt.v); got != tt.want {
				t.Fatalf("bucketKey(%g) = %d, want %d", tt.v, got, tt.want)
			}
		}
	}
	if got := bucketKey(1); got != 0 {
		t.Errorf("bucketKey(1) = %d, want 0", got)
	}
}

func TestHistogramCountsEveryObservation(t *testing.T) {
	for _, tt := range []struct {
		name string
		unit Unit
		in   []int64
	}{
		{
			"seconds", Seconds,
			[]int64{0, 1, 999, int64(time.Microsecond), int64(time.Millisecond), int64(time.Hour), math.MaxInt64 / 8},
		},
		{"bytes", Bytes, []int64{-1, 0, 1, 4096, 4097, 1 << 20, 1 << 40, math.MaxInt64 / 8}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			h := NewHistogramVec(HistogramOpts{Name: "h", Help: "h", Unit: tt.unit}).With()
			var sum float64
			for _, v := range tt.in {
				h.Observe(v)
				sum += float64(max(v, 0)) * scale[tt.unit].factor
			}
			got := read(t, h).GetHistogram()
			if got.GetSampleCount() != uint64(len(tt.in)) || math.Abs(got.GetSampleSum()/sum-1) > 1e-9 {
				t.Errorf("count %d, sum %g, want %d, %g", got.GetSampleCount(), got.GetSampleSum(), len(tt.in), sum)
			}
			if n := nativeCount(got); n != uint64(len(tt.in)) {
				t.Errorf("native buckets hold %d observations, want %d", n, len(tt.in))
			}
			for _, b := range got.GetBucket() {
				want := uint64(0)
				for _, v := range tt.in {
					if float64(v)*scale[tt.unit].factor <= b.GetUpperBound() {
						want++
					}
				}
				if b.GetCumulativeCount() != want {
					t.Errorf("le=%g: %d, want %d", b.GetUpperBound(), b.GetCumulativeCount(), want)
				}
			}
		})
	}
}

func nativeCount(h *dto.Histogram) uint64 {
	sum, bucket := h.GetZeroCount(), int64(0)
	for _, d := range h.GetPositiveDelta() {
		bucket += d
		sum += uint64(bucket)
	}
	return sum
}

func read(t *testing.T, m prometheus.Metric) *dto.Metric {
	t.Helper()
	var out dto.Metric
	if err := m.Write(&out); err != nil {
		t.Fatal(err)
	}
	return &out
}

func TestInstrumentsAllocateNothing(t *testing.T) {
	c := NewCounterVec(prometheus.Opts{Name: "c"}, "code").With("ok")
	h := NewHistogramVec(HistogramOpts{Name: "h"}, "code").With("ok")
	if n := testing.AllocsPerRun(100, func() {
		c.Inc()
		h.Observe(12345)
	}); n != 0 {
		t.Errorf("Inc and Observe made %g allocations, want 0", n)
	}
}

func TestRegistry(t *testing.T) {
	reg := NewRegistry("node0", "v1")
	c := NewCounterVec(prometheus.Opts{Name: "c", Help: "c"}, "code")
	h := NewHistogramVec(HistogramOpts{Name: "h", Help: "h"}, "code")
	reg.MustRegister(c, h)
	done := make(chan struct{})
	for range 4 {
		go func() {
			defer func() { done <- struct{}{} }()
			for range 1000 {
				c.With("ok").Inc()
				h.With("ok").Observe(1)
			}
		}()
	}
	for range 4 {
		if _, err := reg.Gather(); err != nil {
			t.Error(err)
		}
		<-done
	}
	if got := read(t, c.With("ok")).GetCounter().GetValue(); got != 4000 {
		t.Errorf("counted %g, want 4000", got)
	}
	if got := read(t, h.With("ok")).GetHistogram().GetSampleCount(); got != 4000 {
		t.Errorf("observed %d, want 4000", got)
	}
}

// BenchmarkInstruments compares the hot path with client_golang and a plain atomic. cpu-ns/op is
// the total CPU time, which is more reliable than wall time on a busy machine.
func BenchmarkInstruments(b *testing.B) {
	var bare atomic.Uint64
	counter, histogram := NewCounterVec(prometheus.Opts{Name: "c"}).With(),
		NewHistogramVec(HistogramOpts{Name: "h"}).With()
	theirCounter := prometheus.NewCounter(prometheus.CounterOpts{Name: "c"})
	theirHistogram := prometheus.NewHistogram(prometheus.HistogramOpts{
		Name: "h", Buckets: prometheus.ExponentialBuckets(1e-6, 2, 26),
	})
	for _, bb := range []struct {
		name string
		do   func(int64)
	}{
		{"counter/atomic", func(int64) { bare.Add(1) }},
		{"counter/own", func(int64) { counter.Inc() }},
		{"counter/client_golang", func(int64) { theirCounter.Inc() }},
		{"histogram/own", histogram.Observe},
		{"histogram/client_golang", func(v int64) { theirHistogram.Observe(float64(v) / 1e9) }},
		{"clock", func(int64) { time.Since(time.Now()) }},
	} {
		b.Run(bb.name, func(b *testing.B) {
			b.ReportAllocs()
			before := cpuTime()
			b.RunParallel(func(pb *testing.PB) {
				v := rand.Int64N(1e6)
				for pb.Next() {
					bb.do(v)
					v = (v*5 + 1) & 0xfffff
				}
			})
			b.ReportMetric(float64(cpuTime()-before)/float64(b.N), "cpu-ns/op")
		})
	}
}

func cpuTime() time.Duration {
	var u syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &u) // cannot fail for this process
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}
