package zones

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

func newDesc(name, help string, labels ...string) *prometheus.Desc {
	return prometheus.NewDesc("benchfs_"+name, help, labels, nil)
}

var (
	upstreamRequests = newDesc("upstream_requests_total", "Requests to other nodes, by outcome class.", "upstream", "server", "class")
	upstreamBytes    = newDesc("upstream_bytes_total", "Bytes received from and sent to other nodes.", "upstream", "server", "direction")
	upstreamSeconds  = newDesc("upstream_response_seconds", "Upstream latency: type request includes queueing, type response starts when the request is sent.", "upstream", "server", "type")
	upstreamUp       = newDesc("upstream_server_up", "Whether the upstream node is up (1) or not (0).", "upstream", "server")
	serverRequests   = newDesc("server_requests_total", "Requests served, by outcome class.", "zone", "class")
	serverBytes      = newDesc("server_bytes_total", "Request and response bytes.", "zone", "direction")
	serverSeconds    = newDesc("server_request_seconds", "Latency of requests served.", "zone")
	serverConns      = newDesc("server_connections", "Connections by state: currently active, total accepted and total refused.", "zone", "state")
	filterRequests   = newDesc("filter_requests_total", "Requests per filter zone, such as a user, job or client.", "filter", "name", "class")
	filterBytes      = newDesc("filter_bytes_total", "Bytes transferred per filter zone.", "filter", "name", "direction")
	filterSeconds    = newDesc("filter_request_seconds", "Request latency per filter zone.", "filter", "name")
	droppedZones     = newDesc("zones_dropped_total", "Zones evicted because their group was full.", "group")
	cacheBytes       = newDesc("cache_size_bytes", "Cache capacity (max) and usage (used).", "zone", "type")
	cacheHits        = newDesc("cache_hits_total", "Cache lookups by status.", "zone", "status")
	cacheTraffic     = newDesc("cache_bytes_total", "Bytes inserted into (in) and served from (out) the cache.", "zone", "direction")
)

// Collector exports the zones as Prometheus metrics. describe returns the state of an upstream.
func (s *Set) Collector(describe func(addr string) Peer) prometheus.Collector {
	return &collector{s, describe}
}

type collector struct {
	*Set
	describe func(string) Peer
}

// Describe implements [prometheus.Collector].
func (c *collector) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{
		upstreamRequests, upstreamBytes, upstreamSeconds, upstreamUp, serverRequests, serverBytes, serverSeconds, serverConns,
		filterRequests, filterBytes, filterSeconds, droppedZones, cacheBytes, cacheHits, cacheTraffic,
	} {
		ch <- d
	}
}

// Collect implements [prometheus.Collector].
func (c *collector) Collect(ch chan<- prometheus.Metric) {
	count := func(d *prometheus.Desc, n uint64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.CounterValue, float64(n), labels...)
	}
	since := func(z *Zone, d *prometheus.Desc, v float64, labels ...string) {
		ch <- prometheus.MustNewConstMetricWithCreatedTimestamp(d, prometheus.CounterValue, v, z.created, labels...)
	}
	gauge := func(d *prometheus.Desc, v float64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, v, labels...)
	}
	traffic := func(z *Zone, requests, bytes *prometheus.Desc, labels ...string) {
		counts := z.sinceStart()
		for class := range NumClasses {
			since(z, requests, float64(counts.requestsByClass(class)), append(labels[:len(labels):len(labels)], class.String())...)
		}
		in, out := counts.bytes()
		since(z, bytes, float64(in), append(labels[:len(labels):len(labels)], "in")...)
		since(z, bytes, float64(out), append(labels[:len(labels):len(labels)], "out")...)
	}
	for _, g := range c.listGroups("") {
		count(droppedZones, g.dropped.Load(), g.key())
		for _, z := range g.list() {
			switch g.kind {
			case Servers:
				traffic(z, serverRequests, serverBytes, z.name)
				ch <- z.histogramMetric(requestLatency, serverSeconds, z.name)
				gauge(serverConns, float64(z.conns.Load()), z.name, "active")
				gauge(serverConns, float64(z.accepted.Load()), z.name, "accepted")
				gauge(serverConns, float64(z.refused.Load()), z.name, "refused")
			case Filters:
				if z.isDormant() {
					continue
				}
				traffic(z, filterRequests, filterBytes, g.name, z.name)
				ch <- z.histogramMetric(requestLatency, filterSeconds, g.name, z.name)
			case Upstreams:
				traffic(z, upstreamRequests, upstreamBytes, g.name, z.name)
				ch <- z.histogramMetric(requestLatency, upstreamSeconds, g.name, z.name, "request")
				ch <- z.histogramMetric(responseLatency, upstreamSeconds, g.name, z.name, "response")
				up := 0.0
				if c.describe(z.name).Up {
					up = 1
				}
				gauge(upstreamUp, up, g.name, z.name)
			}
		}
	}
	for _, z := range c.listCaches() {
		limit, used := z.size()
		gauge(cacheBytes, float64(limit), z.name, "max")
		gauge(cacheBytes, float64(used), z.name, "used")
		n := z.sinceStart()
		for status := range NumCacheStatuses {
			count(cacheHits, n[status], z.name, status.String())
		}
		count(cacheTraffic, n[CacheIn], z.name, "in")
		count(cacheTraffic, n[CacheOut], z.name, "out")
	}
}

// dormantAfter is how long an unused filter zone is still exported.
const dormantAfter = time.Hour

// isDormant reports whether a zone has had no requests lately, or none since it was restored. Jobs and
// directories come and go, and each would otherwise keep 34 series alive in the metrics stores until
// it is evicted.
func (z *Zone) isDormant() bool {
	return time.Since(time.UnixMilli(z.lastUsed())) > dormantAfter || z.restored.Load() != nil && z.sinceStart().Requests() == 0
}

// histogramMetric exports the request or response latencies as a classic histogram.
func (z *Zone) histogramMetric(field func(*shard) *latencyHistogram, d *prometheus.Desc, labels ...string) prometheus.Metric {
	sum, counts := z.sinceStart().sumLatencies(field)
	total, cumulative := uint64(0), map[float64]uint64{}
	for i, n := range counts {
		if total += n; i < numBuckets-1 {
			cumulative[bucketBound(i).Seconds()] = total
		}
	}
	return prometheus.MustNewConstHistogramWithCreatedTimestamp(d, total, sum.Seconds(), cumulative, z.created, labels...)
}
