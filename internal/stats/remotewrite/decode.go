package remotewrite

import (
	"cmp"
	"encoding/binary"
	"errors"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/prompb"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/benchfs/benchfs/internal/base/protobuf"
)

// minElementBytes is the lowest plausible average size of an encoded series, sample or metadata
// entry. It bounds the memory that a hostile body can make the decoder allocate.
const minElementBytes = 6

var errTooManyElements = errors.New("protobuf: too many elements for the message size")

// countElement charges one element to the request's budget.
func (r *Request) countElement() error {
	r.budget--
	if r.budget < 0 {
		return errTooManyElements
	}
	return r.countMemory(elementBytes)
}

// Estimates of the memory that it takes to decode and store a request, in bytes.
const (
	elementBytes = 128
	symbolBytes  = 32
	bucketFactor = 16 // per byte of an encoded histogram or exemplar

	reserveStep = 256 << 10
)

// countMemory passes memory to r.Reserve, in large steps.
func (r *Request) countMemory(bytes int) error {
	r.unreserved += bytes
	if r.unreserved < reserveStep || r.Reserve == nil {
		return nil
	}
	bytes = r.unreserved
	r.unreserved = 0
	return r.Reserve(bytes)
}

// addEncoded appends a histogram or an exemplar to list.
func (r *Request) addEncoded(list *[][]byte, b []byte) error {
	*list = append(*list, b)
	return r.countMemory(3*elementBytes + bucketFactor*len(b))
}

// Decode1 decodes a prometheus.WriteRequest. body must not change while r is in use.
func (r *Request) Decode1(body []byte) error {
	r.Reset()
	r.budget = 64 + len(body)/minElementBytes
	return protobuf.Walk(body, func(f protobuf.Field) error {
		switch f.Num {
		case 1:
			return r.decodeSeries1(f)
		case 3:
			return r.decodeFamily(f)
		}
		return nil
	})
}

// Decode2 decodes an io.prometheus.write.v2.Request. body must not change while r is in use.
func (r *Request) Decode2(body []byte) error {
	r.Reset()
	r.v2 = true
	r.budget = 64 + len(body)/minElementBytes
	return protobuf.Walk(body, func(f protobuf.Field) error {
		switch {
		case f.Num != 4 && f.Num != 5:
			return nil
		case f.Wire != protowire.BytesType:
			return protobuf.ErrWireType
		case f.Num == 4:
			r.symbols = append(r.symbols, f.Text())
			return r.countMemory(symbolBytes)
		}
		return r.decodeSeries2(f.Bytes)
	})
}

// decodeSeries1 decodes a 1.0 TimeSeries, whose fields are labels (1), samples (2), exemplars (3) and histograms
// (4).
func (r *Request) decodeSeries1(ts protobuf.Field) error {
	if ts.Wire != protowire.BytesType {
		return protobuf.ErrWireType
	}

	// The labels stay encoded, since they usually serve only as a cache key. Encoders write them one after another,
	// so they are a slice of the body and cost no allocation. Protobuf allows any order, though, so they are copied
	// together if another field interrupts them.
	s := Series{}
	b := ts.Bytes
	from := 0
	to := 0 // the labels are b[from:to]
	for off := 0; off < len(b); {
		var f protobuf.Field
		rest, err := f.Parse(b[off:])
		if err != nil {
			return err
		}
		end := len(b) - len(rest)
		switch {
		case f.Num > 4: // unknown fields are skipped
		case f.Wire != protowire.BytesType:
			return protobuf.ErrWireType
		case f.Num == 1 && from == to:
			from = off
			to = end
		case f.Num == 1 && to == off && s.labels == nil:
			to = end
		case f.Num == 1: // non-contiguous labels: unusual but valid
			if s.labels == nil {
				s.labels = slices.Clone(b[from:to])
			}
			s.labels = append(s.labels, b[off:end]...)
		case f.Num == 2:
			err = r.decodeSample(f.Bytes)
		case f.Num == 3:
			err = r.addEncoded(&r.exemplars, f.Bytes)
		default:
			err = r.addEncoded(&r.histograms, f.Bytes)
		}
		if err != nil {
			return err
		}
		off = end
	}
	if s.labels == nil {
		s.labels = b[from:to:to] // without spare capacity, so that an append cannot overwrite the body
	}
	return r.addSeries(s)
}

