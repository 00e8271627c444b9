package metadata

import (
	"errors"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/hashicorp/raft"
	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/stats/metrics"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	maxKind  = 64  // above every command.Kind
	maxErrno = 133 // EHWPOISON, the highest in Linux
)

// Outcome codes beyond the errno range. Code 0 is success.
const (
	codeRedirect = maxErrno + 1 + iota
	codeTransient
	codeUnknown
	numCodes
)

// serviceMetrics holds the service's metrics. Counters are cached by command kind and outcome to
// avoid a label lookup per command.
type serviceMetrics struct {
	commands  *metrics.CounterVec
	seconds   *metrics.HistogramVec
	counters  [maxKind][numCodes]atomic.Pointer[metrics.Counter]
	latencies [maxKind]*metrics.Histogram
	batch     prometheus.Histogram
	snapshot  prometheus.Histogram
}

func newServiceMetrics() *serviceMetrics {
	m := &serviceMetrics{
		commands: metrics.NewCounterVec(prometheus.Opts{
			Name: "benchfs_metadata_commands_total", Help: "Metadata commands submitted to this node.",
		}, "command", "code"),
		seconds: metrics.NewHistogramVec(metrics.HistogramOpts{
			Name: "benchfs_metadata_command_seconds",
			Help: "Latency of metadata commands until they are committed and applied, or fail.",
		}, "command"),
		batch: prometheus.NewHistogram(prometheus.HistogramOpts{
			Name: "benchfs_metadata_batch_commands", Help: "Commands per Raft log entry.",
			Buckets: prometheus.ExponentialBuckets(1, 2, 10),
		}),
		snapshot: prometheus.NewHistogram(prometheus.HistogramOpts{
			Name: "benchfs_metadata_snapshot_seconds", Help: "Time to write a snapshot.",
			Buckets: prometheus.ExponentialBuckets(0.01, 4, 8),
		}),
	}
	command.Kinds(func(k command.Kind, _ bool) {
		m.latencies[k%maxKind] = m.seconds.With(k.String())
		m.countCommands(k, 0, 0) // exports the series before the first command
	})
	return m
}

// observeCommand records the outcome and latency of a command.
func (m *serviceMetrics) observeCommand(k command.Kind, errno syscall.Errno, err error, d time.Duration) {
	m.countCommands(k, outcomeCode(errno, err), 1)
	if h := m.latencies[k%maxKind]; h != nil {
		h.Observe(int64(d))
	}
}

func (m *serviceMetrics) countCommands(k command.Kind, code int, n uint64) {
	p := &m.counters[k%maxKind][code]
	c := p.Load()
	if c == nil {
		c = m.commands.With(k.String(), codeName(code))
		p.Store(c)
	}
	c.Add(n)
}

func outcomeCode(errno syscall.Errno, err error) int {
	if err == nil {
		return int(min(errno, maxErrno))
	}
	var s *wire.Status
	switch {
	case err == ErrUnknownOutcome || !errors.As(err, &s): // never wrapped here
		return codeUnknown
	case s.Class == wire.Redirect:
		return codeRedirect
	}
	return codeTransient
}

func codeName(code int) string {
	switch code {
	case 0:
		return "ok"
	case codeRedirect:
		return "redirect"
	case codeTransient:
		return "transient"
	case codeUnknown:
		return "unknown"
	}
	if name := unix.ErrnoName(syscall.Errno(code)); name != "" {
		return strings.ToLower(name)
	}
	return "errno"
}

// registerMetrics registers the service's metrics with reg.
func (s *Service) registerMetrics(reg prometheus.Registerer) {
	c := s.Raft
	for _, class := range []string{"persistent", "ephemeral"} {
		reg.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "benchfs_cluster_info", Help: "1 for the cluster's durability class, otherwise 0.",
			ConstLabels: prometheus.Labels{"durability": class},
		}, func() float64 { return boolToFloat(s.Durability() == class) }))
	}
	isLeader := func() float64 { return boolToFloat(c.IsRunning() && c.raft.State() == raft.Leader) }
	lastIndex := func() uint64 { return c.readCounter((*raft.Raft).LastIndex) }
	reg.MustRegister(c.metrics.commands, c.metrics.seconds, c.metrics.batch, c.metrics.snapshot,
		newGauge("raft_term", "Current Raft term.", c.Term),
		newGauge("raft_index", "Index of the last entry in this node's Raft log.", lastIndex),
		newGauge("raft_applied_index", "Index of the last applied Raft log entry.", c.AppliedIndex),
		newGauge("leader", "1 if this node is the metadata leader, otherwise 0.", isLeader))
}

func newGauge[T int | uint64 | float64](name, help string, value func() T) prometheus.Collector {
	o := prometheus.GaugeOpts{Name: "benchfs_metadata_" + name, Help: help}
	return prometheus.NewGaugeFunc(o, func() float64 { return float64(value()) })
}

func boolToFloat(b bool) float64 {
	if b {
		return 1
	}
	return 0
}
