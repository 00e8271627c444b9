// Package otlp turns metrics of the OpenTelemetry protocol into remote write requests, with the names and labels that
// Prometheus gives them.
package otlp

import (
	"fmt"
	"maps"
	"slices"

	"github.com/prometheus/otlptranslator"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"

	"github.com/benchfs/benchfs/internal/telemetry/internal/protobuf"
)

// Convert converts an ExportMetricsServiceRequest. A metric that has no counterpart is left out: then the error says which
// was the first, and the request holds the others. Without a request, the body is malformed.
func Convert(body []byte) (*writev2.Request, error) {
	c := converter{symbols: writev2.NewSymbolTable()}
	err := protobuf.Walk(body, func(f protobuf.Field) error {
		if f.Num != 1 {
			return nil
		}
		return c.resource(f.Bytes)
	})
	if err != nil {
		return nil, err
	}
	return &writev2.Request{Symbols: c.symbols.Symbols(), Timeseries: c.series}, c.lost
}

type converter struct {
	symbols writev2.SymbolsTable
	series  []writev2.TimeSeries
	lost    error // why the first metric that is lost is lost

	labels map[string]string // of the resource at hand: job and instance
	latest int64             // time of its newest sample, milliseconds
	name   string            // of the metric at hand
	meta   writev2.Metadata
}

// lose notes that a metric is left out.
func (c *converter) lose(name, why string) {
	if c.lost == nil {
		c.lost = fmt.Errorf("metric %q: %s", name, why)
	}
}

// resource converts ResourceMetrics.
func (c *converter) resource(b []byte) error {
	attributes := map[string]string{}
	err := protobuf.Walk(b, func(f protobuf.Field) error {
		if f.Num != 1 {
			return nil
		}
		return protobuf.Walk(f.Bytes, func(f protobuf.Field) error {
			if f.Num != 1 {
				return nil
			}
			return attribute(f.Bytes, attributes)
		})
	})
	if err != nil {
		return err
	}
	c.labels, c.latest = map[string]string{}, 0
	if job := attributes["service.name"]; job != "" {
		if space := attributes["service.namespace"]; space != "" {
			job = space + "/" + job
		}
		c.labels["job"] = job
	}
	if instance := attributes["service.instance.id"]; instance != "" {
		c.labels["instance"] = instance
	}
	err = protobuf.Walk(b, func(f protobuf.Field) error {
		if f.Num != 2 {
			return nil
		}
		return protobuf.Walk(f.Bytes, func(f protobuf.Field) error { // ScopeMetrics
			if f.Num != 2 {
				return nil
			}
			return c.metric(f.Bytes)
		})
	})
	if err != nil {
		return err
	}
	return c.targetInfo(attributes)
}

// targetInfo adds the series that carries the attributes of a resource which are no labels of its other series.
func (c *converter) targetInfo(attributes map[string]string) error {
	for _, name := range []string{"service.name", "service.namespace", "service.instance.id"} {
		delete(attributes, name)
	}
	if len(attributes) == 0 || len(c.labels) == 0 || c.latest == 0 {
		return nil
	}
	c.name, c.meta = "target_info", writev2.Metadata{Type: writev2.Metadata_METRIC_TYPE_GAUGE, HelpRef: c.symbols.Symbolize("Target metadata")}
	return c.add("", attributes, writev2.Sample{Value: 1, Timestamp: c.latest})
}

