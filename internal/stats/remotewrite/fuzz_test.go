package remotewrite

import (
	"encoding/binary"
	"errors"
	"math"
	"reflect"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"

	"github.com/benchfs/benchfs/internal/base/protobuf"
)

var native = &histogram.Histogram{
	Count: 3, Sum: 5, PositiveSpans: []histogram.Span{{Length: 2}}, PositiveBuckets: []int64{1, 1},
}

func example1() *prompb.WriteRequest {
	return &prompb.WriteRequest{
		Timeseries: []prompb.TimeSeries{
			{
				Labels:  []prompb.Label{{Name: "__name__", Value: "a"}, {Name: "job", Value: "x"}},
				Samples: []prompb.Sample{{Value: 1.5, Timestamp: 1}, {Value: 0, Timestamp: -2}},
				Exemplars: []prompb.Exemplar{
					{Labels: []prompb.Label{{Name: "trace_id", Value: "1"}}, Value: 1, Timestamp: 1},
				},
			},
			{
				Labels:     []prompb.Label{{Name: "__name__", Value: "b"}},
				Histograms: []prompb.Histogram{prompb.FromIntHistogram(1, native)},
			},
		},
		Metadata: []prompb.MetricMetadata{
			{Type: prompb.MetricMetadata_COUNTER, MetricFamilyName: "a", Help: "h", Unit: "u"},
		},
	}
}

func example2() *writev2.Request {
	return &writev2.Request{
		Symbols: []string{"", "__name__", "a", "job", "x", "help", "trace_id"},
		Timeseries: []writev2.TimeSeries{
			{
				LabelsRefs: []uint32{1, 2, 3, 4},
				Samples:    []writev2.Sample{{Value: 1.5, Timestamp: 9, StartTimestamp: 3}},
				Exemplars:  []writev2.Exemplar{{LabelsRefs: []uint32{6, 4}, Value: 2, Timestamp: 9}},
				Metadata:   writev2.Metadata{Type: writev2.Metadata_METRIC_TYPE_GAUGE, HelpRef: 5},
			},
			{LabelsRefs: []uint32{1, 4}, Histograms: []writev2.Histogram{writev2.FromIntHistogram(2, 9, native)}},
		},
	}
}

// flatSeries is a decoder-independent representation of a series.
type flatSeries struct {
	labels     labels.Labels
	invalid    bool // a label references a missing symbol
	samples    []Sample
	histograms []string // encoded
	exemplars  []exemplar.Exemplar
}

func (p *flatSeries) equal(q *flatSeries) bool {
	return p.invalid == q.invalid && labels.Equal(p.labels, q.labels) && slices.Equal(p.histograms, q.histograms) &&
		slices.EqualFunc(p.samples, q.samples, func(a, b Sample) bool {
			return a.Time == b.Time && a.Start == b.Start && math.Float64bits(a.Value) == math.Float64bits(b.Value)
		}) && slices.EqualFunc(p.exemplars, q.exemplars, isSameExemplar)
}

// isSameExemplar compares the values bit by bit, since [exemplar.Exemplar.Equals] finds NaN unequal to itself.
func isSameExemplar(a, b exemplar.Exemplar) bool {
	return labels.Equal(a.Labels, b.Labels) && a.Ts == b.Ts && a.HasTs == b.HasTs &&
		math.Float64bits(a.Value) == math.Float64bits(b.Value)
}

// isPacked reports whether b is a sequence of valid varints.
func isPacked(b []byte) bool {
	for n := 0; len(b) > 0; b = b[n:] {
		_, n = binary.Uvarint(b)
		if n <= 0 {
			return false
		}
	}
	return true
}

