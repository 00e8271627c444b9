package store

import (
	"encoding/json"
	"math"
	"strconv"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
)

// appendJSON encodes the result in the format of the Prometheus API.
func (d queryData) appendJSON(b []byte, limit int) []byte {
	b = append(append(b, `{"resultType":"`...), d.value.Type()...)
	b = append(b, `","result":`...)
	switch v := d.value.(type) {
	case promql.Vector:
		b = appendUpTo(limit, b, v, appendSample)
	case promql.Matrix:
		b = appendUpTo(limit, b, v, appendSeries)
	case promql.Scalar:
		b = appendPoint(b, promql.FPoint{T: v.T, F: v.V})
	case promql.String:
		b = append(appendTime(append(b, '['), v.T), ',')
		b = append(appendString(b, v.V), ']')
	}
	if d.stats != nil {
		if s, err := json.Marshal(d.stats); err == nil {
			b = append(append(b, `,"stats":`...), s...)
		}
	}
	return append(b, '}')
}

func appendList[T any](b []byte, list []T, one func([]byte, T) []byte) []byte {
	return appendUpTo(math.MaxInt, b, list, one)
}

// appendUpTo encodes a list, truncating it once b exceeds limit bytes.
func appendUpTo[T any](limit int, b []byte, list []T, one func([]byte, T) []byte) []byte {
	b = append(b, '[')
	for i, v := range list {
		if len(b) > limit {
			break
		}
		if i > 0 {
			b = append(b, ',')
		}
		b = one(b, v)
	}
	return append(b, ']')
}

func appendSample(b []byte, s promql.Sample) []byte {
	b = appendLabels(append(b, `{"metric":`...), s.Metric)
	if s.H != nil {
		b = appendHistogramPoint(append(b, `,"histogram":`...), promql.HPoint{T: s.T, H: s.H})
	} else {
		b = appendPoint(append(b, `,"value":`...), promql.FPoint{T: s.T, F: s.F})
	}
	return append(b, '}')
}

func appendSeries(b []byte, s promql.Series) []byte {
	b = appendLabels(append(b, `{"metric":`...), s.Metric)
	if len(s.Floats) > 0 {
		b = appendList(append(b, `,"values":`...), s.Floats, appendPoint)
	}
	if len(s.Histograms) > 0 {
		b = appendList(append(b, `,"histograms":`...), s.Histograms, appendHistogramPoint)
	}
	return append(b, '}')
}

func appendPoint(b []byte, p promql.FPoint) []byte {
	b = append(appendTime(append(b, '['), p.T), ',')
	return append(appendFloat(b, p.F), ']')
}

func appendHistogramPoint(b []byte, p promql.HPoint) []byte {
	b = append(appendTime(append(b, '['), p.T), ',')
	return append(appendHistogram(b, p.H), ']')
}

// appendHistogram encodes the non-empty buckets, each with its boundary rule: 0 is left-open, 1
// right-open, 2 open and 3 closed.
func appendHistogram(b []byte, h *histogram.FloatHistogram) []byte {
	b = appendFloat(append(b, `{"count":`...), h.Count)
	b = appendFloat(append(b, `,"sum":`...), h.Sum)

	// Prometheus omits the key if there are no buckets, which is known only at the end. So the key is written as
	// the first separator, and the list is closed only if that has happened.
	sep := `,"buckets":[`
	for it := h.AllBucketIterator(); it.Next(); {
		bucket := it.At()
		if bucket.Count == 0 {
			continue
		}
		kind := byte('2')
		switch {
		case bucket.LowerInclusive && bucket.UpperInclusive:
			kind = '3'
		case bucket.LowerInclusive:
			kind = '1'
		case bucket.UpperInclusive:
			kind = '0'
		}
		b = append(append(b, sep...), '[', kind, ',')
		b = append(appendFloat(b, bucket.Lower), ',')
		b = append(appendFloat(b, bucket.Upper), ',')
		b = append(appendFloat(b, bucket.Count), ']')
		sep = ","
	}
	if sep == "," {
		b = append(b, ']')
	}
	return append(b, '}')
}

// appendTime writes milliseconds as seconds.
func appendTime(b []byte, ms int64) []byte {
	if ms < 0 {
		b = append(b, '-')
		ms = -ms
	}
	b = strconv.AppendInt(b, ms/1000, 10)
	ms %= 1000
	if ms != 0 {
		b = append(b, '.', byte('0'+ms/100), byte('0'+ms/10%10), byte('0'+ms%10))
	}
	return b
}

// appendFloat writes a number as a string, because JSON has no NaN and no Inf.
func appendFloat(b []byte, f float64) []byte {
	format := byte('f')

	// These are the bounds at which encoding/json and Prometheus switch to an exponent.
	if abs := math.Abs(f); abs != 0 && (abs < 1e-6 || abs >= 1e21) {
		format = 'e'
	}
	return append(strconv.AppendFloat(append(b, '"'), f, format, -1, 64), '"')
}

func appendLabels(b []byte, ls labels.Labels) []byte {
	sep := byte('{')
	ls.Range(func(l labels.Label) {
		b = append(appendString(append(b, sep), l.Name), ':')
		b = appendString(b, l.Value)
		sep = ','
	})
	if sep == '{' {
		b = append(b, '{')
	}
	return append(b, '}')
}

func appendString(b []byte, s string) []byte {
	// Nearly all labels are plain ASCII, which needs no escaping and no allocation.
	for i := range len(s) {
		if c := s[i]; c < ' ' || c >= 0x7f || c == '"' || c == '\\' {
			quoted, _ := json.Marshal(s) // strings always encode
			return append(b, quoted...)
		}
	}
	return append(append(append(b, '"'), s...), '"')
}
