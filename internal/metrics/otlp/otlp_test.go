package otlp

import (
	"fmt"
	"math"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"
	commonpb "go.opentelemetry.io/proto/otlp/common/v1"
	metricspb "go.opentelemetry.io/proto/otlp/metrics/v1"
	resourcepb "go.opentelemetry.io/proto/otlp/resource/v1"
	"google.golang.org/protobuf/proto"
)

// TestConvertMatchesPrometheus converts a request written by the OpenTelemetry library, with one
// metric of each type. The golden file is the output of Prometheus v0.315.0 for that request.
func TestConvertMatchesPrometheus(t *testing.T) {
	body, err := os.ReadFile("testdata/request.binpb")
	if err != nil {
		t.Fatal(err)
	}
	want, err := os.ReadFile("testdata/series.txt")
	if err != nil {
		t.Fatal(err)
	}
	req, err := (Converter{}).Convert(body)
	if err != nil {
		t.Fatal(err)
	}
	got := formatSeries(t, req)
	for i, line := range strings.Split(strings.TrimSpace(string(want)), "\n") {
		if i >= len(got) || got[i] != line {
			t.Errorf("series %d\n got %s\nwant %s", i, slices.Concat(got, make([]string, i+1))[i], line)
		}
	}
}

func formatSeries(t *testing.T, req *writev2.Request) (lines []string) {
	t.Helper()
	b := labels.NewScratchBuilder(0)
	for _, ts := range req.Timeseries {
		ls, err := ts.ToLabels(&b, req.Symbols)
		if err != nil {
			t.Fatal(err)
		}
		m, err := ts.ToMetadata(req.Symbols)
		if err != nil {
			t.Fatal(err)
		}
		line := func(v any, at, from int64) {
			lines = append(lines, fmt.Sprintf("%s %v @%d from %d; %s %q %q", ls, v, at, from, m.Type, m.Unit, m.Help))
		}
		for _, s := range ts.Samples {
			line(s.Value, s.Timestamp, s.StartTimestamp)
		}
		for _, h := range ts.Histograms {
			line(h.ToIntHistogram(), h.Timestamp, h.StartTimestamp)
		}
	}
	slices.Sort(lines)
	return lines
}

func TestDeltaIsDropped(t *testing.T) {
	// A Sum "d" with delta temporality, and a Gauge "g" with value 1.
	metric := func(name string, data ...byte) []byte {
		return slices.Concat([]byte{0x12, byte(3 + len(data))}, []byte{0x0a, 1, name[0]}, data)
	}
	point := []byte{0x0a, 18, 0x19, 0, 0, 0, 0, 1, 0, 0, 0, 0x31, 1, 0, 0, 0, 0, 0, 0, 0}
	delta := metric("d", slices.Concat([]byte{0x3a, byte(len(point) + 2)}, point, []byte{0x10, 1})...)
	gauge := metric("g", slices.Concat([]byte{0x2a, byte(len(point))}, point)...)
	scope := slices.Concat([]byte{0x12, byte(len(delta) + len(gauge))}, delta, gauge)
	req, err := (Converter{}).Convert(slices.Concat([]byte{0x0a, byte(len(scope))}, scope))
	if err == nil || !strings.Contains(err.Error(), `metric "d": only cumulative`) {
		t.Errorf("Convert: %v, want an error that names d", err)
	}
	if got := formatSeries(t, req); len(got) != 1 || !strings.HasPrefix(got[0], `{__name__="g"} 1 `) {
		t.Errorf("series %v, want g alone", got)
	}
}

func TestInfiniteBoundGivesOneBucket(t *testing.T) {
	var got [2][]string
	for i, bounds := range [][]float64{{1}, {1, math.Inf(1)}} {
		histogram := &metricspb.Histogram{
			AggregationTemporality: metricspb.AggregationTemporality_AGGREGATION_TEMPORALITY_CUMULATIVE,
			DataPoints: []*metricspb.HistogramDataPoint{
				{TimeUnixNano: 1e9, Count: 5, ExplicitBounds: bounds, BucketCounts: []uint64{2, 3}},
			},
		}
		scope := &metricspb.ScopeMetrics{
			Metrics: []*metricspb.Metric{{Name: "h", Data: &metricspb.Metric_Histogram{Histogram: histogram}}},
		}
		body, err := proto.Marshal(&metricspb.MetricsData{
			ResourceMetrics: []*metricspb.ResourceMetrics{{ScopeMetrics: []*metricspb.ScopeMetrics{scope}}},
		})
		if err != nil {
			t.Fatal(err)
		}
		req, err := (Converter{}).Convert(body)
		if err != nil {
			t.Fatal(err)
		}
		got[i] = formatSeries(t, req)
	}
	if len(got[0]) == 0 || !slices.Equal(got[0], got[1]) {
		t.Errorf("with the bound +Inf: %v\nwithout it: %v", got[1], got[0])
	}
}

func TestAttributeDepthLimit(t *testing.T) {
	for _, depth := range []int{maxDepth, maxDepth + 1, 1000} {
		pairs := []*commonpb.KeyValue{{Key: "k", Value: &commonpb.AnyValue{}}}
		for range depth {
			nested := &commonpb.AnyValue_KvlistValue{KvlistValue: &commonpb.KeyValueList{Values: pairs}}
			pairs = []*commonpb.KeyValue{{Key: "k", Value: &commonpb.AnyValue{Value: nested}}}
		}
		body, err := proto.Marshal(&metricspb.MetricsData{
			ResourceMetrics: []*metricspb.ResourceMetrics{{Resource: &resourcepb.Resource{Attributes: pairs}}},
		})
		if err != nil {
			t.Fatal(err)
		}
		if req, err := (Converter{}).Convert(body); (req != nil) != (depth <= maxDepth) {
			t.Errorf("depth %d: Convert = %v, %v", depth, req, err)
		}
	}
}

func FuzzConvert(f *testing.F) {
	body, err := os.ReadFile("testdata/request.binpb")
	if err != nil {
		f.Fatal(err)
	}
	f.Add(body)
	f.Fuzz(func(t *testing.T, body []byte) {
		if req, _ := (Converter{}).Convert(body); req != nil {
			if _, err := req.Marshal(); err != nil {
				t.Error(err)
			}
		}
	})
}
