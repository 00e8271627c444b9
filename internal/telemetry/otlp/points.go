package otlp

import (
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"math"
	"strconv"
	"strings"

	"github.com/prometheus/prometheus/model/value"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"

	"github.com/benchfs/benchfs/internal/telemetry/internal/protobuf"
)

// point is what all data points have in common.
type point struct {
	attributes map[string]string
	start, at  int64 // milliseconds
	stale      bool  // there is no value any more
}

// common reads a field that all data points have: the number of the field with the attributes differs, and so does that of
// the flags.
func (p *point) common(f protobuf.Field, attributes, flags int32) error {
	switch f.Num {
	case attributes:
		if p.attributes == nil {
			p.attributes = map[string]string{}
		}
		return attribute(f.Bytes, p.attributes)
	case 2:
		p.start = int64(f.Value / 1e6)
	case 3:
		p.at = int64(f.Value / 1e6)
	case flags:
		p.stale = f.Value&1 != 0
	}
	return nil
}

func (p *point) sample(v float64) writev2.Sample {
	if p.stale {
		v = math.Float64frombits(value.StaleNaN)
	}
	return writev2.Sample{Value: v, Timestamp: p.at, StartTimestamp: p.start}
}

// number converts a NumberDataPoint.
func (c *converter) number(b []byte) error {
	var p point
	var v float64
	err := protobuf.Walk(b, func(f protobuf.Field) error {
		switch f.Num {
		case 4:
			v = f.Float()
		case 6:
			v = float64(int64(f.Value))
		}
		return p.common(f, 7, 8)
	})
	if err != nil {
		return err
	}
	return c.add("", p.attributes, p.sample(v))
}

// histogram converts a HistogramDataPoint into classic series.
func (c *converter) histogram(b []byte) error {
	var p point
	var count, sum float64
	var counts, bounds []uint64
	hasSum := false
	err := protobuf.Walk(b, func(f protobuf.Field) error {
		switch f.Num {
		case 4:
			count = float64(f.Value)
		case 5:
			sum, hasSum = f.Float(), true
		case 6:
			counts = appendFixed(counts, f)
		case 7:
			bounds = appendFixed(bounds, f)
		}
		return p.common(f, 9, 10)
	})
	if err != nil {
		return err
	}
	below := uint64(0)
	for i, bound := range bounds {
		if i < len(counts) {
			below += counts[i]
		}
		if err := c.add("_bucket", p.with("le", strconv.FormatFloat(math.Float64frombits(bound), 'f', -1, 64)), p.sample(float64(below))); err != nil {
			return err
		}
	}
	if err := c.add("_bucket", p.with("le", "+Inf"), p.sample(count)); err != nil {
		return err
	}
	return c.totals(&p, count, sum, hasSum)
}

// with returns the attributes and one more.
func (p *point) with(name, v string) map[string]string {
	all := map[string]string{name: v}
	for k, v := range p.attributes {
		if k != name {
			all[k] = v
		}
	}
	return all
}

func (c *converter) totals(p *point, count, sum float64, hasSum bool) error {
	if hasSum {
		if err := c.add("_sum", p.attributes, p.sample(sum)); err != nil {
			return err
		}
	}
	return c.add("_count", p.attributes, p.sample(count))
}

// summary converts a SummaryDataPoint.
func (c *converter) summary(b []byte) error {
	var p point
	var count, sum float64
	var quantiles [][2]float64
	err := protobuf.Walk(b, func(f protobuf.Field) error {
		switch f.Num {
		case 4:
			count = float64(f.Value)
		case 5:
			sum = f.Float()
		case 6:
			var q [2]float64 // which, and its value
			quantiles = append(quantiles, q)
			return protobuf.Walk(f.Bytes, func(f protobuf.Field) error {
				if f.Num <= 2 {
					quantiles[len(quantiles)-1][f.Num-1] = f.Float()
				}
				return nil
			})
		}
		return p.common(f, 7, 8)
	})
	if err != nil {
		return err
	}
	for _, q := range quantiles {
		if err := c.add("", p.with("quantile", strconv.FormatFloat(q[0], 'f', -1, 64)), p.sample(q[1])); err != nil {
			return err
		}
	}
	return c.totals(&p, count, sum, true)
}