// flatten lists the series of a decoded request. It fails if a lazily decoded part is malformed.
func flatten(r *Request) (all []flatSeries, err error) {
	var b labels.ScratchBuilder
	from := Series{}
	for i := range r.Series {
		s := &r.Series[i]
		p := flatSeries{samples: r.Samples[from.Samples:s.Samples]}
		if encoded, bad := r.EncodedLabels(s); errors.Is(bad, protobuf.ErrMalformed) {
			return nil, bad
		} else if bad != nil {
			p.invalid = true
			if !isPacked(s.labels) { // the series was rejected before its malformed reference was read
				return nil, protobuf.ErrMalformed
			}
		} else {
			ls, bad := Labels(encoded, &b)
			if errors.Is(bad, protobuf.ErrMalformed) || errors.Is(bad, protobuf.ErrWireType) {
				return nil, bad
			}
			p.labels = ls
		}
		for j := from.Histograms; j < s.Histograms; j++ {
			h, bad := r.Histogram(j)
			if bad != nil {
				return nil, bad
			}
			p.histograms = append(p.histograms, encode(&h))
		}
		for j := from.Exemplars; j < s.Exemplars; j++ {
			e, bad := r.Exemplar(j, &b)
			if bad == nil {
				p.exemplars = append(p.exemplars, e)
			} else if !r.v2 || new(writev2.Exemplar).Unmarshal(r.exemplars[j]) != nil {
				return nil, bad
			}
		}
		r.Identity(s)
		all, from = append(all, p), *s
	}
	return all, nil
}

func encode(h interface{ Marshal() ([]byte, error) }) string {
	b, err := h.Marshal()
	if err != nil {
		panic(err)
	}
	return string(b)
}

func flattenUpstream1(req *prompb.WriteRequest) (all []flatSeries) {
	b := labels.NewScratchBuilder(0)
	for _, ts := range req.Timeseries {
		p := flatSeries{labels: ts.ToLabels(&b, nil)}
		for _, h := range ts.Histograms {
			p.histograms = append(p.histograms, encode(&h))
		}
		for _, s := range ts.Samples {
			p.samples = append(p.samples, Sample{Time: s.Timestamp, Value: s.Value})
		}
		for _, e := range ts.Exemplars {
			p.exemplars = append(p.exemplars, e.ToExemplar(&b, nil))
		}
		all = append(all, p)
	}
	return all
}

func flattenUpstream2(req *writev2.Request) (all []flatSeries) {
	b := labels.NewScratchBuilder(0)
	for _, ts := range req.Timeseries {
		p := flatSeries{}
		for _, h := range ts.Histograms {
			p.histograms = append(p.histograms, encode(&h))
		}
		ls, err := ts.ToLabels(&b, req.Symbols)
		p.invalid = err != nil
		if !p.invalid {
			p.labels = ls
		}
		for _, s := range ts.Samples {
			p.samples = append(p.samples, Sample{Time: s.Timestamp, Start: s.StartTimestamp, Value: s.Value})
		}
		for _, e := range ts.Exemplars {
			if e, err := e.ToExemplar(&b, req.Symbols); err == nil {
				p.exemplars = append(p.exemplars, e)
			}
		}
		all = append(all, p)
	}
	return all
}

func compare(t *testing.T, got, want []flatSeries) {
	t.Helper()
	if !slices.EqualFunc(got, want, func(a, b flatSeries) bool { return a.equal(&b) }) {
		t.Fatalf("series %+v, want %+v", got, want)
	}
}

// isMalformed reports whether protowire rejected any part of r, given the result of decoding it.
func isMalformed(r *Request, err error) bool {
	if err == nil {
		_, err = flatten(r)
	}
	return errors.Is(err, protobuf.ErrMalformed)
}

// discardUnknown removes unknown fields. Upstream re-encodes them verbatim even if they are invalid
// protobuf, such as overflowing varints or mismatched groups.
func discardUnknown(v reflect.Value) {
	switch v.Kind() {
	case reflect.Slice:
		for i := range v.Len() {
			discardUnknown(v.Index(i))
		}
	case reflect.Struct:
		if unknown := v.FieldByName("XXX_unrecognized"); unknown.IsValid() {
			unknown.SetZero()
		}
		for _, field := range v.Fields() {
			discardUnknown(field)
		}
	}
}

