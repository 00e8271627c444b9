package monitor

import (
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/benchfs/benchfs/internal/model/placement"
)

func (m *Monitor) registerGauges() {
	m.cfg.Registry.MustRegister(
		m.cfg.Zones.Collector(m.describePeer),
		m.newChainGauge("degraded", func(h placement.Health) int { return h.Degraded }),
		m.newChainGauge("unreachable", func(h placement.Health) int { return h.Unavailable }),
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "benchfs_metrics_push_interval_seconds", Help: "Time between samples, which bounds windows of rates.",
		}, func() float64 { return time.Duration(m.cfg.Settings().PushInterval).Seconds() }),
	)
	m.registerExpiry("cluster", m.cfg.Credentials.Expires)
	if m.cfg.Access != nil {
		m.registerExpiry("web", m.cfg.Access.Expires)
	}
}

// newChainGauge returns a gauge of the chains in a state, according to the local cluster map.
func (m *Monitor) newChainGauge(state string, count func(placement.Health) int) prometheus.Collector {
	return prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "benchfs_node_chains", ConstLabels: prometheus.Labels{"state": state},
		Help: "Number of chains that are under-replicated (degraded) or have no reachable replica (unreachable).",
	}, func() float64 { return float64(count(m.health.get(m.cfg.Meta.Map()))) })
}

// healthCache saves an idle node from scanning all chains whenever its metrics are collected.
type healthCache struct{ last atomic.Pointer[mapHealth] }

type mapHealth struct {
	m      *placement.Map
	health placement.Health
}

func (c *healthCache) get(m *placement.Map) placement.Health {
	last := c.last.Load()
	if last == nil || last.m != m {
		last = &mapHealth{m, m.Health()}
		c.last.Store(last)
	}
	return last.health
}

// registerExpiry exports the expiry time of a certificate, if one is configured.
func (m *Monitor) registerExpiry(use string, expires func() time.Time) {
	if expires().IsZero() {
		return
	}
	m.cfg.Registry.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "benchfs_node_certificate_expiry_timestamp_seconds", ConstLabels: prometheus.Labels{"use": use},
		Help: "Expiry time of the node's cluster or web certificate, in seconds since the Unix epoch.",
	}, func() float64 { return float64(expires().Unix()) }))
}
