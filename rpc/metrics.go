package rpc

import (
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/telemetry/metrics"
	"github.com/benchfs/benchfs/rpc/wire"
)

// traffic counts what one side of the wire does.
type traffic struct {
	requests       *metrics.CounterVec
	seconds        *metrics.HistogramVec
	received, sent *metrics.Counter
}

// newTraffic registers the counters under prefix; reg may be nil.
func newTraffic(reg prometheus.Registerer, prefix, requests, seconds string) *traffic {
	bytes := func(name, help string) *metrics.CounterVec {
		return metrics.NewCounterVec(prometheus.Opts{Name: prefix + name, Help: help})
	}
	received := bytes("received_bytes_total", "Bytes of heads and bodies received.")
	sent := bytes("sent_bytes_total", "Bytes of heads and bodies sent.")
	t := &traffic{
		requests: metrics.NewCounterVec(prometheus.Opts{Name: prefix + "requests_total", Help: requests}, "method", "code"),
		seconds:  metrics.NewHistogramVec(metrics.HistogramOpts{Name: prefix + "request_seconds", Help: seconds}, "method"),
		received: received.With(),
		sent:     sent.With(),
	}
	register(reg, t.requests, t.seconds, received, sent)
	return t
}

func register(reg prometheus.Registerer, cs ...prometheus.Collector) {
	if reg != nil {
		reg.MustRegister(cs...)
	}
}

// outcome is how a call ended, as the label code tells it: an errno, or one of the following.
type outcome int

const (
	outcomeOK outcome = -iota
	outcomeRedirect
	outcomeTransient
	outcomeBroken
	outcomeUnavailable
	outcomeUnknown
	outcomes = 6
	maxErrno = 133
)

var outcomeNames = [outcomes]string{"ok", "redirect", "transient", "broken", "unavailable", "unknown"}

func outcomeOf(st *wire.Status) outcome {
	switch st.Class {
	case wire.OK:
		return outcomeOK
	case wire.Errno:
		return outcome(st.Errno)
	case wire.Redirect:
		return outcomeRedirect
	case wire.Transient:
		return outcomeTransient
	}
	return outcomeBroken
}

// String returns the value of the label code.
func (o outcome) String() string {
	if o <= 0 {
		return outcomeNames[-o]
	}
	if name := unix.ErrnoName(syscall.Errno(o)); name != "" {
		return strings.ToLower(name)
	}
	return "errno"
}

// methodStats counts the calls of one method. Its counters are looked up once.
type methodStats struct {
	t       *traffic
	name    string
	seconds *metrics.Histogram
	codes   [outcomes + maxErrno + 1]atomic.Pointer[metrics.Counter]
}

func (t *traffic) method(name string) *methodStats {
	s := &methodStats{t: t, name: name, seconds: t.seconds.With(name)}
	s.count(outcomeOK, 0)
	return s
}

// done counts a call that ended as o after d. 0 stands for one that mostly waited.
func (s *methodStats) done(o outcome, d time.Duration) {
	s.count(o, 1)
	if d > 0 {
		s.seconds.Observe(int64(d))
	}
}

func (s *methodStats) count(o outcome, n uint64) {
	if o > maxErrno {
		o = outcomeBroken
	}
	p := &s.codes[o+outcomes-1]
	c := p.Load()
	if c == nil {
		c = s.t.requests.With(s.name, o.String())
		p.Store(c)
	}
	c.Add(n)
}
