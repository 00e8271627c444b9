// Package remotewrite decodes the requests of Prometheus' remote write protocol, 1.0 and 2.0, without copying them: one
// that was decoded points into its body. Only what a store needs for every sample is unpacked; the labels of a series stay
// as they came, since a store knows nearly every series already.
package remotewrite

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"

	"github.com/benchfs/benchfs/internal/telemetry/internal/protobuf"
)

// Request is a decoded request. The zero value can be decoded into, and so can a used one, which keeps its memory.
type Request struct {
	Series   []Series
	Samples  []Sample // of all series, one series after the other
	Families []Family // 1.0 sends metadata apart from the series

	histograms, exemplars [][]byte // encoded, likewise
	symbols               []string // 2.0; they point into the body
	v2                    bool
	room                  int    // how many more parts the body may have
	run                   []byte // scratch of LabelRun
}

// Series is one time series of a request. The numbers say where its samples end in the request's; they begin where those
// of the series before it end.
type Series struct {
	Samples, Histograms, Exemplars int32

	family     writev2.Metadata_MetricType // 2.0, as are these references to symbols
	help, unit uint32
	labels     []byte // 1.0: Label messages; 2.0: packed references to symbols
}

// Sample is a value at a time, both times in milliseconds. Start is when its counter began, or 0.
type Sample struct {
	Time, Start int64
	Value       float64
}

// Family is the metadata of a metric family.
type Family struct {
	Name, Help, Unit string
	Type             model.MetricType
}

// Reset forgets the request, but not its memory.
func (r *Request) Reset() {
	*r = Request{
		Series: r.Series[:0], Samples: r.Samples[:0], Families: r.Families[:0],
		histograms: r.histograms[:0], exemplars: r.exemplars[:0], symbols: r.symbols[:0], run: r.run[:0],
	}
}

// Empty reports whether the message had none of the fields that its protocol knows.
func (r *Request) Empty() bool {
	return len(r.Series) == 0 && len(r.Families) == 0 && len(r.symbols) == 0
}

// Identity returns bytes that differ between series, and between descriptions of a series, but are the same each time a
// sender sends one. They are nil when the labels are malformed. They hold until the next call of a method of r.
func (r *Request) Identity(s *Series) []byte {
	run, err := r.LabelRun(s)
	if err != nil || s.family == 0 && s.help == 0 && s.unit == 0 {
		return run
	}
	m, err := r.Metadata(s)
	if err != nil {
		return nil
	}
	r.run = append(append(append(append(run, m.Type...), 0xff), m.Help...), 0xff)
	r.run = append(r.run, m.Unit...)
	return r.run
}

// LabelRun returns the labels of a series, encoded in the form of 1.0. They hold until the next call of a method of r.
func (r *Request) LabelRun(s *Series) ([]byte, error) {
	if !r.v2 {
		return s.labels, nil
	}
	r.run = r.run[:0]
	for refs := s.labels; len(refs) > 0; {
		name, refs1, err := r.symbol(refs)
		if err != nil {
			return nil, err
		}
		value, refs2, err := r.symbol(refs1)
		if err != nil {
			return nil, err
		}
		refs = refs2
		size := 2 + uvarintLen(len(name)) + len(name) + uvarintLen(len(value)) + len(value)
		r.run = binary.AppendUvarint(append(r.run, 0x0a), uint64(size))
		r.run = append(binary.AppendUvarint(append(r.run, 0x0a), uint64(len(name))), name...)
		r.run = append(binary.AppendUvarint(append(r.run, 0x12), uint64(len(value))), value...)
	}
	return r.run, nil
}

func uvarintLen(n int) int {
	size := 1
	for ; n >= 0x80; n >>= 7 {
		size++
	}
	return size
}

// symbol returns the symbol that the first reference in refs names, and the references after it.
func (r *Request) symbol(refs []byte) (string, []byte, error) {
	if len(refs) == 0 {
		return "", nil, errors.New("a label has a name but no value")
	}
	i, n := protobuf.Uvarint(refs)
	if n == 0 {
		return "", nil, protobuf.ErrTorn
	}
	if i = uint64(uint32(i)); i >= uint64(len(r.symbols)) { // references have 32 bits
		return "", nil, fmt.Errorf("symbol %d of %d", i, len(r.symbols))
	}
	return r.symbols[i], refs[n:], nil
}

// Labels unpacks what LabelRun returned, sorted. They own their memory. An error means that they name no valid series.
func Labels(run []byte, b *labels.ScratchBuilder) (labels.Labels, error) {
	b.Reset()
	err := protobuf.Walk(run, func(f protobuf.Field) error {
		var name, value string
		err := protobuf.Walk(f.Bytes, func(f protobuf.Field) error {
			switch {
			case f.Num > 2:
				return nil
			case f.Wire != protobuf.Bytes:
				return protobuf.ErrWire
			case f.Num == 1:
				name = f.Text()
			default:
				value = f.Text()
			}
			return nil
		})
		b.Add(name, value) // they are copied by Labels
		return err
	})
	if err != nil {
		return labels.EmptyLabels(), err
	}
	b.Sort()
	ls := b.Labels()
	return ls, check(ls)
}

func check(ls labels.Labels) error {
	if !ls.Has(model.MetricNameLabel) {
		return fmt.Errorf("series %s has no %s", ls, model.MetricNameLabel)
	}
	if !ls.IsValid(model.UTF8Validation) {
		return fmt.Errorf("series %q has an invalid name or value", ls.String())
	}
	if name, twice := ls.HasDuplicateLabelNames(); twice {
		return fmt.Errorf("series %s has label %q twice", ls, name)
	}
	return nil
}

// Histograms returns how many native histograms the request has.
func (r *Request) Histograms() int { return len(r.histograms) }

// Histogram unpacks native histogram i of the request. It owns its memory.
func (r *Request) Histogram(i int32) (h writev2.Histogram, err error) {
	return h, h.Unmarshal(r.histograms[i]) // that of 2.0 is that of 1.0 and a start
}

// Exemplar unpacks exemplar i of the request. It owns its memory.
func (r *Request) Exemplar(i int32, b *labels.ScratchBuilder) (exemplar.Exemplar, error) {
	if r.v2 {
		var e writev2.Exemplar
		if err := e.Unmarshal(r.exemplars[i]); err != nil {
			return exemplar.Exemplar{}, err
		}
		return e.ToExemplar(b, r.symbols)
	}
	var e prompb.Exemplar
	if err := e.Unmarshal(r.exemplars[i]); err != nil {
		return exemplar.Exemplar{}, err
	}
	return e.ToExemplar(b, nil), nil
}

// Metadata returns the metadata that a series of 2.0 carries. Its Name is left empty; its strings point into the body.
func (r *Request) Metadata(s *Series) (Family, error) {
	if !r.v2 {
		return Family{Type: model.MetricTypeUnknown}, nil
	}
	m, err := writev2.TimeSeries{Metadata: writev2.Metadata{Type: s.family, HelpRef: s.help, UnitRef: s.unit}}.ToMetadata(r.symbols)
	return Family{Help: m.Help, Unit: m.Unit, Type: m.Type}, err
}
