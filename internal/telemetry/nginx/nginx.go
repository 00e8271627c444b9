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

// Receiver keeps zones for web servers that send their access log by syslog. docs/zones.md has the log's format.
type Receiver struct {
	Set     *zones.Set
	conn    net.PacketConn
	strange atomic.Uint64 // messages that are no such log
}

// nginxLine is what nginx tells of a request. Where it asked several servers one after the other, a field has a list.
type nginxLine struct {
	Server    string `json:"server"`
	Status    string `json:"status"`
	In        string `json:"in"`
	Out       string `json:"out"`
	Secs      string `json:"secs"`
	Upstream  string `json:"upstream"`
	Addrs     string `json:"upstream_addr"`
	Statuses  string `json:"upstream_status"`
	Times     string `json:"upstream_response_time"`
	Sent      string `json:"upstream_sent"`
	Received  string `json:"upstream_received"`
	Cache     string `json:"cache"`
	CacheDone string `json:"cache_status"`
}

// Listen takes the address, by UDP. [Receiver.Run] counts.
func Listen(ctx context.Context, addr string, most int) (*Receiver, error) {
	c, err := (&net.ListenConfig{}).ListenPacket(ctx, "udp", addr)
	if err != nil {
		return nil, err
	}
	_ = c.(*net.UDPConn).SetReadBuffer(8 << 20) // for bursts, as far as the system allows
	return &Receiver{Set: zones.New(most), conn: c}, nil
}

// Addr returns where the log is taken.
func (n *Receiver) Addr() string { return n.conn.LocalAddr().String() }

// Close gives the address back. Run has done so too.
func (n *Receiver) Close() error {
	if err := n.conn.Close(); !errors.Is(err, net.ErrClosed) {
		return err
	}
	return nil
}

// Run counts what arrives until ctx ends.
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
		var l nginxLine
		at := bytes.IndexByte(b[:size], '{') // behind the head of syslog
		if at < 0 || json.Unmarshal(b[at:size], &l) != nil || l.Status == "" {
			n.strange.Add(1)
			continue
		}
		n.count(&l)
	}
}

func (n *Receiver) count(l *nginxLine) {
	n.Set.Zone(zones.Servers, cmp.Or(l.Server, "_")).Done(zones.Request{In: number(l.In), Out: number(l.Out), Class: classOfCode(l.Status), Elapsed: seconds(l.Secs)})
	statuses, times, sent, received := attempts(l.Statuses), attempts(l.Times), attempts(l.Sent), attempts(l.Received)
	for i, addr := range attempts(l.Addrs) {
		took := max(seconds(nth(times, i)), 1) // nginx rounds to milliseconds, and 0 would be no response
		z, status := n.Set.Zone(zones.Upstreams+"@"+l.Upstream, addr), nth(statuses, i)
		z.Done(zones.Request{In: number(nth(received, i)), Out: number(nth(sent, i)), Class: classOfCode(status), Elapsed: took, Response: took})
		z.SetFailing(status == "502" || status == "504")
	}
	if status, ok := zones.ParseCacheStatus(l.CacheDone); ok {
		numbers := zones.CacheNumbers{zones.In: uint64(sum(received)), zones.Out: uint64(max(number(l.Out), 0))}
		numbers[status] = 1
		n.Set.TellCache(l.Cache, 0, 0, 0, &numbers) // nginx does not tell how large it is
	}
}

func sum(list []string) (n int64) {
	for _, s := range list {
		n += max(number(s), 0)
	}
	return n
}

// attempts splits a list as nginx writes it: with commas, and with colons between servers of different groups.
func attempts(list string) []string {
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

// number reads a count; nginx writes "-" for none.
func number(s string) int64 {
	n, _ := strconv.ParseInt(s, 10, 64)
	return n
}

func seconds(s string) time.Duration {
	f, _ := strconv.ParseFloat(s, 64)
	return time.Duration(f * float64(time.Second))
}

// classOfCode returns the class that [vtsClass] turns back into the hundred of an HTTP status.
func classOfCode(status string) zones.Class {
	switch nth(strings.Split(status, ""), 0) {
	case "1", "2":
		return zones.OK
	case "3":
		return zones.Retry
	case "4":
		return zones.Client
	}
	return zones.Broken
}

func vtsDesc(name, help string, labels ...string) *prometheus.Desc {
	return prometheus.NewDesc("nginx_vts_"+name, help, labels, nil)
}

var (
	vtsServerRequests   = vtsDesc("server_requests_total", "Requests by the hundred of their status.", "host", "code")
	vtsServerBytes      = vtsDesc("server_bytes_total", "Bytes of requests and answers.", "host", "direction")
	vtsServerSeconds    = vtsDesc("server_request_duration_seconds", "Time until a request was answered.", "host")
	vtsUpstreamRequests = vtsDesc("upstream_requests_total", "Requests to servers behind nginx, by the hundred of their status.", "upstream", "backend", "code")
	vtsUpstreamBytes    = vtsDesc("upstream_bytes_total", "Bytes from and to servers behind nginx.", "upstream", "backend", "direction")
	vtsUpstreamSeconds  = vtsDesc("upstream_response_duration_seconds", "Time until a server behind nginx had answered.", "upstream", "backend")
	vtsCacheRequests    = vtsDesc("cache_requests_total", "Questions to nginx' cache, by what it did for them.", "cache_zone", "status")
	vtsCacheBytes       = vtsDesc("cache_bytes_total", "Bytes that nginx has fetched for its cache, and sent for requests that went by it.", "cache_zone", "direction")
	vtsStrange          = vtsDesc("strange_messages_total", "Messages that were no access log in the format of docs/zones.md.")
)

// Describe implements [prometheus.Collector].
func (n *Receiver) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{
		vtsServerRequests, vtsServerBytes, vtsServerSeconds, vtsUpstreamRequests, vtsUpstreamBytes, vtsUpstreamSeconds, vtsCacheRequests, vtsCacheBytes, vtsStrange,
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
		for _, class := range []zones.Class{zones.OK, zones.Retry, zones.Client, zones.Broken} {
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
	for name, numbers := range n.Set.CacheTotals() {
		count(vtsCacheBytes, numbers[zones.In], name, "in")
		count(vtsCacheBytes, numbers[zones.Out], name, "out")
		for status := range zones.Statuses {
			count(vtsCacheRequests, numbers[status], name, status.String())
		}
	}
	count(vtsStrange, n.strange.Load())
}
