package metrics

import (
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
	"google.golang.org/protobuf/types/known/timestamppb"
)

// CounterVec is a set of counters that differ in their label values.
type CounterVec struct{ vec[*Counter] }

// NewCounterVec returns a set of counters to be registered.
func NewCounterVec(opts prometheus.Opts, labels ...string) *CounterVec {
	desc := prometheus.NewDesc(prometheus.BuildFQName(opts.Namespace, opts.Subsystem, opts.Name), opts.Help, labels, opts.ConstLabels)
	return &CounterVec{newVec(desc, func(values []string) *Counter {
		return &Counter{desc: desc, labels: prometheus.MakeLabelPairs(desc, values), made: timestamppb.Now(), cells: make([]cell, shards)}
	})}
}

// Counter is a number that only grows.
type Counter struct {
	cells  []cell
	desc   *prometheus.Desc
	labels []*dto.LabelPair
	made   *timestamppb.Timestamp
}

// cell is alone on its cache lines: processors fetch them in pairs.
type cell struct {
	n atomic.Uint64
	_ [120]byte
}

// Inc adds one.
func (c *Counter) Inc() { c.Add(1) }

// Add adds n.
func (c *Counter) Add(n uint64) { c.cells[Shard(len(c.cells))].n.Add(n) }

// Value returns the sum so far.
func (c *Counter) Value() uint64 {
	var sum uint64
	for i := range c.cells {
		sum += c.cells[i].n.Load()
	}
	return sum
}

// Desc implements prometheus.Metric.
func (c *Counter) Desc() *prometheus.Desc { return c.desc }

// Write implements prometheus.Metric.
func (c *Counter) Write(out *dto.Metric) error {
	value := float64(c.Value())
	out.Label = c.labels
	out.Counter = &dto.Counter{Value: &value, CreatedTimestamp: c.made}
	return nil
}
