// Package nginx derives zone statistics from nginx access logs received over syslog, and exports
// them under the metric names of nginx-module-vts.
package nginx

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"net"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/benchfs/benchfs/internal/telemetry/zones"
)

// Receiver is a syslog listener for nginx access logs. docs/zones.md defines the log format.
type Receiver struct {
	Set       *zones.Set
	conn      net.PacketConn
	malformed atomic.Uint64 // messages that could not be parsed
}

// logEntry is one access log line. The upstream fields are lists if nginx tried several servers.
type logEntry struct {
	Server      string `json:"server"`
	Status      string `json:"status"`
	In          string `json:"in"`
	Out         string `json:"out"`
	Secs        string `json:"secs"`
	Upstream    string `json:"upstream"`
	Addrs       string `json:"upstream_addr"`
	Statuses    string `json:"upstream_status"`
	Times       string `json:"upstream_response_time"`
	Sent        string `json:"upstream_sent"`
	Received    string `json:"upstream_received"`
	Cache       string `json:"cache"`
	CacheStatus string `json:"cache_status"`
}

// Listen binds the UDP address addr. limit is the maximum number of zones per group. Call
// [Receiver.Run] to process messages.
func Listen(ctx context.Context, addr string, limit int) (*Receiver, error) {
	c, err := (&net.ListenConfig{}).ListenPacket(ctx, "udp", addr)
	if err != nil {
		return nil, err
	}
	_ = c.(*net.UDPConn).SetReadBuffer(8 << 20) // absorb bursts; the kernel may cap the size
	return &Receiver{Set: zones.New(limit), conn: c}, nil
}

// Addr returns the listening address.
func (n *Receiver) Addr() string { return n.conn.LocalAddr().String() }

// Close closes the socket. It is safe to call after Run has returned.
func (n *Receiver) Close() error {
	if err := n.conn.Close(); !errors.Is(err, net.ErrClosed) {
		return err
	}
	return nil
}

// Run processes messages until ctx is done.
func (n *Receiver) Run(ctx context.Context) error {
	defer context.AfterFunc(ctx, func() { _ = n.conn.Close() })()
	b := make([]byte, 64<<10)
	for {
		size, _, err := n.conn.ReadFrom(b)
		if ctx.Err() != nil {
			return nil
		} else if err != nil {
			return err
		}
		var l logEntry
		at := bytes.IndexByte(b[:size], '{') // skip the syslog header
		if at < 0 || json.Unmarshal(b[at:size], &l) != nil || l.Status == "" {
			n.malformed.Add(1)
			continue
		}
		n.record(&l)
	}
}

func (n *Receiver) record(l *logEntry) {
	n.Set.Zone(zones.Servers, cmp.Or(l.Server, "_")).Record(zones.Request{In: parseCount(l.In), Out: parseCount(l.Out), Class: classOfCode(l.Status), Elapsed: parseSeconds(l.Secs)})
	statuses, times, sent, received := splitAttempts(l.Statuses), splitAttempts(l.Times), splitAttempts(l.Sent), splitAttempts(l.Received)
	for i, addr := range splitAttempts(l.Addrs) {
		elapsed := max(parseSeconds(nth(times, i)), 1) // nginx rounds to milliseconds, and 0 would mean no response.
		z, status := n.Set.Zone(zones.Upstreams+"@"+l.Upstream, addr), nth(statuses, i)
		z.Record(zones.Request{In: parseCount(nth(received, i)), Out: parseCount(nth(sent, i)), Class: classOfCode(status), Elapsed: elapsed, Response: elapsed})
		z.SetFailing(status == "502" || status == "504")
	}
	if status, ok := zones.ParseCacheStatus(l.CacheStatus); ok {
		stats := zones.CacheStats{zones.CacheIn: uint64(sumCounts(received)), zones.CacheOut: uint64(max(parseCount(l.Out), 0))}
		stats[status] = 1
		n.Set.MergeCache(l.Cache, 0, 0, 0, &stats) // the log does not include the cache size
	}
}

func sumCounts(list []string) (n int64) {
	for _, s := range list {
		n += max(parseCount(s), 0)
	}
	return n
}