// metric converts a Metric.
func (c *converter) metric(b []byte) error {
	var m otlptranslator.Metric
	var help string
	var kind, data protobuf.Field
	err := protobuf.Walk(b, func(f protobuf.Field) error {
		switch f.Num {
		case 1:
			m.Name = f.Text()
		case 2:
			help = f.Text()
		case 3:
			m.Unit = f.Text()
		case 5, 7, 9, 10, 11:
			kind, data = f, f
		}
		return nil
	})
	if err != nil {
		return err
	}
	delta, monotonic := false, false
	if kind.Num != 5 && kind.Num != 11 { // a gauge and a summary have neither
		err = protobuf.Walk(data.Bytes, func(f protobuf.Field) error {
			delta = delta || f.Num == 2 && f.Value != 2
			monotonic = monotonic || f.Num == 3 && f.Value == 1
			return nil
		})
		if err != nil {
			return err
		}
	}
	if delta {
		c.lose(m.Name, "only cumulative values can be stored")
		return nil
	}
	convert, ok := c.kind(kind.Num, monotonic, &m)
	if !ok {
		c.lose(m.Name, "it has no data of a known kind")
		return nil
	}
	namer, unit := otlptranslator.MetricNamer{WithMetricSuffixes: true}, otlptranslator.UnitNamer{}
	if c.name, err = namer.Build(m); err != nil {
		c.lose(m.Name, err.Error())
		return nil
	}
	c.meta.HelpRef, c.meta.UnitRef = c.symbols.Symbolize(help), c.symbols.Symbolize(unit.Build(m.Unit))
	return protobuf.Walk(data.Bytes, func(f protobuf.Field) error {
		if f.Num != 1 {
			return nil
		}
		return convert(f.Bytes)
	})
}

// kind sets the type of a metric and returns what converts its data points.
func (c *converter) kind(field int32, monotonic bool, m *otlptranslator.Metric) (func([]byte) error, bool) {
	switch field {
	case 5:
		m.Type, c.meta.Type = otlptranslator.MetricTypeGauge, writev2.Metadata_METRIC_TYPE_GAUGE
		return c.number, true
	case 7:
		m.Type, c.meta.Type = otlptranslator.MetricTypeNonMonotonicCounter, writev2.Metadata_METRIC_TYPE_GAUGE
		if monotonic {
			m.Type, c.meta.Type = otlptranslator.MetricTypeMonotonicCounter, writev2.Metadata_METRIC_TYPE_COUNTER
		}
		return c.number, true
	case 9:
		m.Type, c.meta.Type = otlptranslator.MetricTypeHistogram, writev2.Metadata_METRIC_TYPE_HISTOGRAM
		return c.histogram, true
	case 10:
		m.Type, c.meta.Type = otlptranslator.MetricTypeExponentialHistogram, writev2.Metadata_METRIC_TYPE_HISTOGRAM
		return c.exponential, true
	case 11:
		m.Type, c.meta.Type = otlptranslator.MetricTypeSummary, writev2.Metadata_METRIC_TYPE_SUMMARY
		return c.summary, true
	}
	return nil, false
}

// add adds a series with one sample, named as the metric at hand with a suffix.
func (c *converter) add(suffix string, attributes map[string]string, s writev2.Sample) error {
	series, err := c.newSeries(suffix, attributes)
	if err != nil {
		return err
	}
	series.Samples = []writev2.Sample{s}
	c.latest = max(c.latest, s.Timestamp)
	c.series = append(c.series, series)
	return nil
}

// newSeries returns a series with labels made of attributes, two of which may come to the same name: then their values are
// joined, as Prometheus does.
func (c *converter) newSeries(suffix string, attributes map[string]string) (writev2.TimeSeries, error) {
	all, namer := map[string]string{}, otlptranslator.LabelNamer{}
	for _, key := range slices.Sorted(maps.Keys(attributes)) {
		name, err := namer.Build(key)
		if err != nil {
			return writev2.TimeSeries{}, err
		}
		if before := all[name]; before != "" {
			all[name] = before + ";" + attributes[key]
		} else {
			all[name] = attributes[key]
		}
	}
	maps.Copy(all, c.labels)
	all["__name__"] = c.name + suffix
	series := writev2.TimeSeries{Metadata: c.meta}
	for _, name := range slices.Sorted(maps.Keys(all)) {
		series.LabelsRefs = append(series.LabelsRefs, c.symbols.Symbolize(name), c.symbols.Symbolize(all[name]))
	}
	return series, nil
}
