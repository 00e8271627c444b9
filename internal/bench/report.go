package bench

import (
	"math"
	"slices"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
)

// Report is a benchmark that has succeeded; one that failed has none.
type Report struct {
	Name     string    `json:"name"` // of the benchmark, such as "io easy"
	Time     time.Time `json:"time"` // when it began
	Seconds  float64   `json:"seconds"`
	Results  []Result  `json:"results"`
	Limits   []Limit   `json:"limits"`
	Settings []Setting `json:"settings"`
	Target   Target    `json:"target"`
	Machine  Machine   `json:"machine"`
	Series   []Series  `json:"series,omitempty"`
}

// Series is what the cluster's metrics store has of the time of the run.
type Series struct {
	Name   string       `json:"name"`
	Unit   string       `json:"unit"`
	Points [][2]float64 `json:"points"` // seconds since the run began, and the value
}

// Result is one figure: the median of all repetitions.
type Result struct {
	Name    string    `json:"name"`
	Value   float64   `json:"value"`
	Unit    string    `json:"unit"`
	Limit   *float64  `json:"limit"`              // what the machine itself can do, in the same unit; null where nothing compares
	Share   *float64  `json:"share"`              // Value of Limit
	LimitBy string    `json:"limit_by,omitempty"` // name of the limit
	Samples []float64 `json:"samples"`            // of each repetition
	Ops     int64     `json:"ops"`                // in all repetitions
	Latency *Latency  `json:"latency,omitempty"`
}

// Latency tells how long single operations took, in microseconds.
type Latency struct {
	P50  float64 `json:"p50_us"`
	P99  float64 `json:"p99_us"`
	P999 float64 `json:"p999_us"`
	Max  float64 `json:"max_us"`
}

// Setting is something that the user chose.
type Setting struct {
	Name  string `json:"name"`
	Value string `json:"value"`
}

// Machine is where the benchmark ran.
type Machine struct {
	Host       string  `json:"host"`
	Kernel     string  `json:"kernel"`
	Processors int     `json:"processors"`
	Load       float64 `json:"load"` // of the last minute, before the run
	Version    string  `json:"version"`
}

func median(samples []float64) float64 {
	s := slices.Sorted(slices.Values(samples))
	if len(s) == 0 {
		return math.NaN()
	}
	return (s[(len(s)-1)/2] + s[len(s)/2]) / 2
}

func latencyOf(h *hdrhistogram.Histogram) *Latency {
	if h.TotalCount() == 0 {
		return nil
	}
	us := func(ns int64) float64 { return float64(ns) / 1000 }
	return &Latency{
		P50: us(h.ValueAtPercentile(50)), P99: us(h.ValueAtPercentile(99)), P999: us(h.ValueAtPercentile(99.9)), Max: us(h.Max()),
	}
}

// newResult makes a figure of the totals of all repetitions.
func newResult(name, unit string, runs []*total, limits []Limit, limit string) Result {
	r := Result{Name: name, Unit: unit}
	all := newHistogram()
	for _, t := range runs {
		value := float64(t.ops) / t.seconds
		if unit == MiBps {
			value = float64(t.bytes) / t.seconds / (1 << 20)
		}
		r.Samples = append(r.Samples, value)
		r.Ops += t.ops
		all.Merge(t.latency)
	}
	r.Value, r.Latency = median(r.Samples), latencyOf(all)
	for _, l := range limits {
		if l.Name == limit && l.Unit == unit && l.Value > 0 {
			share := r.Value / l.Value
			r.Limit, r.Share, r.LimitBy = &l.Value, &share, l.Name
		}
	}
	return r
}