// exponential converts an ExponentialHistogramDataPoint into a native histogram.
func (c *converter) exponential(b []byte) error {
	var p point
	h := writev2.Histogram{ZeroThreshold: 1e-128}
	var count, zeros uint64
	err := protobuf.Walk(b, func(f protobuf.Field) (err error) {
		switch f.Num {
		case 4:
			count = f.Value
		case 5:
			h.Sum = f.Float()
		case 6:
			h.Schema = unzigzag(f.Value)
		case 7:
			zeros = f.Value
		case 8:
			h.PositiveSpans, h.PositiveDeltas, err = buckets(f.Bytes)
		case 9:
			h.NegativeSpans, h.NegativeDeltas, err = buckets(f.Bytes)
		case 14:
			h.ZeroThreshold = max(f.Float(), h.ZeroThreshold)
		}
		if err != nil {
			return err
		}
		return p.common(f, 1, 10)
	})
	if err != nil {
		return err
	}
	if h.Schema < -4 {
		c.lose(c.name, "its buckets are too coarse for a native histogram")
		return nil
	}
	if p.stale {
		h.Sum = math.Float64frombits(value.StaleNaN)
	}
	h.Count, h.ZeroCount = &writev2.Histogram_CountInt{CountInt: count}, &writev2.Histogram_ZeroCountInt{ZeroCountInt: zeros}
	h.Timestamp, h.StartTimestamp = p.at, p.start
	series, err := c.newSeries("", p.attributes)
	if err != nil {
		return err
	}
	series.Histograms = []writev2.Histogram{h}
	c.latest = max(c.latest, p.at)
	c.series = append(c.series, series)
	return nil
}

// buckets converts one side of an exponential histogram. There a bucket has the number of its lower bound, here that of its
// upper one.
func buckets(b []byte) ([]writev2.BucketSpan, []int64, error) {
	offset, before := int32(0), int64(0)
	var deltas []int64
	add := func(n uint64) { deltas, before = append(deltas, int64(n)-before), int64(n) }
	err := protobuf.Walk(b, func(f protobuf.Field) error {
		switch {
		case f.Num == 1:
			offset = unzigzag(f.Value)
		case f.Num == 2 && f.Wire == protobuf.Varint:
			add(f.Value)
		case f.Num == 2:
			for rest := f.Bytes; len(rest) > 0; {
				n, size := protobuf.Uvarint(rest)
				if size == 0 {
					return protobuf.ErrMalformed
				}
				add(n)
				rest = rest[size:]
			}
		}
		return nil
	})
	if err != nil || len(deltas) == 0 {
		return nil, nil, err
	}
	return []writev2.BucketSpan{{Offset: offset + 1, Length: uint32(len(deltas))}}, deltas, nil
}

func unzigzag(v uint64) int32 { return int32(uint32(v)>>1) ^ -int32(v&1) }

// appendFixed appends numbers of eight bytes, which are packed or not.
func appendFixed(all []uint64, f protobuf.Field) []uint64 {
	if f.Wire != protobuf.Bytes {
		return append(all, f.Value)
	}
	for b := f.Bytes; len(b) >= 8; b = b[8:] {
		all = append(all, binary.LittleEndian.Uint64(b))
	}
	return all
}

// attribute reads a KeyValue into all.
func attribute(b []byte, all map[string]string) error {
	var key string
	var v any = ""
	err := protobuf.Walk(b, func(f protobuf.Field) (err error) {
		switch f.Num {
		case 1:
			key = f.Text()
		case 2:
			v, err = anyValue(f.Bytes, 0)
		}
		return err
	})
	if err != nil {
		return err
	}
	text, ok := v.(string)
	if !ok {
		b, err := json.Marshal(v) // lists and maps are written as JSON, as are numbers
		if err != nil {
			return err
		}
		text = string(b)
	}
	all[strings.Clone(key)] = strings.Clone(text)
	return nil
}

// maxDepth is how deep lists and maps may lie in each other.
const maxDepth = 16

// anyValue reads an AnyValue.
func anyValue(b []byte, depth int) (v any, err error) {
	if depth > maxDepth {
		return nil, protobuf.ErrWireType
	}
	v = ""
	err = protobuf.Walk(b, func(f protobuf.Field) (err error) {
		switch f.Num {
		case 1:
			v = f.Text()
		case 2:
			v = f.Value != 0
		case 3:
			v = int64(f.Value)
		case 4:
			v = strconv.FormatFloat(f.Float(), 'g', -1, 64) // JSON has no NaN
		case 5:
			v, err = list(f.Bytes, depth)
		case 6:
			v, err = object(f.Bytes, depth)
		case 7:
			v = base64.StdEncoding.EncodeToString(f.Bytes)
		}
		return err
	})
	return v, err
}

func list(b []byte, depth int) (any, error) {
	all := []any{}
	err := protobuf.Walk(b, func(f protobuf.Field) error {
		v, err := anyValue(f.Bytes, depth+1)
		all = append(all, v)
		return err
	})
	return all, err
}

func object(b []byte, depth int) (any, error) {
	all := map[string]any{}
	err := protobuf.Walk(b, func(f protobuf.Field) error {
		var key string
		var v any
		err := protobuf.Walk(f.Bytes, func(f protobuf.Field) (err error) {
			switch f.Num {
			case 1:
				key = f.Text()
			case 2:
				v, err = anyValue(f.Bytes, depth+1)
			}
			return err
		})
		all[key] = v
		return err
	})
	return all, err
}
