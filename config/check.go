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

	"github.com/benchfs/benchfs/internal/base/discovery"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/model/placement"
)

// LogLevels are the values of node.log_level, most verbose first.
var LogLevels = []string{"trace", "debug", "info", "warn", "error"}

// Durabilities are the values of cluster.durability: sync metadata changes on a quorum before
// acknowledging them, or never sync. Neither implies a replication factor.
var Durabilities = []string{"persistent", "ephemeral"}

// MetricsDurabilities are the values of metrics.durability: acknowledge samples after fsync, or
// once they are in the page cache.
var MetricsDurabilities = []string{"fsync", "write"}

// MetadataStores are the values of node.metadata_store.
var MetadataStores = []string{"memory", "pebble"}

// Transports are the values of network.transport.
var Transports = []string{"tcp", "ucx"}

var hasGiouring bool // set by the giouring build tag

const (
	maxChunkBytes = placement.MaxChunkBytes
	maxReplicas   = placement.MaxReplicas
	// minStorageGB is about the largest write of a mount.
	minStorageGB = 0.001
	// maxCount bounds the keys that have no natural limit. Even in GiB or seconds, it still fits an int64 when
	// converted to bytes or nanoseconds.
	maxCount = 1 << 31
)

var idPattern = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$`)

// Validate returns all configuration errors joined, or nil.
func (c *Config) Validate() error { return joinErrors(c.check()) }

// checker collects the errors in a configuration.
type checker struct {
	*Config
	problems []configError
}

func (c *checker) fail(key, format string, args ...any) {
	c.problems = append(c.problems, configError{c.origins[key], key, fmt.Sprintf(format, args...)})
}

func (c *checker) noError(key string, err error) {
	if err != nil {
		c.fail(key, "%v", err)
	}
}

func (c *checker) inRange(key string, v, low, high int64) {
	if v < low || v > high {
		c.fail(key, "%d is not between %d and %d", v, low, high)
	}
}

func (c *checker) oneOf(key, v string, valid ...string) {
	if !slices.Contains(valid, v) {
		c.fail(key, "%q is not one of %s", v, strings.Join(valid, ", "))
	}
}

func (c *Config) check() []configError {
	return (&checker{Config: c}).checkAll()
}

// checkAll continues after an error, so that an operator can correct everything at once. It looks only at the values,
// never at files or the network. Most upper bounds only catch a wrong unit.
func (c *checker) checkAll() []configError {
	if !idPattern.MatchString(c.Node.NodeID) {
		c.fail("node.node_id", "%q is not a name of at most 64 letters, digits, dots, dashes and underscores",
			c.Node.NodeID)
	}
	if c.Node.DataDir == "" || strings.ContainsRune(c.Node.DataDir, 0) {
		c.fail("node.data_dir", "%q is not a valid directory path", c.Node.DataDir)
	}
	c.oneOf("node.log_level", c.Node.LogLevel, LogLevels...)
	c.oneOf("node.metadata_store", c.Node.MetadataStore, MetadataStores...)

	c.inRange("storage.chunk_size", c.Storage.ChunkSize, 1, maxChunkBytes)
	if gb := c.Storage.MaxStorageGB; gb != 0 && !(minStorageGB <= gb && gb <= maxCount) { // also refuses NaN
		c.fail("storage.max_storage_gb", "%v is neither 0 nor between %v and %d", gb, minStorageGB, maxCount)
	}
	c.oneOf("storage.iouring_driver", c.Storage.IOUringDriver, "uring", "giouring")

	// Without this check, the mistake would show only when the chunk store is opened, with no line number.
	if c.Storage.IOUringDriver == "giouring" && !hasGiouring {
		c.fail("storage.iouring_driver", "this binary was built without giouring; rebuild it with 'make build'")
	}
	c.inRange("storage.weight", int64(c.Storage.Weight), 1, 10_000)
	for i, d := range c.Storage.Dirs {
		if d == "" || strings.ContainsRune(d, 0) || slices.Contains(c.Storage.Dirs[:i], d) {
			c.fail("storage.dirs", "%q is an invalid or duplicate directory path", d)
		}
	}

	c.Cluster.checkFailover(c.fail)
	c.Cluster.checkRoot(c.fail)

	// A repair rate of 0 means no limit. The scrub rate has no such value, since scrub_interval is what turns
	// scrubbing off.
	c.inRange("cluster.repair_mb_per_sec", int64(c.Cluster.RepairMBPerSec), 0, 1<<20)
	c.inRange("storage.replicas", int64(c.Storage.Replicas), 1, maxReplicas)
	c.inRange("storage.scrub_mb_per_sec", int64(c.Storage.ScrubMBPerSec), 1, 1<<20)
	if d := time.Duration(c.Storage.DiskTimeout); d < time.Second || d > 24*time.Hour {
		c.fail("storage.disk_timeout", "%s is not between 1s and 24h", c.Storage.DiskTimeout)
	}
	c.oneOf("cluster.durability", c.Cluster.Durability, Durabilities...)

	c.inRange("network.timeout_secs", int64(c.Network.TimeoutSecs), 1, 3600)
	c.inRange("network.max_connections", int64(c.Network.MaxConnections), 0, maxCount)
	if d := c.Network.IdleTimeout; d != 0 && d < second {
		c.fail("network.idle_timeout", "%s is neither 0 nor at least 1s", d)
	}
	c.inRange("cache.metadata_cache_entries", int64(c.Cache.MetadataCacheEntries), 0, maxCount)
	c.inRange("cache.chunk_cache_mb", int64(c.Cache.ChunkCacheMB), 0, maxCount)
	c.inRange("cache.max_capabilities", int64(c.Cache.MaxCapabilities), 0, 1<<30)
	c.inRange("cache.pebble_cache_mb", int64(c.Cache.PebbleCacheMB), 0, 1<<20)
	c.inRange("cache.cache_ttl_secs", int64(c.Cache.CacheTTLSecs), 0, maxCount)
	for _, text := range c.Cluster.Limit {
		if _, err := ParseLimit(text); err != nil {
			c.fail("cluster.limit", "%v", err)
		}
	}
	for _, text := range c.Network.RouteConnections {
		if _, _, err := parseRoute(text); err != nil {
			c.fail("network.route_connections", "%v", err)
		}
	}

	// This bound is low because a crashed mount blocks conflicting changes for a whole lease.
	c.inRange("cache.lease_secs", int64(c.Cache.LeaseSecs), 0, 60)

	c.checkTransport()
	c.checkAddresses()

	// Other nodes push to a store and query it over HTTP. If they cannot reach it, results are incomplete. A node
	// without peers or without a store only gets a warning; see warnOfListeners.
	if c.hidesHTTP() && c.Metrics.AllowsStore() && len(c.Network.Peers) > 0 {
		c.fail("metrics.http_addr", "other hosts cannot reach %s, so queries would miss metrics: "+
			"remove the key to use the host of network.bind_addr", c.Metrics.HTTPAddr)
	}
	c.checkMetrics()
	return c.problems
}

func (c *Cluster) checkFailover(fail func(key, format string, args ...any)) {
	if n := c.MetadataReplicas; n != 3 && n != 5 {
		fail("cluster.metadata_replicas", "%d is neither 3 nor 5", n)
	}

	// A node's lease must end before its failover begins. Otherwise a node that is merely cut off could
	// still serve reads while its chains accept writes without it.
	if d := time.Duration(c.DownAfter); d < timing.MinDownAfter || d > time.Hour {
		fail("cluster.down_after", "%s is not between 3s and 1h", c.DownAfter)
	}
	if d := time.Duration(c.SessionTimeout); d < timing.MinSessionTimeout || d > 24*time.Hour {
		fail("cluster.session_timeout", "%s is not between 5s and 24h", c.SessionTimeout)
	}
	if c.OutAfter < 0 {
		fail("cluster.out_after", "%s is negative", c.OutAfter)
	}
}

func (c *checker) checkMetrics() {
	if r := time.Duration(c.Metrics.Retention); r < time.Minute {
		c.fail("metrics.retention", "%s is shorter than a minute", c.Metrics.Retention)
	}
	c.inRange("metrics.max_storage_gb", c.Metrics.MaxStorageGB, 0, maxCount)
	c.oneOf("metrics.durability", c.Metrics.Durability, MetricsDurabilities...)
	if c.Metrics.OutOfOrder < 0 {
		c.fail("metrics.out_of_order", "%s is negative", c.Metrics.OutOfOrder)
	}
	if c.Metrics.Future < second {
		c.fail("metrics.future", "%s is shorter than a second, the minimum allowance for clock skew", c.Metrics.Future)
	}
	if c.Metrics.QueryTimeout < second {
		c.fail("metrics.query_timeout", "%s is shorter than a second", c.Metrics.QueryTimeout)
	}

	// The ranges exclude values that would make the store refuse ordinary requests. For memory and responses, 0 means
	// that the limit is derived, so it is exempt from the minimum.
	c.inRange("metrics.max_request_bytes", c.Metrics.MaxRequestBytes, 64<<10, 1<<30)
	c.inRange("metrics.buffer_samples", c.Metrics.BufferSamples, 1, maxCount)
	c.inRange("metrics.nice", int64(c.Metrics.Nice), 0, 19)
	if c.Metrics.MemoryMB != 0 {
		c.inRange("metrics.memory_mb", c.Metrics.MemoryMB, 64, maxCount)
	}
	c.inRange("metrics.max_queries", int64(c.Metrics.MaxQueries), 1, 10_000)
	c.inRange("metrics.max_query_samples", c.Metrics.MaxQuerySamples, 0, maxCount)
	if c.Metrics.MaxResponseBytes != 0 {
		c.inRange("metrics.max_response_bytes", c.Metrics.MaxResponseBytes, 64<<10, maxCount)
	}
	c.inRange("metrics.max_query_bytes", int64(c.Metrics.MaxQueryBytes), 4<<10, 1<<20)
	c.inRange("metrics.max_series", c.Metrics.MaxSeries, 0, maxCount)
	c.inRange("metrics.max_labels", int64(c.Metrics.MaxLabels), 1, 1024)
	c.inRange("metrics.max_label_bytes", int64(c.Metrics.MaxLabelBytes), 64, 128<<10)
	if p := time.Duration(c.Metrics.PushInterval); p != 0 && (p < 10*time.Millisecond || p > time.Hour) {
		c.fail("metrics.push_interval", "%s is neither 0s (never) nor between 10ms and 1h", c.Metrics.PushInterval)
	}
	c.inRange("metrics.replicas", int64(c.Metrics.Replicas), 1, 10)

	// These URLs are first used in the background, perhaps only when an alert fires, so a typo must be caught now.
	for key, urls := range map[string][]string{
		"metrics.forward":       c.Metrics.Forward,
		"metrics.alertmanagers": c.Metrics.Alertmanagers,
		"metrics.webhooks":      c.Metrics.Webhooks,
	} {
		for _, f := range urls {
			if _, ok := parseHTTPURL(f); !ok {
				c.fail(key, "%q is not a URL such as https://metrics.example.com/api/v1/write", f)
			}
		}
	}

	c.checkDistinctForwards()

	// The next two are base URLs, to which the path of an API is appended. The message about the second does not
	// repeat the value, since that may hold a password.
	if path, ok := parseHTTPURL(c.Metrics.Traces); c.Metrics.Traces != "" && (!ok || path != "") {
		c.fail("metrics.traces", "%q is not a URL such as http://127.0.0.1:4318", c.Metrics.Traces)
	}
	path, ok := parseHTTPURL(c.Metrics.External)
	if u := c.Metrics.External; u != "" && (!ok || strings.Contains(path, "/api/v1") || strings.ContainsAny(u, "@?#")) {
		c.fail("metrics.external", "must be a base URL such as https://metrics.example.com:8428, "+
			"without /api/v1 or parameters; put credentials in metrics.forward_config")
	}

	if _, err := c.Metrics.ParseNginxCaches(); err != nil {
		c.fail("metrics.nginx.cache_paths", "%v", err)
	}
	c.inRange("metrics.traces_one_in", int64(c.Metrics.TracesOneIn), 1, maxCount)

	// The path names the bucket.
	if path, ok := parseHTTPURL(c.Metrics.Archive); c.Metrics.Archive != "" && (!ok || strings.Trim(path, "/") == "") {
		c.fail("metrics.archive", "%q is not a bucket URL such as https://s3.example.com/metrics", c.Metrics.Archive)
	}
}

// parseHTTPURL reports whether s is an HTTP or HTTPS URL and returns its path.
func parseHTTPURL(s string) (path string, ok bool) {
	u, err := url.Parse(s)
	if err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Host == "" {
		return "", false
	}
	return u.Path, true
}

func (c *checker) checkAddresses() {
	check := func(key, addr string, listen bool) { c.noError(key, checkAddr(addr, listen)) }
	check("network.bind_addr", c.Network.BindAddr, true)
	check("metrics.http_addr", c.Metrics.HTTPAddr, true)

	// This listener is for clients without the cluster's credentials, so only its own file can control access.
	if c.Metrics.WebAddr != "" {
		check("metrics.web_addr", c.Metrics.WebAddr, true)
		if c.Metrics.WebConfig == "" {
			c.fail("metrics.web_config", "an access control file is required when metrics.web_addr is set")
		}
	}
	if c.Metrics.GRPCAddr != "" {
		check("metrics.grpc_addr", c.Metrics.GRPCAddr, true)
		if !c.Metrics.AllowsStore() {
			c.fail("metrics.grpc_addr", "requires metrics.store = true, and no metrics.external")
		}
	}

	// Other hosts connect to the next addresses, so a wildcard or port 0 would be meaningless.
	if c.Network.AdvertiseAddr != "" {
		check("network.advertise_addr", c.Network.AdvertiseAddr, false)
	}
	for _, p := range c.Network.Peers {
		if !discovery.IsSRV(p) {
			check("network.peers", p, false)
		} else {
			c.noError("network.peers", discovery.Validate(p))
		}
	}

	if c.Metrics.NginxAddr != "" {
		check("metrics.nginx.syslog_addr", c.Metrics.NginxAddr, true)
	}
	if c.DNS.Addr != "" {
		check("dns.addr", c.DNS.Addr, true)
		if !discovery.IsDomain(c.DNS.Domain) {
			c.fail("dns.domain", "%q is not a domain such as benchfs.example.com (required when dns.addr is set)",
				c.DNS.Domain)
		}
	}

	c.noError("network.tls_cert", c.Network.CredentialFiles().Validate())
	c.oneOf("network.encrypt", c.Network.Encrypt, Encryptions...)

	// These are the listeners that use TCP. The one for nginx's logs uses only UDP, and is left out.
	listeners := []struct{ key, addr string }{
		{"network.bind_addr", c.Network.BindAddr},
		{"metrics.http_addr", c.Metrics.HTTPAddr},
		{"metrics.web_addr", c.Metrics.WebAddr},
		{"metrics.grpc_addr", c.Metrics.GRPCAddr},
		{"dns.addr", c.DNS.Addr},
	}

	// Without credentials, any host that reaches the RPC or HTTP port has full access, so that must be requested
	// explicitly. The other listeners do not rely on the cluster's credentials.
	for _, l := range listeners[:2] {
		if c.Network.CredentialFiles().Empty() && !c.Network.Insecure && isPublic(l.addr) {
			c.fail(l.key, "%s would allow unauthenticated remote access: %s", l.addr, c.suggestCredentials())
		}
	}

	// At startup, a conflict would look like another process holding the port. Here both keys can be named.
	for i, l := range listeners {
		for _, other := range listeners[:i] {
			if addrsConflict(l.addr, other.addr) {
				c.fail(l.key, "%s conflicts with %s %s", l.addr, other.key, other.addr)
			}
		}
	}
}

func (c *checker) checkTransport() {
	c.oneOf("network.transport", c.Network.Transport, Transports...)
	c.inRange("network.rdma_memory_mb", int64(c.Network.RDMAMemoryMB), 8, 16<<10)
}

// checkAddr validates HOST:PORT. A listen address may also have a wildcard host or port 0.
func checkAddr(addr string, listen bool) error {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return fmt.Errorf("%q is not HOST:PORT", addr)
	}
	if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 && !listen {
		return fmt.Errorf("%q has no port between 1 and 65535", addr)
	}
	if !listen && isWildcard(host) {
		return fmt.Errorf("%q must name a specific host", addr)
	}
	if strings.ContainsAny(host, " \t\n/\x00") {
		return fmt.Errorf("%q has an invalid host name", addr)
	}
	return nil
}

func isWildcard(host string) bool {
	return host == "" || net.ParseIP(host).IsUnspecified()
}

// isLoopback reports whether addr is reachable only from this host.
func isLoopback(addr string) bool {
	host, _, _ := net.SplitHostPort(addr)
	return host == "localhost" || net.ParseIP(host).IsLoopback()
}

// isPublic reports whether addr is a valid listen address that other hosts may reach.
func isPublic(addr string) bool { return checkAddr(addr, true) == nil && !isLoopback(addr) }

// hidesHTTP reports whether the node was told to serve RPCs to other hosts, but HTTP only to its own.
func (c *Config) hidesHTTP() bool {
	_, explicit := c.origins["metrics.http_addr"]
	return explicit && isPublic(c.Network.BindAddr) && isLoopback(c.Metrics.HTTPAddr)
}

// addrsConflict reports whether a and b cannot both be bound.
func addrsConflict(a, b string) bool {
	hostA, portA, errA := net.SplitHostPort(a)
	hostB, portB, errB := net.SplitHostPort(b)
	same := hostA == hostB || isWildcard(hostA) || isWildcard(hostB)
	return errA == nil && errB == nil && portA == portB && portA != "0" && same
}

// checkDistinctForwards rejects URLs that a store would take for one destination, so that only one would get samples.
// A store saves its progress under the URL with the password masked, which lets a password change without a resend.
func (c *checker) checkDistinctForwards() {
	seen := map[string]bool{}
	for _, f := range c.Metrics.Forward {
		u, err := url.Parse(f)
		if err != nil {
			continue // reported by the caller
		}
		name := u.Redacted()
		if seen[name] {
			c.fail("metrics.forward", "%q is listed twice; URLs must differ in more than their passwords", name)
		}
		seen[name] = true
	}
}