// splitAttempts splits an upstream list. nginx separates servers with commas and groups with
// colons.
func splitAttempts(list string) []string {
	if list == "" {
		return nil
	}
	return strings.Split(strings.ReplaceAll(list, " : ", ", "), ", ")
}

func nth(list []string, i int) string {
	if i < len(list) {
		return list[i]
	}
	return ""
}

// parseCount parses an integer. The placeholder "-" yields 0.
func parseCount(s string) int64 {
	n, _ := strconv.ParseInt(s, 10, 64)
	return n
}

func parseSeconds(s string) time.Duration {
	f, _ := strconv.ParseFloat(s, 64)
	return time.Duration(f * float64(time.Second))
}

// classOfCode maps an HTTP status to a class whose [zones.Class.HTTPClass] matches it.
func classOfCode(status string) zones.Class {
	switch nth(strings.Split(status, ""), 0) {
	case "1", "2":
		return zones.OK
	case "3":
		return zones.Retry
	case "4":
		return zones.ClientError
	}
	return zones.ServerError
}

func vtsDesc(name, help string, labels ...string) *prometheus.Desc {
	return prometheus.NewDesc("nginx_vts_"+name, help, labels, nil)
}

var (
	vtsServerRequests   = vtsDesc("server_requests_total", "Requests by HTTP status class.", "host", "code")
	vtsServerBytes      = vtsDesc("server_bytes_total", "Request and response bytes.", "host", "direction")
	vtsServerSeconds    = vtsDesc("server_request_duration_seconds", "Request latency.", "host")
	vtsUpstreamRequests = vtsDesc("upstream_requests_total", "Upstream requests by HTTP status class.", "upstream", "backend", "code")
	vtsUpstreamBytes    = vtsDesc("upstream_bytes_total", "Bytes received from and sent to upstream servers.", "upstream", "backend", "direction")
	vtsUpstreamSeconds  = vtsDesc("upstream_response_duration_seconds", "Upstream response time.", "upstream", "backend")
	vtsCacheRequests    = vtsDesc("cache_requests_total", "Cache lookups by status.", "cache_zone", "status")
	vtsCacheBytes       = vtsDesc("cache_bytes_total", "Bytes fetched from upstreams (in) and sent to clients (out) for requests that used the cache.", "cache_zone", "direction")
	vtsMalformed        = vtsDesc("strange_messages_total", "Syslog messages that did not match the access log format in docs/zones.md.")
)

// Describe implements [prometheus.Collector].
func (n *Receiver) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{
		vtsServerRequests, vtsServerBytes, vtsServerSeconds, vtsUpstreamRequests, vtsUpstreamBytes, vtsUpstreamSeconds, vtsCacheRequests, vtsCacheBytes, vtsMalformed,
	} {
		ch <- d
	}
}

// Collect implements [prometheus.Collector].
func (n *Receiver) Collect(ch chan<- prometheus.Metric) {
	count := func(d *prometheus.Desc, n uint64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.CounterValue, float64(n), labels...)
	}
	traffic := func(z zones.Totals, requests, bytes *prometheus.Desc, labels ...string) {
		labels = labels[:len(labels):len(labels)]
		for _, class := range []zones.Class{zones.OK, zones.Retry, zones.ClientError, zones.ServerError} {
			count(requests, z.Requests[class], append(labels, class.HTTPClass())...)
		}
		count(bytes, z.In, append(labels, "in")...)
		count(bytes, z.Out, append(labels, "out")...)
	}
	for _, z := range n.Set.Totals() {
		if z.Kind == zones.Servers {
			traffic(z, vtsServerRequests, vtsServerBytes, z.Name)
			ch <- z.RequestHistogram(vtsServerSeconds, z.Name)
		} else {
			traffic(z, vtsUpstreamRequests, vtsUpstreamBytes, z.Group, z.Name)
			ch <- z.ResponseHistogram(vtsUpstreamSeconds, z.Group, z.Name)
		}
	}
	for name, stats := range n.Set.CacheTotals() {
		count(vtsCacheBytes, stats[zones.CacheIn], name, "in")
		count(vtsCacheBytes, stats[zones.CacheOut], name, "out")
		for status := range zones.NumCacheStatuses {
			count(vtsCacheRequests, stats[status], name, status.String())
		}
	}
	count(vtsMalformed, n.malformed.Load())
}
