// Package config loads and validates the daemon's configuration. benchfs.toml.example documents
// every key.
//
// Environment variables (BENCHFS_<SECTION>_<KEY>) override the file, which overrides the defaults.
package config

import (
	"cmp"
	"os"
	"reflect"
	"strings"

	"github.com/benchfs/benchfs/internal/auth"
)

// DefaultFile is read from the working directory if no path is given.
const DefaultFile = "benchfs.toml"

// Config is the daemon's configuration. Fields tagged reload:"live" can change without a restart.
type Config struct {
	Node    Node    `toml:"node"`
	Storage Storage `toml:"storage"`
	Cluster Cluster `toml:"cluster"`
	Network Network `toml:"network"`
	Cache   Cache   `toml:"cache"`
	Metrics Metrics `toml:"metrics"`
	DNS     DNS     `toml:"dns"`

	origins map[string]origin // where each explicitly set key came from, by section.key
}

// Node is the [node] section: identity, data directory and logging.
type Node struct {
	NodeID   string `toml:"node_id"`
	DataDir  string `toml:"data_dir"`
	LogLevel string `toml:"log_level" reload:"live"`
	Domain   string `toml:"domain"`  // failure domain, such as a rack
	Confine  bool   `toml:"confine"` // sandbox file access with Landlock, if available
}

// Storage is the [storage] section: this node's targets and the default file layout.
type Storage struct {
	ChunkSize    int64 `toml:"chunk_size"` // bytes
	UseIOUring   bool  `toml:"use_iouring"`
	MaxStorageGB int64 `toml:"max_storage_gb"` // GiB; 0 means the whole disk
	// Dirs lists the targets, one directory per disk. Relative paths are resolved against the data
	// directory, which is also the default target.
	Dirs     []string `toml:"dirs"`
	Weight   int      `toml:"weight"` // placement weight in percent, scaled by capacity
	Replicas int      `toml:"replicas"`
	// ScrubInterval is the time between full scrubs. 0 disables periodic scrubbing.
	ScrubInterval Duration `toml:"scrub_interval" reload:"live"`
	ScrubMBPerSec int      `toml:"scrub_mb_per_sec" reload:"live"` // MiB/s
}

// Cluster is the [cluster] section: durability, failure handling and limits.
type Cluster struct {
	// RootOwner and RootMode apply once, when this node bootstraps a cluster; see [Cluster.Root].
	RootOwner string `toml:"root_owner"`
	RootMode  string `toml:"root_mode"`

	Durability string `toml:"durability"` // one of Durabilities; fixed at bootstrap
	// Failure detection uses the values configured on the metadata leader.
	DownAfter Duration `toml:"down_after" reload:"live"` // time without a heartbeat
	OutAfter  Duration `toml:"out_after" reload:"live"`  // time down before being marked out
	// SessionTimeout is how long an unresponsive client keeps its locks and unlinked open files.
	SessionTimeout Duration `toml:"session_timeout"`
	// RepairMBPerSec limits a node's outbound resync traffic, in MiB/s. 0 means unlimited.
	RepairMBPerSec int `toml:"repair_mb_per_sec" reload:"live"`
	// Limit lists quotas and rate limits in [ParseLimit] syntax. The metadata leader's value
	// applies.
	Limit []string `toml:"limit" reload:"live"`
}

// Network is the [network] section: addresses, transport and authentication.
type Network struct {
	BindAddr         string   `toml:"bind_addr"`
	AdvertiseAddr    string   `toml:"advertise_addr"` // defaults to BindAddr, with the host name in place of a wildcard
	Peers            []string `toml:"peers"`
	TimeoutSecs      int      `toml:"timeout_secs" reload:"live"`
	MaxConnections   int      `toml:"max_connections"`   // per listener
	RouteConnections []string `toml:"route_connections"` // per-route overrides, such as "web=100"
	Transport        string   `toml:"transport"`         // one of Transports
	LocalReads       bool     `toml:"local_reads"`       // allow short-circuit reads
	// Credentials: either a certificate, key and CA, or a shared secret. The files are reloaded
	// when they change.
	TLSCert    string `toml:"tls_cert"`
	TLSKey     string `toml:"tls_key"`
	TLSCA      string `toml:"tls_ca"`
	SecretFile string `toml:"secret_file"`
	Insecure   bool   `toml:"insecure"` // allow unauthenticated remote access
}

