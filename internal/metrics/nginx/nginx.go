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
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/stats/zones"
)

// Config configures a [Receiver].
type Config struct {
	Addr     string // UDP address to listen on
	MaxZones int    // per group
	Caches   []Cache
	Log      *zap.Logger
}

// Receiver is a syslog listener for nginx access logs. docs/metrics.md defines the log format.
type Receiver struct {
	Set       *zones.Set
	conn      net.PacketConn
	malformed atomic.Uint64 // messages that could not be parsed
	backends  backendTable
	caches    []*cacheMeter
}

// logEntry is one access log line. The upstream fields are lists if nginx tried several servers.
type logEntry struct {
	Server      string `json:"server"`
	Status      string `json:"status"`
	In          string `json:"in"`
	Out         string `json:"out"`
	Secs        string `json:"secs"`
	Upstream    string `json:"upstream"` // of the last location, and only if it uses proxy_pass
	Groups      string `json:"groups"`   // optional: the upstream of each location, separated by spaces
	Addrs       string `json:"upstream_addr"`
	Statuses    string `json:"upstream_status"`
	Times       string `json:"upstream_response_time"`
	Sent        string `json:"upstream_sent"`
	Received    string `json:"upstream_received"`
	Cache       string `json:"cache"`
	CacheStatus string `json:"cache_status"`
}

// Listen binds the socket. Call [Receiver.Run] to process messages.
func Listen(ctx context.Context, cfg Config) (*Receiver, error) {
	c, err := (&net.ListenConfig{}).ListenPacket(ctx, "udp", cfg.Addr)
	if err != nil {
		return nil, err
	}
	_ = c.(*net.UDPConn).SetReadBuffer(8 << 20) // absorb bursts; the kernel may cap the size
	n := &Receiver{Set: zones.New(cfg.MaxZones), conn: c}
	for _, cache := range cfg.Caches {
		n.caches = append(n.caches, &cacheMeter{Cache: cache, log: cfg.Log})
		n.Set.AddCache(cache.Zone, zones.Cache{})
	}
	return n, nil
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

// Run processes messages and measures the caches until ctx is done.
func (n *Receiver) Run(ctx context.Context) error {
	// If the socket fails, the meters must be canceled before they are waited for.
	ctx, cancel := context.WithCancel(ctx)
	var meters sync.WaitGroup
	defer meters.Wait()
	defer cancel()
	for _, c := range n.caches {
		meters.Go(func() { c.run(ctx) })
	}

	// Closing the socket is what ends a blocked read, so an error after cancellation is expected.
	stop := context.AfterFunc(ctx, func() { _ = n.conn.Close() })
	defer stop()
	b := make([]byte, 64<<10) // the largest UDP datagram
	for {
		size, _, err := n.conn.ReadFrom(b)
		if ctx.Err() != nil {
			return nil
		} else if err != nil {
			return err
		}

		// Any host can send here, so bad messages are counted rather than logged, which could flood the node's log.
		var l logEntry
		at := bytes.IndexByte(b[:size], '{') // skip the syslog header

		// Any JSON object decodes without an error. Every request has a status, so a line without one has another
		// format, and would otherwise be counted as a server error.
		if at < 0 || json.Unmarshal(b[at:size], &l) != nil || l.Status == "" {
			n.malformed.Add(1)
			continue
		}
		n.record(&l)
	}
}

func (n *Receiver) record(l *logEntry) {
	n.Set.Zone(zones.Servers, cmp.Or(l.Server, "_")).Record(zones.Request{
		In: parseCount(l.In), Out: parseCount(l.Out), Class: classOfCode(l.Status), Elapsed: parseSeconds(l.Secs),
	})
	var fetched int64
	for _, a := range l.attempts() {
		n.Set.Zone(zones.Upstreams+"@"+n.backends.observe(a), a.addr).Record(a.Request)
		fetched += max(a.In, 0)
	}
	if status, ok := zones.ParseCacheStatus(l.CacheStatus); ok {
		stats := zones.CacheStats{zones.CacheIn: uint64(fetched), zones.CacheOut: uint64(max(parseCount(l.Out), 0))}
		stats[status] = 1
		n.Set.MergeCache(l.Cache, 0, zones.UnknownSize, zones.UnknownSize, &stats)
	}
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