// FuzzDecode1 is a differential test against prompb: accepted input must decode identically, and
// prompb's output must be accepted.
func FuzzDecode1(f *testing.F) {
	seed, err := example1().Marshal()
	if err != nil {
		f.Fatal(err)
	}
	f.Add(seed)
	f.Add([]byte{0x0a, 0x02, 0x0a, 0x00}) // a label without a name
	f.Fuzz(func(t *testing.T, body []byte) {
		var r Request
		var upstream prompb.WriteRequest
		upstreamErr := upstream.Unmarshal(body)
		if r.Decode1(body) == nil {
			if got, err := flatten(&r); err == nil && upstreamErr != nil {
				t.Fatalf("accepted input that upstream rejects: %v", upstreamErr)
			} else if err == nil {
				compare(t, got, flattenUpstream1(&upstream))
			}
		}
		if upstreamErr != nil {
			return
		}
		if isMalformed(&r, r.Decode1(body)) {
			discardUnknown(reflect.ValueOf(&upstream).Elem())
		}
		clean, err := upstream.Marshal()
		if err != nil {
			t.Fatal(err)
		}
		if err := r.Decode1(clean); err != nil {
			t.Fatalf("rejected upstream's encoding: %v", err)
		}
		got, err := flatten(&r)
		if err != nil {
			t.Fatalf("rejected upstream's encoding: %v", err)
		}
		compare(t, got, flattenUpstream1(&upstream))
	})
}

// FuzzDecode2 is FuzzDecode1 for remote write 2.0.
func FuzzDecode2(f *testing.F) {
	seed, err := example2().Marshal()
	if err != nil {
		f.Fatal(err)
	}
	f.Add(seed)
	f.Add([]byte{0x22, 0x00, 0x2a, 0x04, 0x08, 0x00, 0x08, 0x00}) // unpacked references
	f.Fuzz(func(t *testing.T, body []byte) {
		var r Request
		var upstream writev2.Request
		upstreamErr := upstream.Unmarshal(body)
		if r.Decode2(body) == nil {
			if got, err := flatten(&r); err == nil && upstreamErr != nil {
				t.Fatalf("accepted input that upstream rejects: %v", upstreamErr)
			} else if err == nil {
				compare(t, got, flattenUpstream2(&upstream))
			}
		}
		if upstreamErr != nil {
			return
		}
		if isMalformed(&r, r.Decode2(body)) {
			discardUnknown(reflect.ValueOf(&upstream).Elem())
		}
		clean, err := upstream.Marshal()
		if err != nil {
			t.Fatal(err)
		}
		if err := r.Decode2(clean); err != nil {
			t.Fatalf("rejected upstream's encoding: %v", err)
		}
		got, err := flatten(&r)
		if err != nil {
			t.Fatalf("rejected upstream's encoding: %v", err)
		}
		compare(t, got, flattenUpstream2(&upstream))
	})
}

func BenchmarkDecode(b *testing.B) {
	one, two := &prompb.WriteRequest{}, &writev2.Request{}
	table := writev2.NewSymbolTable()
	for i := range 5000 {
		ls := labels.FromStrings("__name__", "benchfs_rpc_requests_total", "instance", "node0", "job", "benchfs",
			"method", string(rune('a'+i%26)), "code", string(rune('a'+i/26)))
		one.Timeseries = append(one.Timeseries, prompb.TimeSeries{
			Labels: prompb.FromLabels(ls, nil), Samples: []prompb.Sample{{Value: float64(i), Timestamp: 1e12}},
		})
		two.Timeseries = append(two.Timeseries, writev2.TimeSeries{
			LabelsRefs: table.SymbolizeLabels(ls, nil), Samples: []writev2.Sample{{Value: float64(i), Timestamp: 1e12}},
		})
	}
	two.Symbols = table.Symbols()
	body1, _ := one.Marshal()
	body2, _ := two.Marshal()
	for name, decode := range map[string]func(*Request) error{
		"1.0": func(r *Request) error { return r.Decode1(body1) },
		"2.0": func(r *Request) error { return r.Decode2(body2) },
	} {
		b.Run(name, func(b *testing.B) {
			var r Request
			for b.Loop() {
				if err := decode(&r); err != nil {
					b.Fatal(err)
				}
				for i := range r.Series {
					r.Identity(&r.Series[i])
				}
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/5000, "ns/sample")
		})
	}
}
