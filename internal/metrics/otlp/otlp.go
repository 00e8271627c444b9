// Package otlp converts OpenTelemetry metrics to remote write 2.0 requests, using the same metric
// and label names as Prometheus.
package otlp

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/prometheus/otlptranslator"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"
	metricspb "go.opentelemetry.io/proto/otlp/metrics/v1"
)

const cumulativeTemporality = metricspb.AggregationTemporality_AGGREGATION_TEMPORALITY_CUMULATIVE

// Converter converts requests. The zero value takes the protobuf encoding and has no memory limit.
type Converter struct {
	JSON bool // the JSON encoding instead

	// Reserve is told of memory that the conversion needs, which can be far more than the size of the
	// request. Its error ends the conversion.
	Reserve func(bytes int) error
}

// Convert converts an encoded ExportMetricsServiceRequest. Metrics that Prometheus cannot represent
// are dropped: the request then holds the rest, and the error describes the first one dropped. A
// nil request means that body is malformed or that Reserve failed. body is not retained.
func (o Converter) Convert(body []byte) (*writev2.Request, error) {
	if o.Reserve == nil {
		o.Reserve = func(int) error { return nil }
	}
	req, err := o.decode(body)
	if err != nil {
		return nil, err
	}
	c := conversion{symbols: writev2.NewSymbolTable(), reserve: o.Reserve}
	for _, resource := range req.ResourceMetrics {
		if err := c.convertResource(resource); err != nil {
			return nil, err
		}
	}
	return &writev2.Request{Symbols: c.symbols.Symbols(), Timeseries: c.series}, c.dropErr
}

// conversion is the state of one call of Convert.
type conversion struct {
	reserve func(bytes int) error
	symbols writev2.SymbolsTable
	series  []writev2.TimeSeries
	dropErr error // reason for the first dropped metric

	labels map[string]string // job and instance of the current resource
	latest int64             // its newest sample time, milliseconds
	name   string            // name of the current metric
	meta   writev2.Metadata
}

func (c *conversion) dropMetric(name, reason string) {
	if c.dropErr == nil {
		c.dropErr = fmt.Errorf("metric %q: %s", name, reason)
	}
}

func (c *conversion) convertResource(r *metricspb.ResourceMetrics) error {
	attributes, err := convertAttributes(r.Resource.GetAttributes())
	if err != nil {
		return err
	}
	c.labels = map[string]string{}
	c.latest = 0
	if job := attributes["service.name"]; job != "" {
		if space := attributes["service.namespace"]; space != "" {
			job = space + "/" + job
		}
		c.labels["job"] = job
	}
	if instance := attributes["service.instance.id"]; instance != "" {
		c.labels["instance"] = instance
	}
	for _, scope := range r.ScopeMetrics {
		for _, m := range scope.Metrics {
			if err := c.convertMetric(m); err != nil {
				return err
			}
		}
	}
	return c.addTargetInfo(attributes)
}

// addTargetInfo adds the target_info series, which carries the remaining resource attributes.
func (c *conversion) addTargetInfo(attributes map[string]string) error {
	for _, name := range []string{"service.name", "service.namespace", "service.instance.id"} {
		delete(attributes, name)
	}

	// The series is useless if it has no attributes to carry, no job or instance to be joined on, or no sample from
	// which to take its time.
	if len(attributes) == 0 || len(c.labels) == 0 || c.latest == 0 {
		return nil
	}
	help := c.symbols.Symbolize("Target metadata")
	c.name = "target_info"
	c.meta = writev2.Metadata{Type: writev2.Metadata_METRIC_TYPE_GAUGE, HelpRef: help}
	return c.addSample("", attributes, writev2.Sample{Value: 1, Timestamp: c.latest})
}

