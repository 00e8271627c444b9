package metaserver

import "github.com/prometheus/client_golang/prometheus"

// capMetrics counts the effects of a full table of capabilities, over all terms.
type capMetrics struct{ evicted, refused prometheus.Counter }

func (s *Server) registerCapMetrics() capMetrics {
	used := prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "benchfs_metaserver_capabilities", Help: "Records of what sessions cache or have open; 0 on a follower.",
	}, func() float64 {
		if l := s.leader.Peek(); l != nil && l.term.Check() == nil {
			return float64(l.caps.Len())
		}
		return 0
	})
	limit := prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "benchfs_metaserver_capabilities_limit", Help: "Capabilities at which this node would grant no more.",
	}, func() float64 { return float64(s.cfg.MaxCapabilities) })
	evicted := prometheus.NewCounter(prometheus.CounterOpts{
		Name: "benchfs_metaserver_capabilities_evicted_total", Help: "Capabilities taken back to make room.",
	})
	refused := prometheus.NewCounter(prometheus.CounterOpts{
		Name: "benchfs_metaserver_capabilities_refused_total", Help: "Capabilities not granted for lack of room.",
	})
	s.cfg.Registerer.MustRegister(used, limit, evicted, refused)
	return capMetrics{evicted, refused}
}
