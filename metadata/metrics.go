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

	"github.com/benchfs/benchfs/internal/telemetry/metrics"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	maxKind  = 64
	maxErrno = 133
)

// Outcomes of a command beside the errnos, which count from 0 = ok.
const (
	codeRedirect = maxErrno + 1 + iota
	codeTransient
	codeUnknown
	codes
)

// instruments are the metrics of a service. Counters are looked up once for each pair of command and outcome.
type instruments struct {
	commands *metrics.CounterVec
	seconds  *metrics.HistogramVec
	counters [maxKind][codes]atomic.Pointer[metrics.Counter]
	times    [maxKind]*metrics.Histogram
	batch    prometheus.Histogram
	snapshot prometheus.Histogram
}

func newInstruments() *instruments {
	m := &instruments{
		commands: metrics.NewCounterVec(prometheus.Opts{Name: "benchfs_metadata_commands_total", Help: "Changes of the metadata asked of this node."}, "command", "code"),
		seconds:  metrics.NewHistogramVec(metrics.HistogramOpts{Name: "benchfs_metadata_command_seconds", Help: "Time until a change was durable and applied, or failed."}, "command"),
		batch: prometheus.NewHistogram(prometheus.HistogramOpts{
			Name: "benchfs_metadata_batch_commands", Help: "Commands that shared a log entry.", Buckets: prometheus.ExponentialBuckets(1, 2, 10),
		}),
		snapshot: prometheus.NewHistogram(prometheus.HistogramOpts{
			Name: "benchfs_metadata_snapshot_seconds", Help: "Time to write a snapshot.", Buckets: prometheus.ExponentialBuckets(0.01, 4, 8),
		}),
	}
	command.Kinds(func(k command.Kind, _ bool) {
		m.times[k%maxKind] = m.seconds.With(k.String())
		m.count(k, 0, 0)
	})
	return m
}

// done counts a command that took d.
func (m *instruments) done(k command.Kind, errno syscall.Errno, err error, d time.Duration) {
	m.count(k, code(errno, err), 1)
	if h := m.times[k%maxKind]; h != nil {
		h.Observe(int64(d))
	}
}

func (m *instruments) count(k command.Kind, code int, n uint64) {
	p := &m.counters[k%maxKind][code]
	c := p.Load()
	if c == nil {
		c = m.commands.With(k.String(), codeName(code))
		p.Store(c)
	}
	c.Add(n)
}

func code(errno syscall.Errno, err error) int {
	if err == nil {
		return int(min(errno, maxErrno))
	}
	var s *wire.Status
	switch {
	case err == ErrUnknownOutcome || !errors.As(err, &s): // it is never wrapped here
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

// register makes the metrics known to reg.
func (s *Service) register(reg prometheus.Registerer) {
	gauge := func(name, help string, value func() float64) prometheus.Collector {
		return prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "benchfs_metadata_" + name, Help: help}, func() float64 {
			if !s.takesPart() {
				return 0
			}
			return value()
		})
	}
	class := func(name string) prometheus.Collector {
		o := prometheus.GaugeOpts{Name: "benchfs_cluster_info", Help: "1 for what the cluster promises.", ConstLabels: prometheus.Labels{"durability": name}}
		return prometheus.NewGaugeFunc(o, func() float64 { return truth(s.Durability() == name) })
	}
	reg.MustRegister(class("replicated"), class("ephemeral"), s.metrics.commands, s.metrics.seconds, s.metrics.batch, s.metrics.snapshot,
		gauge("cache_entries", "Answers to lookups in the cache.", func() float64 { return float64(s.CacheLen()) }),
		gauge("raft_term", "Term of the newest leader known.", func() float64 { return float64(s.raft.CurrentTerm()) }),
		gauge("raft_index", "Last entry of this node's log.", func() float64 { return float64(s.raft.LastIndex()) }),
		gauge("raft_applied_index", "Last log entry applied.", func() float64 { return float64(s.raft.AppliedIndex()) }),
		gauge("leader", "1 on the node that leads the metadata.", func() float64 { return truth(s.raft.State() == raft.Leader) }))
}

func truth(b bool) float64 {
	if b {
		return 1
	}
	return 0
}
