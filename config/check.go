package config

import (
	"fmt"
	"net"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/benchfs/benchfs/internal/cluster/discovery"
	"github.com/benchfs/benchfs/internal/version"
)

// Levels are the values of log_level, the most talkative first.
var Levels = []string{"trace", "debug", "info", "warn", "error"}

// Classes are the values of durability: changes are on the disks of a majority before they are answered, or wait for no disk.
var Classes = []string{"replicated", "ephemeral"}

// MetricsDurabilities are the values of durability for metrics: they are answered when they are on disk, or when the kernel has them.
var MetricsDurabilities = []string{"fsync", "write"}

// Transports are the values of transport.
var Transports = []string{"tcp", "ucx"}

const (
	maxChunkBytes = 128 << 20
	maxReplicas   = 3
	maxCount      = 1 << 31
)

var idPattern = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$`)

// Validate returns everything that is wrong, joined, or nil.
func (c *Config) Validate() error {
	if faults := c.check(); len(faults) > 0 {
		return join(faults)
	}
	return nil
}

func (c *Config) check() []fault {
	var faults []fault
	fail := func(key, format string, args ...any) {
		faults = append(faults, fault{c.origins[key], key, fmt.Sprintf(format, args...)})
	}
	within := func(key string, v, low, high int64) {
		if v < low || v > high {
			fail(key, "%d is not between %d and %d", v, low, high)
		}
	}
	if !idPattern.MatchString(c.Node.NodeID) {
		fail("node.node_id", "%q is not a name of at most 64 letters, digits, dots, dashes and underscores", c.Node.NodeID)
	}
	if c.Node.DataDir == "" || strings.ContainsRune(c.Node.DataDir, 0) {
		fail("node.data_dir", "%q is no directory", c.Node.DataDir)
	}
	if !slices.Contains(Levels, c.Node.LogLevel) {
		fail("node.log_level", "%q is not one of %s", c.Node.LogLevel, strings.Join(Levels, ", "))
	}
	within("storage.chunk_size", c.Storage.ChunkSize, 1, maxChunkBytes)
	within("storage.max_storage_gb", c.Storage.MaxStorageGB, 0, maxCount)
	within("storage.weight", int64(c.Storage.Weight), 1, 10_000)
	for i, d := range c.Storage.Dirs {
		if d == "" || strings.ContainsRune(d, 0) || slices.Contains(c.Storage.Dirs[:i], d) {
			fail("storage.dirs", "%q is no directory, or named twice", d)
		}
	}
	// A node counts on the cluster for 2 s after a sign of life, so nobody may take its place before that.
	if d := time.Duration(c.Cluster.DownAfter); d < 3*time.Second || d > time.Hour {
		fail("cluster.down_after", "%s is not between 3s and 1h", c.Cluster.DownAfter)
	}
	if c.Cluster.OutAfter < 0 {
		fail("cluster.out_after", "%s is negative", c.Cluster.OutAfter)
	}
	c.Cluster.checkRoot(fail)
	within("cluster.repair_mb_per_sec", int64(c.Cluster.RepairMBPerSec), 0, 1<<20)
	within("storage.replicas", int64(c.Storage.Replicas), 1, maxReplicas)
	within("storage.scrub_mb_per_sec", int64(c.Storage.ScrubMBPerSec), 1, 1<<20)
	if !slices.Contains(Classes, c.Cluster.Durability) {
		fail("cluster.durability", "%q is not one of %s", c.Cluster.Durability, strings.Join(Classes, ", "))
	}
	within("network.timeout_secs", int64(c.Network.TimeoutSecs), 1, 3600)
	within("network.max_connections", int64(c.Network.MaxConnections), 1, maxCount)
	within("cache.metadata_cache_entries", int64(c.Cache.MetadataCacheEntries), 0, maxCount)
	within("cache.chunk_cache_mb", int64(c.Cache.ChunkCacheMB), 0, maxCount)
	within("cache.cache_ttl_secs", int64(c.Cache.CacheTTLSecs), 0, maxCount)
	for _, text := range c.Cluster.Limit {
		if _, err := ParseLimit(text); err != nil {
			fail("cluster.limit", "%v", err)
		}
	}
	for _, text := range c.Network.RouteConnections {
		if _, _, err := parseRoute(text); err != nil {
			fail("network.route_connections", "%v", err)
		}
	}
	within("cache.lease_secs", int64(c.Cache.LeaseSecs), 0, 60)
	c.checkTransport(fail)
	c.checkAddresses(fail)
	c.checkMetrics(fail, within)
	return faults
}

func (c *Config) checkMetrics(fail func(key, format string, args ...any), within func(key string, v, low, high int64)) {
	if r := time.Duration(c.Metrics.Retention); r < time.Minute {
		fail("metrics.retention", "%s is shorter than a minute", c.Metrics.Retention)
	}
	within("metrics.max_storage_gb", c.Metrics.MaxStorageGB, 0, maxCount)
	if !slices.Contains(MetricsDurabilities, c.Metrics.Durability) {
		fail("metrics.durability", "%q is not one of %s", c.Metrics.Durability, strings.Join(MetricsDurabilities, ", "))
	}
	if c.Metrics.OutOfOrder < 0 {
		fail("metrics.out_of_order", "%s is negative", c.Metrics.OutOfOrder)
	}
	if c.Metrics.Future < second {
		fail("metrics.future", "%s is shorter than a second, which clocks may differ by", c.Metrics.Future)
	}
	if c.Metrics.QueryTimeout < second {
		fail("metrics.query_timeout", "%s is shorter than a second", c.Metrics.QueryTimeout)
	}
	within("metrics.max_request_bytes", c.Metrics.MaxRequestBytes, 64<<10, 1<<30)
	within("metrics.buffer_samples", c.Metrics.BufferSamples, 1, maxCount)
	within("metrics.max_queries", int64(c.Metrics.MaxQueries), 1, 10_000)
	within("metrics.max_query_samples", c.Metrics.MaxQuerySamples, 1, maxCount)
	within("metrics.max_response_bytes", c.Metrics.MaxResponseBytes, 64<<10, maxCount)
	if p := time.Duration(c.Metrics.PushInterval); p != 0 && (p < 10*time.Millisecond || p > time.Hour) {
		fail("metrics.push_interval", "%s is neither 0s (never) nor between 10ms and 1h", c.Metrics.PushInterval)
	}
	within("metrics.replicas", int64(c.Metrics.Replicas), 1, 10)
	for key, urls := range map[string][]string{
		"metrics.forward": c.Metrics.Forward, "metrics.alertmanagers": c.Metrics.Alertmanagers, "metrics.webhooks": c.Metrics.Webhooks,
	} {
		for _, f := range urls {
			if _, ok := webAddr(f); !ok {
				fail(key, "%q is no address such as https://metrics.example.com/api/v1/write", f)
			}
		}
	}
	if path, ok := webAddr(c.Metrics.Traces); c.Metrics.Traces != "" && (!ok || path != "") {
		fail("metrics.traces", "%q is no address such as http://127.0.0.1:4318", c.Metrics.Traces)
	}
	within("metrics.traces_one_in", int64(c.Metrics.TracesOneIn), 1, maxCount)
	if path, ok := webAddr(c.Metrics.Archive); c.Metrics.Archive != "" && (!ok || strings.Trim(path, "/") == "") {
		fail("metrics.archive", "%q is no bucket such as https://s3.example.com/metrics", c.Metrics.Archive)
	}
}

// webAddr returns the path of an address for HTTP, and whether it is one.
func webAddr(s string) (path string, ok bool) {
	u, err := url.Parse(s)
	if err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Host == "" {
		return "", false
	}
	return u.Path, true
}

func (c *Config) checkAddresses(fail func(key, format string, args ...any)) {
	check := func(key, addr string, listen bool) {
		if err := checkAddr(addr, listen); err != nil {
			fail(key, "%v", err)
		}
	}
	check("network.bind_addr", c.Network.BindAddr, true)
	check("metrics.http_addr", c.Metrics.HTTPAddr, true)
	if c.Metrics.WebAddr != "" {
		check("metrics.web_addr", c.Metrics.WebAddr, true)
		if c.Metrics.WebConfig == "" {
			fail("metrics.web_config", "metrics.web_addr needs a file that says who may use it")
		}
	}
	if c.Metrics.GRPCAddr != "" {
		check("metrics.grpc_addr", c.Metrics.GRPCAddr, true)
		if !c.Metrics.Store {
			fail("metrics.grpc_addr", "a node with metrics.store = false has nothing to answer there")
		}
	}
	if c.Network.AdvertiseAddr != "" {
		check("network.advertise_addr", c.Network.AdvertiseAddr, false)
	}
	for _, p := range c.Network.Peers {
		if !discovery.Is(p) {
			check("network.peers", p, false)
		} else if err := discovery.Check(p); err != nil {
			fail("network.peers", "%v", err)
		}
	}
	if c.Metrics.NginxAddr != "" {
		check("metrics.nginx.syslog_addr", c.Metrics.NginxAddr, true)
	}
	if c.DNS.Addr != "" {
		check("dns.addr", c.DNS.Addr, true)
		if !discovery.IsDomain(c.DNS.Domain) {
			fail("dns.domain", "%q is no domain such as benchfs.example.com, for which dns.addr could answer", c.DNS.Domain)
		}
	}
	if err := c.Network.Trust().Validate(); err != nil {
		fail("network.tls_cert", "%v", err)
	}
	if c.Network.Trust().None() && !c.Network.Insecure {
		for _, l := range [][2]string{{"network.bind_addr", c.Network.BindAddr}, {"metrics.http_addr", c.Metrics.HTTPAddr}} {
			if key, addr := l[0], l[1]; checkAddr(addr, true) == nil && !local(addr) {
				fail(key, "%s is open to everybody: set network.tls_cert, tls_key and tls_ca ('benchfs tls init' makes the files) or secret_file, or write insecure = true", addr)
			}
		}
	}
	taken := [][2]string{{"network.bind_addr", c.Network.BindAddr}}
	for _, l := range [][2]string{{"metrics.http_addr", c.Metrics.HTTPAddr}, {"metrics.web_addr", c.Metrics.WebAddr}, {"metrics.grpc_addr", c.Metrics.GRPCAddr}, {"dns.addr", c.DNS.Addr}} {
		for _, other := range taken {
			if overlap(l[1], other[1]) {
				fail(l[0], "%s is taken by %s %s", l[1], other[0], other[1])
			}
		}
		taken = append(taken, l)
	}
}

func (c *Config) checkTransport(fail func(key, format string, args ...any)) {
	switch {
	case !slices.Contains(Transports, c.Network.Transport):
		fail("network.transport", "%q is not one of %s", c.Network.Transport, strings.Join(Transports, ", "))
	case c.Network.Transport == "ucx" && !version.UCX:
		fail("network.transport", "this program was built without UCX; 'make build-ucx' builds one that has it")
	case c.Network.Transport == "ucx" && !c.Network.Insecure:
		fail("network.transport", "UCX opens ports of its own to everybody, and encrypts nothing: write insecure = true if only friends reach this machine")
	}
}

// checkAddr checks HOST:PORT. One to listen on may leave out the host, for every address, and have port 0, for any that is free.
func checkAddr(addr string, listen bool) error {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return fmt.Errorf("%q is not HOST:PORT", addr)
	}
	if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 && !listen {
		return fmt.Errorf("%q has no port between 1 and 65535", addr)
	}
	if !listen && everywhere(host) {
		return fmt.Errorf("%q names no host that others could reach", addr)
	}
	if strings.ContainsAny(host, " \t\n/\x00") {
		return fmt.Errorf("%q has no host's name", addr)
	}
	return nil
}

func everywhere(host string) bool {
	ip := net.ParseIP(host)
	return host == "" || ip != nil && ip.IsUnspecified()
}

// local reports whether only this machine can reach addr.
func local(addr string) bool {
	host, _, _ := net.SplitHostPort(addr)
	ip := net.ParseIP(host)
	return host == "localhost" || ip != nil && ip.IsLoopback()
}

// overlap reports whether two listeners would be in each other's way.
func overlap(a, b string) bool {
	hostA, portA, errA := net.SplitHostPort(a)
	hostB, portB, errB := net.SplitHostPort(b)
	same := hostA == hostB || everywhere(hostA) || everywhere(hostB)
	return errA == nil && errB == nil && portA == portB && portA != "0" && same
}