// CredentialFiles returns the paths of the node's credentials.
func (n Network) CredentialFiles() auth.Files {
	return auth.Files{Cert: n.TLSCert, Key: n.TLSKey, CA: n.TLSCA, Secret: n.SecretFile}
}

// Cache is the [cache] section: cache sizes and lifetimes.
type Cache struct {
	MetadataCacheEntries int `toml:"metadata_cache_entries" reload:"live"`
	ChunkCacheMB         int `toml:"chunk_cache_mb" reload:"live"` // MiB
	CacheTTLSecs         int `toml:"cache_ttl_secs" reload:"live"` // 0 revalidates every lookup
	LeaseSecs            int `toml:"lease_secs"`                   // 0 disables mount leases
}

// Metrics is the [metrics] section: HTTP endpoints, the metrics store, tracing and alerting.
type Metrics struct {
	HTTPAddr string `toml:"http_addr"`
	// WebAddr serves clients that have no cluster credentials. WebConfig is its access control
	// file, which is reloaded when it changes.
	WebAddr       string   `toml:"web_addr"`
	WebConfig     string   `toml:"web_config"`
	GRPCAddr      string   `toml:"grpc_addr"`
	AdminAPI      bool     `toml:"admin_api"` // allow deletion and snapshots over HTTP
	Store         bool     `toml:"store"`     // run a metrics store on this node
	Retention     Duration `toml:"retention" reload:"live"`
	MaxStorageGB  int64    `toml:"max_storage_gb"` // GiB; 0 means unlimited
	PushInterval  Duration `toml:"push_interval"`  // 0 disables pushing
	Replicas      int      `toml:"replicas" reload:"live"`
	SlowRequest   Duration `toml:"slow_request" reload:"live"` // slow log threshold; 0 disables it
	Traces        string   `toml:"traces"`                     // URL of an OTLP/HTTP collector
	TracesOneIn   int      `toml:"traces_one_in"`              // sample one in this many requests
	Forward       []string `toml:"forward"`
	ForwardConfig string   `toml:"forward_config"` // HTTP client settings for Forward
	Experimental  bool     `toml:"experimental"`   // enable experimental Prometheus features
	Archive       string   `toml:"archive"`        // S3 bucket URL for block uploads
	// Rules lists glob patterns of rule files. Alerts are sent to Alertmanagers and Webhooks.
	Rules         []string `toml:"rules"`
	Alertmanagers []string `toml:"alertmanagers"`
	Webhooks      []string `toml:"webhooks"`
	// NginxAddr is the syslog listen address for nginx access logs.
	NginxAddr string `toml:"nginx.syslog_addr"`
	// Ingestion settings.
	Durability      string   `toml:"durability"`   // one of MetricsDurabilities
	OutOfOrder      Duration `toml:"out_of_order"` // out-of-order window; 0 disables it
	Future          Duration `toml:"future"`       // maximum timestamp ahead of the clock
	MaxRequestBytes int64    `toml:"max_request_bytes"`
	BufferSamples   int64    `toml:"buffer_samples"` // maximum unacknowledged samples
	// Query limits.
	QueryTimeout     Duration `toml:"query_timeout"`
	MaxQueries       int      `toml:"max_queries"` // concurrent queries
	MaxQuerySamples  int64    `toml:"max_query_samples"`
	MaxResponseBytes int64    `toml:"max_response_bytes"`
}

