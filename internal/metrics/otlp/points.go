package otlp

import (
	"maps"
	"math"
	"strconv"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/value"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"
	commonpb "go.opentelemetry.io/proto/otlp/common/v1"
	metricspb "go.opentelemetry.io/proto/otlp/metrics/v1"
)

// minZeroThreshold is the zero bucket width that Prometheus assigns to an exponential histogram that has none.
const minZeroThreshold = 1e-128

// dataPoint is implemented by all OTLP data point messages.
type dataPoint interface {
	GetAttributes() []*commonpb.KeyValue
	GetStartTimeUnixNano() uint64
	GetTimeUnixNano() uint64
	GetFlags() uint32
}

// point holds the fields common to all data points.
type point struct {
	attributes map[string]string
	start, at  int64 // Unix milliseconds
	stale      bool  // no recorded value; becomes a staleness marker
}

// convertPoints calls convert with each data point and its common fields.
func convertPoints[P dataPoint](points []P, convert func(point, P) error) error {
	for _, dp := range points {
		attributes, err := convertAttributes(dp.GetAttributes())
		if err != nil {
			return err
		}
		p := point{
			attributes: attributes,
			start:      int64(dp.GetStartTimeUnixNano() / 1e6),
			at:         int64(dp.GetTimeUnixNano() / 1e6),
			stale:      dp.GetFlags()&uint32(metricspb.DataPointFlags_DATA_POINT_FLAGS_NO_RECORDED_VALUE_MASK) != 0,
		}
		if err := convert(p, dp); err != nil {
			return err
		}
	}
	return nil
}

func (p point) sample(v float64) writev2.Sample {
	if p.stale {
		v = math.Float64frombits(value.StaleNaN)
	}
	return writev2.Sample{Value: v, Timestamp: p.at, StartTimestamp: p.start}
}

// attributesWith returns a copy of the attributes with one numeric attribute set.
func (p point) attributesWith(name string, v float64) map[string]string {
	attributes := maps.Clone(p.attributes)
	attributes[name] = strconv.FormatFloat(v, 'f', -1, 64)
	return attributes
}

func (c *conversion) convertNumber(p point, dp *metricspb.NumberDataPoint) error {
	v := dp.GetAsDouble()
	if i, ok := dp.Value.(*metricspb.NumberDataPoint_AsInt); ok {
		v = float64(i.AsInt)
	}
	return c.addSample("", p.attributes, p.sample(v))
}

// convertHistogram produces the series of a classic histogram.
func (c *conversion) convertHistogram(p point, dp *metricspb.HistogramDataPoint) error {
	var cumulative uint64
	for i, bound := range dp.ExplicitBounds {
		if math.IsInf(bound, 1) {
			break // some senders list this bound, which is added below in any case
		}
		if i < len(dp.BucketCounts) {
			cumulative += dp.BucketCounts[i]
		}
		if err := c.addSample("_bucket", p.attributesWith("le", bound), p.sample(float64(cumulative))); err != nil {
			return err
		}
	}
	if err := c.addSample("_bucket", p.attributesWith("le", math.Inf(1)), p.sample(float64(dp.Count))); err != nil {
		return err
	}
	return c.addTotals(p, dp.Count, dp.Sum)
}

func (c *conversion) convertSummary(p point, dp *metricspb.SummaryDataPoint) error {
	for _, q := range dp.QuantileValues {
		if err := c.addSample("", p.attributesWith("quantile", q.Quantile), p.sample(q.Value)); err != nil {
			return err
		}
	}
	return c.addTotals(p, dp.Count, &dp.Sum)
}

// addTotals adds the _count series and, unless sum is nil, the _sum series.
func (c *conversion) addTotals(p point, count uint64, sum *float64) error {
	if sum != nil {
		if err := c.addSample("_sum", p.attributes, p.sample(*sum)); err != nil {
			return err
		}
	}
	return c.addSample("_count", p.attributes, p.sample(float64(count)))
}

// convertExponential produces a native histogram.
func (c *conversion) convertExponential(p point, dp *metricspb.ExponentialHistogramDataPoint) error {
	if dp.Scale < histogram.ExponentialSchemaMin {
		c.dropMetric(c.name, "buckets are too coarse for a native histogram")
		return nil
	}
	h := writev2.Histogram{
		Count:          &writev2.Histogram_CountInt{CountInt: dp.Count},
		Sum:            p.sample(dp.GetSum()).Value,
		Schema:         dp.Scale,
		ZeroCount:      &writev2.Histogram_ZeroCountInt{ZeroCountInt: dp.ZeroCount},
		ZeroThreshold:  max(dp.ZeroThreshold, minZeroThreshold),
		Timestamp:      p.at,
		StartTimestamp: p.start,
	}
	h.PositiveSpans, h.PositiveDeltas = convertBuckets(dp.Positive)
	h.NegativeSpans, h.NegativeDeltas = convertBuckets(dp.Negative)
	return c.addSeries("", p.attributes, p.at, writev2.TimeSeries{Histograms: []writev2.Histogram{h}})
}

// convertBuckets delta-encodes one side of an exponential histogram. OTLP indexes a bucket by its
// lower bound and Prometheus by its upper bound, so the offset increases by one.
func convertBuckets(b *metricspb.ExponentialHistogramDataPoint_Buckets) ([]writev2.BucketSpan, []int64) {
	if len(b.GetBucketCounts()) == 0 {
		return nil, nil
	}
	deltas := make([]int64, len(b.BucketCounts))
	previous := int64(0)
	for i, n := range b.BucketCounts {
		deltas[i] = int64(n) - previous
		previous = int64(n)
	}
	return []writev2.BucketSpan{{Offset: b.Offset + 1, Length: uint32(len(deltas))}}, deltas
}