// convertMetric adds the series of m. A metric that cannot be represented is dropped without an error, so that it
// does not cost the rest of the request.
func (c *conversion) convertMetric(m *metricspb.Metric) (err error) {
	// PromQL needs running totals. Adding up deltas would take state for each series, shared by all stores. The
	// getters return zero for the other data types, and an unspecified temporality counts as cumulative.
	ofSum := m.GetSum().GetAggregationTemporality()
	ofHistogram := m.GetHistogram().GetAggregationTemporality()
	ofExponential := m.GetExponentialHistogram().GetAggregationTemporality()
	temporality := cmp.Or(ofSum, ofHistogram, ofExponential, cumulativeTemporality)
	if temporality != cumulativeTemporality {
		c.dropMetric(m.Name, "only cumulative temporality is supported")
		return nil
	}

	// Prometheus' own translator adds the suffixes for unit and type, so that existing dashboards find the names.
	desc := otlptranslator.Metric{Name: m.Name, Unit: m.Unit}
	desc.Type, c.meta.Type = metricTypes(m)
	if desc.Type == otlptranslator.MetricTypeUnknown {
		c.dropMetric(m.Name, "missing or unknown data type")
		return nil
	}
	namer := otlptranslator.MetricNamer{WithMetricSuffixes: true}
	unit := otlptranslator.UnitNamer{}
	c.name, err = namer.Build(desc)
	if err != nil {
		c.dropMetric(m.Name, err.Error())
		return nil
	}
	c.meta.HelpRef = c.symbols.Symbolize(m.Description)
	c.meta.UnitRef = c.symbols.Symbolize(unit.Build(m.Unit))

	switch data := m.Data.(type) {
	case *metricspb.Metric_Gauge:
		return convertPoints(data.Gauge.GetDataPoints(), c.convertNumber)
	case *metricspb.Metric_Sum:
		return convertPoints(data.Sum.GetDataPoints(), c.convertNumber)
	case *metricspb.Metric_Histogram:
		return convertPoints(data.Histogram.GetDataPoints(), c.convertHistogram)
	case *metricspb.Metric_ExponentialHistogram:
		return convertPoints(data.ExponentialHistogram.GetDataPoints(), c.convertExponential)
	}

	// Only a summary is left, since unknown types were dropped above. An error from the points, unlike the cases
	// above, ends the whole conversion: it means that the request is malformed or has run out of memory.
	return convertPoints(m.GetSummary().GetDataPoints(), c.convertSummary)
}

// metricTypes returns the type of m for naming and for remote write metadata.
func metricTypes(m *metricspb.Metric) (otlptranslator.MetricType, writev2.Metadata_MetricType) {
	switch data := m.Data.(type) {
	case *metricspb.Metric_Gauge:
		return otlptranslator.MetricTypeGauge, writev2.Metadata_METRIC_TYPE_GAUGE
	case *metricspb.Metric_Sum:
		if data.Sum.IsMonotonic {
			return otlptranslator.MetricTypeMonotonicCounter, writev2.Metadata_METRIC_TYPE_COUNTER
		}
		return otlptranslator.MetricTypeNonMonotonicCounter, writev2.Metadata_METRIC_TYPE_GAUGE
	case *metricspb.Metric_Histogram:
		return otlptranslator.MetricTypeHistogram, writev2.Metadata_METRIC_TYPE_HISTOGRAM
	case *metricspb.Metric_ExponentialHistogram:
		return otlptranslator.MetricTypeExponentialHistogram, writev2.Metadata_METRIC_TYPE_HISTOGRAM
	case *metricspb.Metric_Summary:
		return otlptranslator.MetricTypeSummary, writev2.Metadata_METRIC_TYPE_SUMMARY
	}
	return otlptranslator.MetricTypeUnknown, writev2.Metadata_METRIC_TYPE_UNSPECIFIED
}

// addSample adds a single-sample series, named after the current metric plus suffix.
func (c *conversion) addSample(suffix string, attributes map[string]string, s writev2.Sample) error {
	return c.addSeries(suffix, attributes, s.Timestamp, writev2.TimeSeries{Samples: []writev2.Sample{s}})
}

// addSeries adds series, whose sample is from the time at, labeled with attributes. As in Prometheus,
// the values of attributes that map to the same label name are joined with semicolons.
func (c *conversion) addSeries(suffix string, attributes map[string]string, at int64, series writev2.TimeSeries) error {
	// Every bucket of a histogram repeats all attributes, so the output can be far larger than the request.
	if err := c.reserve(seriesBytes + len(c.name) + labelBytes*len(attributes)); err != nil {
		return err
	}

	// The keys are sorted because the order of joined values is part of the series' identity.
	all := map[string]string{}
	namer := otlptranslator.LabelNamer{}
	for _, key := range slices.Sorted(maps.Keys(attributes)) {
		name, err := namer.Build(key)
		if err != nil {
			return err
		}

		// An empty value is the same as an absent label, and so gets no separator after it.
		if before := all[name]; before != "" {
			all[name] = before + ";" + attributes[key]
		} else {
			all[name] = attributes[key]
		}
	}

	// The resource's job and instance, and the name, win over attributes. Remote write requires sorted labels.
	maps.Copy(all, c.labels)
	all["__name__"] = c.name + suffix
	series.Metadata = c.meta
	for _, name := range slices.Sorted(maps.Keys(all)) {
		series.LabelsRefs = append(series.LabelsRefs, c.symbols.Symbolize(name), c.symbols.Symbolize(all[name]))
	}

	// addTargetInfo gives its sample this time, since a resource has none of its own.
	c.latest = max(c.latest, at)
	c.series = append(c.series, series)
	return nil
}
