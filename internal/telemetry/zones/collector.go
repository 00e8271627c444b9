package zones

import (
	"github.com/prometheus/client_golang/prometheus"
)

func desc(name, help string, labels ...string) *prometheus.Desc {
	return prometheus.NewDesc("benchfs_"+name, help, labels, nil)
}

var (
	upstreamRequests = desc("upstream_requests_total", "Calls of other nodes, by how they ended.", "upstream", "server", "class")
	upstreamBytes    = desc("upstream_bytes_total", "Bytes received from and sent to other nodes.", "upstream", "server", "direction")
	upstreamSeconds  = desc("upstream_response_seconds", "Time of calls: request has all waiting, response begins when the call was sent.", "upstream", "server", "type")
	upstreamUp       = desc("upstream_server_up", "1 for a node that shows signs of life.", "upstream", "server")
	serverRequests   = desc("server_requests_total", "Requests answered, by how they ended.", "zone", "class")
	serverBytes      = desc("server_bytes_total", "Bytes of requests and answers.", "zone", "direction")
	serverSeconds    = desc("server_request_seconds", "Time until a request was answered.", "zone")
	serverConns      = desc("server_connections", "Connections by state: active, and accepted and refused so far.", "zone", "state")
	filterRequests   = desc("filter_requests_total", "Requests by whom they were for.", "filter", "name", "class")
	filterBytes      = desc("filter_bytes_total", "Bytes by whom they were for.", "filter", "name", "direction")
	filterSeconds    = desc("filter_request_seconds", "Time of requests by whom they were for.", "filter", "name")
	droppedZones     = desc("zones_dropped_total", "Zones that had to make room for others.", "group")
	cacheBytes       = desc("cache_size_bytes", "Room in a cache: max and used.", "zone", "type")
	cacheHits        = desc("cache_hits_total", "Questions to a cache, by what it did for them.", "zone", "status")
	cacheTraffic     = desc("cache_bytes_total", "What has come into a cache, and what was answered from it.", "zone", "direction")
)

// Collector returns the zones as metrics. describe tells of a peer.
func (s *Set) Collector(describe func(addr string) Peer) prometheus.Collector {
	return &collector{s, describe}
}

type collector struct {
	*Set
	describe func(string) Peer
}

// Describe implements [prometheus.Collector]: it tells nothing, since which zones there are is seen in time.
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
		ch <- prometheus.MustNewConstMetricWithCreatedTimestamp(d, prometheus.CounterValue, v, z.made, labels...)
	}
	gauge := func(d *prometheus.Desc, v float64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, v, labels...)
	}
	traffic := func(z *Zone, requests, bytes *prometheus.Desc, labels ...string) {
		counts := z.sinceStart()
		for class := range Classes {
			since(z, requests, float64(counts.class(class)), append(labels[:len(labels):len(labels)], class.String())...)
		}
		in, out := counts.bytes()
		since(z, bytes, float64(in), append(labels[:len(labels):len(labels)], "in")...)
		since(z, bytes, float64(out), append(labels[:len(labels):len(labels)], "out")...)
	}
	for _, g := range c.list("") {
		count(droppedZones, g.dropped.Load(), g.key())
		for _, z := range g.list() {
			switch g.kind {
			case Servers:
				traffic(z, serverRequests, serverBytes, z.name)
				ch <- z.metric(request, serverSeconds, z.name)
				gauge(serverConns, float64(z.conns.Load()), z.name, "active")
				gauge(serverConns, float64(z.accepted.Load()), z.name, "accepted")
				gauge(serverConns, float64(z.refused.Load()), z.name, "refused")
			case Filters:
				traffic(z, filterRequests, filterBytes, g.name, z.name)
				ch <- z.metric(request, filterSeconds, g.name, z.name)
			case Upstreams:
				traffic(z, upstreamRequests, upstreamBytes, g.name, z.name)
				ch <- z.metric(request, upstreamSeconds, g.name, z.name, "request")
				ch <- z.metric(response, upstreamSeconds, g.name, z.name, "response")
				up := 0.0
				if c.describe(z.name).Up {
					up = 1
				}
				gauge(upstreamUp, up, g.name, z.name)
			}
		}
	}
	for _, z := range c.cacheList() {
		most, used := z.size()
		gauge(cacheBytes, float64(most), z.name, "max")
		gauge(cacheBytes, float64(used), z.name, "used")
		n := z.sinceStart()
		for status := range Statuses {
			count(cacheHits, n[status], z.name, status.String())
		}
		count(cacheTraffic, n[In], z.name, "in")
		count(cacheTraffic, n[Out], z.name, "out")
	}
}

// metric returns the times of requests, or of responses, as a histogram.
func (z *Zone) metric(of func(*part) *timing, d *prometheus.Desc, labels ...string) prometheus.Metric {
	sum, counts := z.sinceStart().times(of)
	total, below := uint64(0), map[float64]uint64{}
	for i, n := range counts {
		if total += n; i < buckets-1 {
			below[bound(i).Seconds()] = total
		}
	}
	return prometheus.MustNewConstHistogramWithCreatedTimestamp(d, total, sum.Seconds(), below, z.made, labels...)
}
