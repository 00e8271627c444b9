package extent

import "github.com/prometheus/client_golang/prometheus"

type metrics struct {
	flushes prometheus.Histogram
}

func newMetrics() *metrics {
	return &metrics{
		flushes: prometheus.NewHistogram(prometheus.HistogramOpts{
			Name:    "benchfs_chunkstore_flush_seconds",
			Help:    "Latency of flushing data files and journal to disk.",
			Buckets: prometheus.ExponentialBuckets(50e-6, 2, 16),
		}),
	}
}
