package remotewrite

import (
	"encoding/binary"
	"errors"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/prompb"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"

	"github.com/benchfs/benchfs/internal/telemetry/internal/protobuf"
)

// partBytes is how small the parts of an honest request are on average, at the least. Without a limit a few bytes of body
// would make many of memory.
const partBytes = 6

var errParts = errors.New("protobuf: too many parts for the size of the message")

// part counts a part of the request.
func (r *Request) part() error {
	if r.room--; r.room < 0 {
		return errParts
	}
	return nil
}

// Decode1 decodes a prometheus.WriteRequest. body must not change while r is in use.
func (r *Request) Decode1(body []byte) error {
	r.Reset()
	r.room = 64 + len(body)/partBytes
	return protobuf.Walk(body, func(f protobuf.Field) error {
		switch f.Num {
		case 1:
			return r.series1(f)
		case 3:
			return r.family(f)
		}
		return nil
	})
}

// Decode2 decodes an io.prometheus.write.v2.Request. body must not change while r is in use.
func (r *Request) Decode2(body []byte) error {
	r.Reset()
	r.v2, r.room = true, 64+len(body)/partBytes
	return protobuf.Walk(body, func(f protobuf.Field) error {
		switch {
		case f.Num != 4 && f.Num != 5:
			return nil
		case f.Wire != protobuf.Bytes:
			return protobuf.ErrWire
		case f.Num == 4:
			r.symbols = append(r.symbols, f.Text())
			return nil
		}
		return r.series2(f.Bytes)
	})
}

func (r *Request) series1(ts protobuf.Field) error {
	if ts.Wire != protobuf.Bytes {
		return protobuf.ErrWire
	}
	s := Series{}
	b, from, to := ts.Bytes, 0, 0 // the labels are b[from:to]
	for off := 0; off < len(b); {
		f, rest, err := protobuf.Next(b[off:])
		if err != nil {
			return err
		}
		end := len(b) - len(rest)
		switch {
		case f.Num > 4:
		case f.Wire != protobuf.Bytes:
			return protobuf.ErrWire
		case f.Num == 1 && from == to:
			from, to = off, end
		case f.Num == 1 && to == off && s.labels == nil:
			to = end
		case f.Num == 1: // not side by side: nobody writes this, but it is allowed
			if s.labels == nil {
				s.labels = slices.Clone(b[from:to])
			}
			s.labels = append(s.labels, b[off:end]...)
		case f.Num == 2:
			if err := r.sample(f.Bytes); err != nil {
				return err
			}
		case f.Num == 3:
			r.exemplars = append(r.exemplars, f.Bytes)
		default:
			r.histograms = append(r.histograms, f.Bytes)
		}
		off = end
	}
	if s.labels == nil {
		s.labels = b[from:to:to]
	}
	return r.add(s)
}

func (r *Request) series2(b []byte) error {
	s := Series{}
	err := protobuf.Walk(b, func(f protobuf.Field) error {
		switch {
		case f.Num > 5:
			return nil
		case f.Num == 1:
			return s.addRefs(f)
		case f.Wire != protobuf.Bytes:
			return protobuf.ErrWire
		case f.Num == 2:
			return r.sample(f.Bytes)
		case f.Num == 3:
			r.histograms = append(r.histograms, f.Bytes)
			return nil
		case f.Num == 4:
			r.exemplars = append(r.exemplars, f.Bytes)
			return nil
		}
		return s.metadata(f.Bytes)
	})
	if err != nil {
		return err
	}
	return r.add(s)
}

func (s *Series) metadata(b []byte) error {
	return protobuf.Walk(b, func(f protobuf.Field) error {
		switch {
		case f.Num == 2 || f.Num > 4:
			return nil
		case f.Wire != protobuf.Varint:
			return protobuf.ErrWire
		case f.Num == 1:
			s.family = writev2.Metadata_MetricType(f.Value)
		case f.Num == 3:
			s.help = uint32(f.Value)
		default:
			s.unit = uint32(f.Value)
		}
		return nil
	})
}

// addRefs adds references to the labels, which are packed or not.
func (s *Series) addRefs(f protobuf.Field) error {
	switch {
	case f.Wire == protobuf.Varint:
		s.labels = binary.AppendUvarint(s.labels, f.Value) // the bytes of a field have no room behind them, so this copies
	case f.Wire != protobuf.Bytes:
		return protobuf.ErrWire
	case s.labels == nil:
		s.labels = f.Bytes
	default:
		s.labels = append(s.labels, f.Bytes...)
	}
	return nil
}

func (r *Request) add(s Series) error {
	s.Samples, s.Histograms, s.Exemplars = int32(len(r.Samples)), int32(len(r.histograms)), int32(len(r.exemplars))
	r.Series = append(r.Series, s)
	return r.part()
}

// sample decodes a sample, which has the same form in both versions, save that only 2.0 has a start.
func (r *Request) sample(b []byte) error {
	s := Sample{}
	for len(b) > 0 {
		f, rest, err := protobuf.Next(b)
		if err != nil {
			return err
		}
		switch {
		case f.Num == 1 && f.Wire == protobuf.Fixed64:
			s.Value = f.Float()
		case f.Num == 2 && f.Wire == protobuf.Varint:
			s.Time = int64(f.Value)
		case f.Num == 3 && f.Wire == protobuf.Varint && r.v2:
			s.Start = int64(f.Value)
		case f.Num <= 2 || f.Num == 3 && r.v2:
			return protobuf.ErrWire
		}
		b = rest
	}
	r.Samples = append(r.Samples, s)
	return r.part()
}

func (r *Request) family(f protobuf.Field) error {
	if f.Wire != protobuf.Bytes {
		return protobuf.ErrWire
	}
	var m prompb.MetricMetadata
	if err := m.Unmarshal(f.Bytes); err != nil {
		return err
	}
	r.Families = append(r.Families, Family{Name: m.MetricFamilyName, Help: m.Help, Unit: m.Unit, Type: familyType(m.Type)})
	return r.part()
}

func familyType(t prompb.MetricMetadata_MetricType) model.MetricType {
	switch t {
	case prompb.MetricMetadata_COUNTER:
		return model.MetricTypeCounter
	case prompb.MetricMetadata_GAUGE:
		return model.MetricTypeGauge
	case prompb.MetricMetadata_HISTOGRAM:
		return model.MetricTypeHistogram
	case prompb.MetricMetadata_GAUGEHISTOGRAM:
		return model.MetricTypeGaugeHistogram
	case prompb.MetricMetadata_SUMMARY:
		return model.MetricTypeSummary
	case prompb.MetricMetadata_INFO:
		return model.MetricTypeInfo
	case prompb.MetricMetadata_STATESET:
		return model.MetricTypeStateset
	}
	return model.MetricTypeUnknown
}
