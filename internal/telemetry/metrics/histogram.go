package metrics

import (
	"math"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
	"google.golang.org/protobuf/types/known/timestamppb"
)

// Unit says what is observed, and in which unit it is shown.
type Unit int

const (
	Seconds Unit = iota // observed in nanoseconds
	Bytes               // observed in bytes
)

// A histogram has four buckets for each power of two, which are those of a native histogram of schema 2: a quantile is at
// most a tenth off. The buckets cover every positive int64 in either unit. Readers that know only classic buckets get one
// for each power of two in the unit's usual range.
const (
	schema  = 2
	perPow2 = 1 << schema
	buckets = 64 * perPow2
)

// scale holds what differs between units: the factor to the unit shown, the key of the first bucket, and the
// powers of two of the first and last classic bucket.
var scale = [...]struct {
	factor      float64
	base        int
	first, last int
}{
	Seconds: {1e-9, -30 * perPow2, -20, 5}, // 1 µs to 32 s
	Bytes:   {1, 0, 9, 27},                 // 512 B to 128 MiB
}

// quarter holds the mantissas of 2^(1/4), 2^(2/4) and 2^(3/4).
var quarter = func() (m [perPow2 - 1]uint64) {
	for i := range m {
		m[i] = math.Float64bits(math.Exp2(float64(i+1)/perPow2)) & mantissa
	}
	return m
}()

const mantissa = 1<<52 - 1

// key returns the number of the native bucket that holds v > 0: the i with 2^((i-1)/4) < v <= 2^(i/4).
func key(v float64) int {
	b := math.Float64bits(v)
	m := b & mantissa
	sub := -m>>63 + (quarter[0]-m)>>63 + (quarter[1]-m)>>63 + (quarter[2]-m)>>63
	return (int(b>>52)-1023)*perPow2 + int(sub)
}

// HistogramOpts names a set of histograms.
type HistogramOpts struct {
	Name, Help string
	Unit       Unit
}

// HistogramVec is a set of histograms that differ in their label values.
type HistogramVec struct{ vec[*Histogram] }

// NewHistogramVec returns a set of histograms to be registered.
func NewHistogramVec(opts HistogramOpts, labels ...string) *HistogramVec {
	desc := prometheus.NewDesc(opts.Name, opts.Help, labels, nil)
	return &HistogramVec{newVec(desc, func(values []string) *Histogram {
		return &Histogram{
			unit: opts.Unit, factor: scale[opts.Unit].factor, base: scale[opts.Unit].base, parts: make([]part, shards),
			desc: desc, labels: prometheus.MakeLabelPairs(desc, values), made: timestamppb.Now(),
		}
	})}
}

// Histogram counts observations by size.
type Histogram struct {
	parts  []part
	factor float64
	base   int
	unit   Unit
	desc   *prometheus.Desc
	labels []*dto.LabelPair
	made   *timestamppb.Timestamp
}

// part is one shard of a histogram.
type part struct {
	sum    atomic.Int64 // in the unit observed
	zeros  atomic.Uint64
	counts [buckets]atomic.Uint64
	_      [112]byte
}

// Observe counts v, in nanoseconds or bytes. What is below zero counts as zero.
func (h *Histogram) Observe(v int64) {
	p := &h.parts[Shard(len(h.parts))]
	if v <= 0 {
		p.zeros.Add(1)
		return
	}
	p.counts[uint(key(float64(v)*h.factor)-h.base)%buckets].Add(1)
	p.sum.Add(v)
}

// Desc implements prometheus.Metric.
func (h *Histogram) Desc() *prometheus.Desc { return h.desc }

// Write implements prometheus.Metric.
func (h *Histogram) Write(out *dto.Metric) error {
	var counts [buckets]uint64
	var zeros, total uint64
	var sum float64
	for i := range h.parts {
		p := &h.parts[i]
		zeros += p.zeros.Load()
		sum += float64(p.sum.Load())
		for j := range counts {
			counts[j] += p.counts[j].Load()
		}
	}
	for _, n := range counts {
		total += n
	}
	total += zeros
	sum *= h.factor
	out.Label = h.labels
	out.Histogram = &dto.Histogram{SampleCount: &total, SampleSum: &sum, CreatedTimestamp: h.made}
	h.writeClassic(out.Histogram, &counts, zeros)
	h.writeNative(out.Histogram, &counts, zeros)
	return nil
}

func (h *Histogram) writeClassic(out *dto.Histogram, counts *[buckets]uint64, below uint64) {
	next := 0
	for pow := scale[h.unit].first; pow <= scale[h.unit].last; pow++ {
		for ; next+h.base <= pow*perPow2; next++ {
			below += counts[next]
		}
		n, bound := below, math.Ldexp(1, pow)
		out.Bucket = append(out.Bucket, &dto.Bucket{CumulativeCount: &n, UpperBound: &bound})
	}
}

// writeNative writes the buckets as one run from the first to the last that counted something.
func (h *Histogram) writeNative(out *dto.Histogram, counts *[buckets]uint64, zeros uint64) {
	first, last := 0, len(counts)
	for first < last && counts[first] == 0 {
		first++
	}
	for last > first && counts[last-1] == 0 {
		last--
	}
	offset, length := int32(first+h.base), uint32(last-first)
	if length == 0 {
		offset = 0 // an empty span marks an empty histogram as native
	}
	factor, threshold := int32(schema), prometheus.DefNativeHistogramZeroThreshold
	out.Schema, out.ZeroThreshold, out.ZeroCount = &factor, &threshold, &zeros
	out.PositiveSpan = []*dto.BucketSpan{{Offset: &offset, Length: &length}}
	before := uint64(0)
	for _, n := range counts[first:last] {
		out.PositiveDelta = append(out.PositiveDelta, int64(n-before))
		before = n
	}
}
