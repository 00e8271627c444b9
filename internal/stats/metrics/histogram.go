package metrics

import (
	"math"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
	"google.golang.org/protobuf/types/known/timestamppb"
)

// Unit is the unit in which a histogram is exported.
type Unit int

const (
	Seconds Unit = iota // observed in nanoseconds
	Bytes               // observed in bytes
)

// Histograms use the buckets of Prometheus native histogram schema 2: four per power of two, for a
// quantile error of at most 10%. They cover every positive int64 in either unit. Classic buckets
// are exported too, one per power of two in the unit's typical range.
const (
	schema     = 2
	perPow2    = 1 << schema
	numBuckets = 64 * perPow2
)

// scale holds, for each unit, the conversion factor to the exported unit, the key of the first
// bucket, and the base-2 exponents of the first and last classic buckets.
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
		m[i] = math.Float64bits(math.Exp2(float64(i+1)/perPow2)) & mantissaMask
	}
	return m
}()

const mantissaMask = 1<<52 - 1

// bucketKey returns the native bucket index of v > 0: the i with 2^((i-1)/4) < v <= 2^(i/4).
func bucketKey(v float64) int {
	// This avoids a logarithm and branches. The exponent gives the power of two. Each subtraction wraps around, and
	// so sets the top bit, exactly if the mantissa is above that boundary.
	b := math.Float64bits(v)
	m := b & mantissaMask
	sub := -m>>63 + (quarter[0]-m)>>63 + (quarter[1]-m)>>63 + (quarter[2]-m)>>63
	return (int(b>>52)-1023)*perPow2 + int(sub)
}

// HistogramOpts configures a [HistogramVec].
type HistogramOpts struct {
	Name, Help string
	Unit       Unit
}

// HistogramVec is a family of histograms partitioned by label values.
type HistogramVec struct{ vec[*Histogram] }

// NewHistogramVec returns an unregistered histogram family.
func NewHistogramVec(opts HistogramOpts, labels ...string) *HistogramVec {
	desc := prometheus.NewDesc(opts.Name, opts.Help, labels, nil)
	return &HistogramVec{newVec(desc, func(values []string) *Histogram {
		return &Histogram{
			unit: opts.Unit, factor: scale[opts.Unit].factor, base: scale[opts.Unit].base,
			shards: make([]histogramShard, shards),
			desc:   desc, labels: prometheus.MakeLabelPairs(desc, values), created: timestamppb.Now(),
		}
	})}
}

// Histogram is a lock-free histogram with exponential buckets, sharded per CPU.
type Histogram struct {
	shards  []histogramShard
	factor  float64
	base    int
	unit    Unit
	desc    *prometheus.Desc
	labels  []*dto.LabelPair
	created *timestamppb.Timestamp
}

// histogramShard is padded to avoid false sharing.
type histogramShard struct {
	sum    atomic.Int64 // nanoseconds or bytes
	zeros  atomic.Uint64
	counts [numBuckets]atomic.Uint64
	_      [112]byte
}

// Observe records v, in nanoseconds or bytes. Negative values count as zero.
func (h *Histogram) Observe(v int64) {
	p := &h.shards[Shard(len(h.shards))]
	if v <= 0 {
		p.zeros.Add(1)
		return
	}
	p.counts[uint(bucketKey(float64(v)*h.factor)-h.base)%numBuckets].Add(1)
	p.sum.Add(v)
}

// Desc implements prometheus.Metric.
func (h *Histogram) Desc() *prometheus.Desc { return h.desc }

// Write implements prometheus.Metric.
func (h *Histogram) Write(out *dto.Metric) error {
	var counts [numBuckets]uint64
	var zeros, total uint64
	var sum float64
	for i := range h.shards {
		p := &h.shards[i]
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
	out.Histogram = &dto.Histogram{SampleCount: &total, SampleSum: &sum, CreatedTimestamp: h.created}
	h.writeClassic(out.Histogram, &counts, zeros)
	h.writeNative(out.Histogram, &counts, zeros)
	return nil
}

func (h *Histogram) writeClassic(out *dto.Histogram, counts *[numBuckets]uint64, cumulative uint64) {
	next := 0
	for pow := scale[h.unit].first; pow <= scale[h.unit].last; pow++ {
		for ; next+h.base <= pow*perPow2; next++ {
			cumulative += counts[next]
		}
		n := cumulative
		bound := math.Ldexp(1, pow)
		out.Bucket = append(out.Bucket, &dto.Bucket{CumulativeCount: &n, UpperBound: &bound})
	}
}

// writeNative encodes a single span from the first to the last non-empty bucket.
func (h *Histogram) writeNative(out *dto.Histogram, counts *[numBuckets]uint64, zeros uint64) {
	first := 0
	last := len(counts)
	for first < last && counts[first] == 0 {
		first++
	}
	for last > first && counts[last-1] == 0 {
		last--
	}
	offset := int32(first + h.base)
	length := uint32(last - first)
	if length == 0 {
		offset = 0 // an empty span marks an empty histogram as native
	}
	out.Schema = new(int32(schema))
	out.ZeroCount = &zeros
	out.ZeroThreshold = new(prometheus.DefNativeHistogramZeroThreshold)
	out.PositiveSpan = []*dto.BucketSpan{{Offset: &offset, Length: &length}}
	before := uint64(0)
	for _, n := range counts[first:last] {
		out.PositiveDelta = append(out.PositiveDelta, int64(n-before))
		before = n
	}
}
