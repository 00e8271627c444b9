package rpc

import (
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/stats/metrics"
	"github.com/benchfs/benchfs/rpc/wire"
)

// trafficStats holds the request and byte metrics of a client or server.
type trafficStats struct {
	requests       *metrics.CounterVec
	seconds        *metrics.HistogramVec
	received, sent *metrics.Counter
}

// newTrafficStats registers the counters under prefix; reg may be nil.
func newTrafficStats(reg prometheus.Registerer, prefix, requests, seconds string) *trafficStats {
	counter := func(name, help string, labels ...string) *metrics.CounterVec {
		return metrics.NewCounterVec(prometheus.Opts{Name: prefix + name, Help: help}, labels...)
	}
	received := counter("received_bytes_total", "RPC bytes received, including frame heads and bodies.")
	sent := counter("sent_bytes_total", "RPC bytes sent, including frame heads and bodies.")
	latency := metrics.HistogramOpts{Name: prefix + "request_seconds", Help: seconds}
	t := &trafficStats{
		requests: counter("requests_total", requests, "method", "code"),
		seconds:  metrics.NewHistogramVec(latency, "method"),
		received: received.With(),
		sent:     sent.With(),
	}
	if reg != nil {
		reg.MustRegister(t.requests, t.seconds, received, sent)
	}
	return t
}

// outcome is a call's result for the "code" label: a positive errno or one of the constants below.
type outcome int

const (
	outcomeOK outcome = -iota
	outcomeRedirect
	outcomeTransient
	outcomeBroken
	outcomeUnavailable
	outcomeUnknown
	outcomes = 6   // the number of constants above
	maxErrno = 133 // EHWPOISON, the highest errno of Linux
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

// String returns the value of the "code" label.
func (o outcome) String() string {
	if o <= 0 {
		return outcomeNames[-o]
	}
	if name := unix.ErrnoName(syscall.Errno(o)); name != "" {
		return strings.ToLower(name)
	}
	return "errno"
}

// methodStats caches the metrics of one method to avoid label lookups on the data path.
type methodStats struct {
	t       *trafficStats
	name    string
	seconds *metrics.Histogram
	codes   [outcomes + maxErrno + 1]atomic.Pointer[metrics.Counter]
}

func (t *trafficStats) method(name string) *methodStats {
	s := &methodStats{t: t, name: name, seconds: t.seconds.With(name)}
	s.count(outcomeOK, 0)
	return s
}

// recordCall counts a call with outcome o and latency d. Long polls pass 0 to skip the histogram.
func (s *methodStats) recordCall(o outcome, d time.Duration) {
	s.count(o, 1)
	if d > 0 {
		s.seconds.Observe(int64(d))
	}
}

func (s *methodStats) count(o outcome, n uint64) {
	if o > maxErrno {
		o = outcomeBroken
	}

	// The offset moves the most negative outcome to index 0.
	p := &s.codes[o+outcomes-1]
	c := p.Load()
	if c == nil {
		c = s.t.requests.With(s.name, o.String())
		p.Store(c)
	}
	c.Add(n)
}