// decodeSeries2 decodes a 2.0 TimeSeries, whose fields are label references (1), samples (2), histograms (3),
// exemplars (4) and metadata (5). References are resolved later, since the symbols may follow the series.
func (r *Request) decodeSeries2(b []byte) error {
	s := Series{}
	err := protobuf.Walk(b, func(f protobuf.Field) error {
		switch {
		case f.Num > 5:
			return nil
		case f.Num == 1:
			return s.addRefs(f)
		case f.Wire != protowire.BytesType:
			return protobuf.ErrWireType
		case f.Num == 2:
			return r.decodeSample(f.Bytes)
		case f.Num == 3:
			return r.addEncoded(&r.histograms, f.Bytes)
		case f.Num == 4:
			return r.addEncoded(&r.exemplars, f.Bytes)
		}
		return s.decodeMetadata(f.Bytes)
	})
	if err != nil {
		return err
	}
	return r.addSeries(s)
}

func (s *Series) decodeMetadata(b []byte) error {
	return protobuf.Walk(b, func(f protobuf.Field) error {
		switch {
		case f.Num == 2 || f.Num > 4:
			return nil
		case f.Wire != protowire.VarintType:
			return protobuf.ErrWireType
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

// addRefs appends label references in packed or unpacked encoding.
func (s *Series) addRefs(f protobuf.Field) error {
	switch {
	case f.Wire == protowire.VarintType:
		s.labels = binary.AppendUvarint(s.labels, f.Value) // copies: Field.Bytes has no spare capacity
	case f.Wire != protowire.BytesType:
		return protobuf.ErrWireType
	case len(f.Bytes) > 0 && f.Bytes[len(f.Bytes)-1] >= 0x80: // a truncated varint would join the next field's
		return protobuf.ErrMalformed
	case s.labels == nil:
		s.labels = f.Bytes
	default:
		s.labels = append(s.labels, f.Bytes...)
	}
	return nil
}

func (r *Request) addSeries(s Series) error {
	s.Samples = int32(len(r.Samples))
	s.Histograms = int32(len(r.histograms))
	s.Exemplars = int32(len(r.exemplars))
	r.Series = append(r.Series, s)
	return r.countElement()
}

// decodeSample decodes a sample of either version. Only 2.0 has a start timestamp.
func (r *Request) decodeSample(b []byte) error {
	s := Sample{}
	for len(b) > 0 {
		var f protobuf.Field
		rest, err := f.Parse(b)
		if err != nil {
			return err
		}
		switch {
		case f.Num == 1 && f.Wire == protowire.Fixed64Type:
			s.Value = f.Float()
		case f.Num == 2 && f.Wire == protowire.VarintType:
			s.Time = int64(f.Value)
		case f.Num == 3 && f.Wire == protowire.VarintType && r.v2:
			s.Start = int64(f.Value)
		case f.Num <= 2 || f.Num == 3 && r.v2:
			return protobuf.ErrWireType
		}
		b = rest
	}
	r.Samples = append(r.Samples, s)
	return r.countElement()
}

func (r *Request) decodeFamily(f protobuf.Field) error {
	if f.Wire != protowire.BytesType {
		return protobuf.ErrWireType
	}
	var m prompb.MetricMetadata
	if err := m.Unmarshal(f.Bytes); err != nil {
		return err
	}
	family := Family{Name: m.MetricFamilyName, Help: m.Help, Unit: m.Unit, Type: familyType(m.Type)}
	r.Families = append(r.Families, family)
	return r.countElement()
}

func familyType(t prompb.MetricMetadata_MetricType) model.MetricType {
	return model.MetricType(strings.ToLower(cmp.Or(prompb.MetricMetadata_MetricType_name[int32(t)], "unknown")))
}
