package nginx

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/benchfs/benchfs/internal/stats/zones"
)

// loggedClasses are the outcomes that an HTTP status maps to.
var loggedClasses = []zones.Class{zones.OK, zones.Retry, zones.ClientError, zones.ServerError}

func vtsDesc(name, help string, labels ...string) *prometheus.Desc {
	return prometheus.NewDesc("nginx_vts_"+name, help, labels, nil)
}

var (
	vtsServerRequests   = vtsDesc("server_requests_total", "Requests by HTTP status class.", "host", "code")
	vtsServerBytes      = vtsDesc("server_bytes_total", "Request and response bytes.", "host", "direction")
	vtsServerSeconds    = vtsDesc("server_request_duration_seconds", "Request latency.", "host")
	vtsUpstreamRequests = vtsDesc("upstream_requests_total",
		"Upstream requests by HTTP status class.", "upstream", "backend", "code")
	vtsUpstreamBytes = vtsDesc("upstream_bytes_total",
		"Bytes received from and sent to upstream servers.", "upstream", "backend", "direction")
	vtsUpstreamSeconds = vtsDesc("upstream_response_duration_seconds",
		"Upstream response time.", "upstream", "backend")
	vtsCacheRequests = vtsDesc("cache_requests_total", "Cache lookups by status.", "cache_zone", "status")
	vtsCacheBytes    = vtsDesc("cache_bytes_total",
		"Bytes fetched from upstreams (in) and sent to clients (out) for requests that used the cache.",
		"cache_zone", "direction")
	vtsMalformed = vtsDesc("strange_messages_total",
		"Syslog messages that did not match the access log format in docs/metrics.md.")

	// Dashboards for ngx_vts select these by server and zone. The other labels repeat those values,
	// for joins with the metrics above.
	vtsUpstreamUp = vtsDesc("upstream_server_up",
		"Whether the last attempt to reach the server got a response (1) or not (0).", "upstream", "backend", "server")
	vtsUpstreamMean = vtsDesc("upstream_response_seconds",
		"Mean upstream response time over the last minute.", "upstream", "backend", "server")
	vtsCacheHits = vtsDesc("cache_hits_total", "Cache lookups by status.", "cache_zone", "zone", "status")
	vtsCacheSize = vtsDesc("cache_size_bytes",
		"Cache capacity (max) and disk usage (used).", "cache_zone", "zone", "type")
)

// Describe implements [prometheus.Collector].
func (n *Receiver) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{
		vtsServerRequests, vtsServerBytes, vtsServerSeconds, vtsUpstreamRequests, vtsUpstreamBytes,
		vtsUpstreamSeconds, vtsCacheRequests, vtsCacheBytes, vtsMalformed,
		vtsUpstreamUp, vtsUpstreamMean, vtsCacheHits, vtsCacheSize,
	} {
		ch <- d
	}
}

// Collect implements [prometheus.Collector]. It exports only what an access log can reveal. Whatever is unknown is
// left out, since a zero would read as a measurement.
func (n *Receiver) Collect(ch chan<- prometheus.Metric) {
	count := func(d *prometheus.Desc, n uint64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.CounterValue, float64(n), labels...)
	}
	traffic := func(z zones.Totals, requests, bytes *prometheus.Desc, labels ...string) {
		labels = labels[:len(labels):len(labels)] // makes each append copy
		for _, class := range loggedClasses {
			count(requests, z.Requests[class], append(labels, class.HTTPClass())...)
		}
		count(bytes, z.In, append(labels, "in")...)
		count(bytes, z.Out, append(labels, "out")...)
	}

	for _, z := range n.Set.Totals() {
		// record creates only zones of servers and of upstreams. The log has the time of the whole request for the
		// former, and only the response time for the latter.
		if z.Kind == zones.Servers {
			traffic(z, vtsServerRequests, vtsServerBytes, z.Name)
			ch <- z.RequestHistogram(vtsServerSeconds, z.Name)
		} else {
			traffic(z, vtsUpstreamRequests, vtsUpstreamBytes, z.Group, z.Name)
			ch <- z.ResponseHistogram(vtsUpstreamSeconds, z.Group, z.Name)
			n.collectBackend(ch, z)
		}
	}

	// Lookups are exported twice, because dashboards for nginx-module-vts and for ngx_vts use different names.
	for name, stats := range n.Set.CacheTotals() {
		count(vtsCacheBytes, stats[zones.CacheIn], name, "in")
		count(vtsCacheBytes, stats[zones.CacheOut], name, "out")
		for status := range zones.NumCacheStatuses {
			if status != zones.Scarce { // logged as a miss
				count(vtsCacheRequests, stats[status], name, status.String())
				count(vtsCacheHits, stats[status], name, name, status.String())
			}
		}
	}

	// Sizes are not in the log. They exist only for the caches that are configured here.
	for _, c := range n.caches {
		if c.MaxBytes > 0 {
			ch <- newGauge(vtsCacheSize, float64(c.MaxBytes), c.Zone, c.Zone, "max")
		}

		// used is nil while there is no measurement of the directory.
		if used := c.used.Load(); used != nil {
			ch <- newGauge(vtsCacheSize, float64(*used), c.Zone, c.Zone, "used")
		}
	}
	count(vtsMalformed, n.malformed.Load())
}

// collectBackend exports the health and mean response time of an upstream server, if they are known.
func (n *Receiver) collectBackend(ch chan<- prometheus.Metric, z zones.Totals) {
	if up := n.backends.isUp(z.Name); up != nil {
		value := 0.0
		if *up {
			value = 1
		}
		ch <- newGauge(vtsUpstreamUp, value, z.Group, z.Name, z.Name)
	}
	if mean, ok := z.MeanResponse(); ok {
		ch <- newGauge(vtsUpstreamMean, mean.Seconds(), z.Group, z.Name, z.Name)
	}
}

func newGauge(d *prometheus.Desc, v float64, labels ...string) prometheus.Metric {
	return prometheus.MustNewConstMetric(d, prometheus.GaugeValue, v, labels...)
}