// DNS is the [dns] section: the built-in authoritative name server.
type DNS struct {
	Addr   string `toml:"addr"` // empty disables the server
	Domain string `toml:"domain"`
}

// Default returns the default configuration. The node ID is the host name. The data directory is
// systemd's $STATE_DIRECTORY if set, and otherwise ./benchfs-data.
func Default() *Config {
	host, _ := os.Hostname() // on failure, Validate rejects the empty node_id
	return &Config{
		Node:    Node{NodeID: host, DataDir: cmp.Or(os.Getenv("STATE_DIRECTORY"), "benchfs-data"), LogLevel: "info", Confine: true},
		Storage: Storage{ChunkSize: 4 << 20, UseIOUring: true, Weight: 100, Replicas: 1, ScrubInterval: 7 * day, ScrubMBPerSec: 50},
		Cluster: Cluster{Durability: Durabilities[0], DownAfter: 3 * second, OutAfter: 600 * second, SessionTimeout: 15 * second, RootOwner: defaultRootOwner(), RootMode: "0755"},
		Network: Network{BindAddr: "127.0.0.1:50051", TimeoutSecs: 30, MaxConnections: 4096, Transport: Transports[0], LocalReads: true},
		Cache:   Cache{MetadataCacheEntries: 1000, ChunkCacheMB: 32, LeaseSecs: 2},
		Metrics: Metrics{
			HTTPAddr: "127.0.0.1:9180", Store: true, Retention: 15 * day, PushInterval: 10 * second, Replicas: 2, SlowRequest: second / 10, TracesOneIn: 1000,
			Durability: MetricsDurabilities[0], OutOfOrder: day, Future: 600 * second, MaxRequestBytes: 10 << 20, BufferSamples: 100_000,
			QueryTimeout: 120 * second, MaxQueries: 20, MaxQuerySamples: 50_000_000, MaxResponseBytes: 256 << 20,
		},
	}
}

// key is one setting.
type key struct {
	section, name string
	live          bool
	value         reflect.Value // addressable
}

func (k key) path() string { return k.section + "." + k.name }

func (k key) envVar() string {
	return strings.ToUpper("BENCHFS_" + k.section + "_" + strings.ReplaceAll(k.name, ".", "_"))
}

// keys returns every setting of c in declaration order.
func (c *Config) keys() []key {
	var keys []key
	sections := reflect.ValueOf(c).Elem()
	for i := range sections.NumField() {
		name := sections.Type().Field(i).Tag.Get("toml")
		if name == "" {
			continue
		}
		section := sections.Field(i)
		for j := range section.NumField() {
			tag := section.Type().Field(j).Tag
			keys = append(keys, key{name, tag.Get("toml"), tag.Get("reload") == "live", section.Field(j)})
		}
	}
	return keys
}

// Diff returns the changed keys, split into those that can be reloaded and those that need a
// restart.
func Diff(old, new *Config) (live, restart []string) {
	oldKeys := old.keys()
	for i, k := range new.keys() {
		switch {
		case k.text() == oldKeys[i].text():
		case k.live:
			live = append(live, k.path())
		default:
			restart = append(restart, k.path())
		}
	}
	return live, restart
}

// TOML serializes c in a form that [Load] accepts.
func (c *Config) TOML() string {
	var b strings.Builder
	section := ""
	for _, k := range c.keys() {
		if k.section != section {
			if section != "" {
				b.WriteByte('\n')
			}
			section = k.section
			b.WriteString("[" + section + "]\n")
		}
		b.WriteString(k.name + " = " + k.text() + "\n")
	}
	return b.String()
}

// Reloaded returns a copy of c with the live-reloadable settings taken from next.
func (c *Config) Reloaded(next *Config) *Config {
	merged := *c
	from := next.keys()
	for i, k := range merged.keys() {
		if k.live {
			k.value.Set(from[i].value)
		}
	}
	return &merged
}
