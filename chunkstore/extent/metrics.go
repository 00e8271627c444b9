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
			Buckets: prometheus.ExponentialBuckets(1.0/(1<<14), 2, 18), // to 8 s; 0.5 is the threshold of an alert
		}),
	}
}
