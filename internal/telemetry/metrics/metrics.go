// Package metrics holds the registry of a node, instruments that are cheap enough for every operation, and the agent that
// pushes the registry to the cluster's stores.
//
// Names are benchfs_<package>_<what>_<unit>[_total], in seconds and bytes. A component takes a [prometheus.Registerer]. What
// happens seldom is counted with client_golang's own types; what happens with every operation is counted so, and the child
// is looked up once, when the component is made:
//
//	requests := metrics.NewCounterVec(prometheus.Opts{Name: "benchfs_rpc_requests_total", Help: "Requests answered."}, "method", "code")
//	latency := metrics.NewHistogramVec(metrics.HistogramOpts{Name: "benchfs_rpc_request_seconds", Help: "Time to answer."}, "method")
//	reg.MustRegister(requests, latency)
//	readOK, readTime := requests.With("read", "ok"), latency.With("read") // once
//
//	readOK.Inc()                   // per operation: no lock, no lookup, no allocation
//	readTime.Observe(int64(spent)) // nanoseconds
package metrics

import (
	"runtime"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
)

// NewRegistry returns a registry with the runtime's and the process's own metrics and benchfs_build_info.
func NewRegistry(nodeID, version string) *prometheus.Registry {
	reg := prometheus.NewRegistry()
	build := prometheus.NewGauge(prometheus.GaugeOpts{
		Name:        "benchfs_build_info",
		Help:        "Always 1; the labels say which node runs which version.",
		ConstLabels: prometheus.Labels{"node": nodeID, "version": version, "goversion": runtime.Version()},
	})
	build.Set(1)
	reg.MustRegister(build, collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	return reg
}
