// Package config is benchfs.toml: what can be set, where a setting comes from, and everything that can be wrong with it.
//
// The environment (BENCHFS_<SECTION>_<KEY>) goes before the file, the file before the defaults.
package config

import (
	"cmp"
	"os"
	"reflect"
	"strings"

	"github.com/benchfs/benchfs/internal/auth"
)

// DefaultFile is read from the working directory when no file is named.
const DefaultFile = "benchfs.toml"

// Config is a daemon's configuration. Keys tagged live can change while the daemon runs.
type Config struct {
	Node    Node    `toml:"node"`
	Storage Storage `toml:"storage"`
	Cluster Cluster `toml:"cluster"`
	Network Network `toml:"network"`
	Cache   Cache   `toml:"cache"`
	Metrics Metrics `toml:"metrics"`
	DNS     DNS     `toml:"dns"`

	origins map[string]origin // of the keys that are not defaults, by section.key
}

// Node says who the daemon is and where it keeps everything.
type Node struct {
	NodeID   string `toml:"node_id"`
	DataDir  string `toml:"data_dir"`
	LogLevel string `toml:"log_level" reload:"live"`
	Domain   string `toml:"domain"`  // what fails together with the node, such as its rack
	Confine  bool   `toml:"confine"` // to the node's directories, where the kernel has Landlock
}

// Storage says how new files are cut and copied, and how much this node holds.
type Storage struct {
	ChunkSize    int64 `toml:"chunk_size"` // bytes
	UseIOUring   bool  `toml:"use_iouring"`
	MaxStorageGB int64 `toml:"max_storage_gb"` // of 2^30 bytes; 0 means as much as the disk has
	// Dirs are the directories that hold chunks, each on a disk of its own. Relative ones lie in the data directory; none means the
	// data directory itself.
	Dirs     []string `toml:"dirs"`
	Weight   int      `toml:"weight"` // percent of what a node with disks of this size usually holds
	Replicas int      `toml:"replicas"`
	// ScrubInterval is how often everything on disk is read and checked; 0 means only when asked.
	ScrubInterval Duration `toml:"scrub_interval" reload:"live"`
	ScrubMBPerSec int      `toml:"scrub_mb_per_sec" reload:"live"` // of 2^20 bytes
}

// Cluster says what the cluster promises, and how it deals with nodes and disks that are gone.
type Cluster struct {
	// RootOwner and RootMode apply once, when this node bootstraps a cluster; see [Cluster.Root].
	RootOwner string `toml:"root_owner"`
	RootMode  string `toml:"root_mode"`

	Durability string `toml:"durability"` // one of Classes; that of a cluster founded by this node
	// The metadata leader's values of these count.
	DownAfter Duration `toml:"down_after" reload:"live"` // without a sign of life
	OutAfter  Duration `toml:"out_after" reload:"live"`  // down
	// RepairMBPerSec bounds what a node copies to others while they catch up; of 2^20 bytes, 0 means no limit.
	RepairMBPerSec int `toml:"repair_mb_per_sec" reload:"live"`
	// Limit is what users, jobs, clients and directories may take, as [ParseLimit] reads it. The metadata leader's counts.
	Limit []string `toml:"limit" reload:"live"`
}

// Network says where the daemon listens and whom it looks for.
type Network struct {
	BindAddr         string   `toml:"bind_addr"`
	AdvertiseAddr    string   `toml:"advertise_addr"` // "" means bind_addr, with this host's name for "every address"
	Peers            []string `toml:"peers"`
	TimeoutSecs      int      `toml:"timeout_secs" reload:"live"`
	MaxConnections   int      `toml:"max_connections"`   // for calls, and as many for each address that speaks HTTP
	RouteConnections []string `toml:"route_connections"` // others for some of Routes, as "web=100"
	Transport        string   `toml:"transport"`         // one of Transports
	LocalReads       bool     `toml:"local_reads"`       // by clients on this machine, from the data files
	// Whom to talk to: those with a certificate of TLSCA, or those who know the secret. The files are read again when they change.
	TLSCert    string `toml:"tls_cert"`
	TLSKey     string `toml:"tls_key"`
	TLSCA      string `toml:"tls_ca"`
	SecretFile string `toml:"secret_file"`
	Insecure   bool   `toml:"insecure"` // anybody, from any machine
}

// Trust returns the files by which nodes and clients know each other.
func (n Network) Trust() auth.Files {
	return auth.Files{Cert: n.TLSCert, Key: n.TLSKey, CA: n.TLSCA, Secret: n.SecretFile}
}

// Cache bounds what is kept in memory.
type Cache struct {
	MetadataCacheEntries int `toml:"metadata_cache_entries" reload:"live"`
	ChunkCacheMB         int `toml:"chunk_cache_mb" reload:"live"` // of 2^20 bytes
	CacheTTLSecs         int `toml:"cache_ttl_secs" reload:"live"` // 0 means that the leader is asked each time
	LeaseSecs            int `toml:"lease_secs"`                   // 0 means that mounts ask each time
}

// Metrics says where the node's HTTP address is and how its metrics are kept.
type Metrics struct {
	HTTPAddr string `toml:"http_addr"`
	// WebAddr is for programs that are no members of the cluster. The file WebConfig says who they are, and is read again when it changes.
	WebAddr       string   `toml:"web_addr"`
	WebConfig     string   `toml:"web_config"`
	GRPCAddr      string   `toml:"grpc_addr"`
	AdminAPI      bool     `toml:"admin_api"` // series may be deleted and copied over HTTP
	Store         bool     `toml:"store"`     // false means that other nodes keep this one's metrics
	Retention     Duration `toml:"retention" reload:"live"`
	MaxStorageGB  int64    `toml:"max_storage_gb"` // of 2^30 bytes, beyond which the oldest go; 0 means no limit
	PushInterval  Duration `toml:"push_interval"`  // 0 means never
	Replicas      int      `toml:"replicas" reload:"live"`
	SlowRequest   Duration `toml:"slow_request" reload:"live"` // requests that take as long are remembered with their reasons; 0 means none
	Traces        string   `toml:"traces"`                     // a collector that gets spans by OTLP
	TracesOneIn   int      `toml:"traces_one_in"`              // of so many requests one is traced
	Forward       []string `toml:"forward"`
	ForwardConfig string   `toml:"forward_config"` // a file with what it takes to reach those
	Experimental  bool     `toml:"experimental"`   // features of Prometheus that change answers or formats
	Archive       string   `toml:"archive"`        // a bucket that gets a copy of all blocks
	// Rules are patterns of files. Whoever is in Alertmanagers and Webhooks is told of alerts.
	Rules         []string `toml:"rules"`
	Alertmanagers []string `toml:"alertmanagers"`
	Webhooks      []string `toml:"webhooks"`
	// NginxAddr takes access logs of nginx by syslog.
	NginxAddr string `toml:"nginx.syslog_addr"`
	// What a store takes.
	Durability      string   `toml:"durability"`   // one of MetricsDurabilities
	OutOfOrder      Duration `toml:"out_of_order"` // behind the newest; 0 means not at all
	Future          Duration `toml:"future"`       // ahead of the clock
	MaxRequestBytes int64    `toml:"max_request_bytes"`
	BufferSamples   int64    `toml:"buffer_samples"` // in writes that are not answered yet
	// What a query may cost.
	QueryTimeout     Duration `toml:"query_timeout"`
	MaxQueries       int      `toml:"max_queries"` // at once
	MaxQuerySamples  int64    `toml:"max_query_samples"`
	MaxResponseBytes int64    `toml:"max_response_bytes"`
}

// DNS says whether the node answers for a domain of the cluster's own.
type DNS struct {
	Addr   string `toml:"addr"` // "" means that it does not
	Domain string `toml:"domain"`
}

// Default returns the configuration of a daemon that was told nothing. Its name is the host's. Its data directory is the one the service
// manager set up for it, if there is one, or benchfs-data in the working directory.
func Default() *Config {
	host, _ := os.Hostname() // without a name, Validate asks for node_id
	return &Config{
		Node:    Node{NodeID: host, DataDir: cmp.Or(os.Getenv("STATE_DIRECTORY"), "benchfs-data"), LogLevel: "info", Confine: true},
		Storage: Storage{ChunkSize: 4 << 20, UseIOUring: true, Weight: 100, Replicas: 1, ScrubInterval: 7 * day, ScrubMBPerSec: 50},
		Cluster: Cluster{Durability: Classes[0], DownAfter: 3 * second, OutAfter: 600 * second, RootOwner: defaultRootOwner(), RootMode: "0755"},
		Network: Network{BindAddr: "127.0.0.1:50051", TimeoutSecs: 30, MaxConnections: 4096, Transport: Transports[0], LocalReads: true},
		Cache:   Cache{MetadataCacheEntries: 1000, ChunkCacheMB: 100, LeaseSecs: 2},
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

func (k key) variable() string {
	return strings.ToUpper("BENCHFS_" + k.section + "_" + strings.ReplaceAll(k.name, ".", "_"))
}

// keys returns every setting of c in the order of the file.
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

// Diff returns the keys that differ, apart: those a running daemon can take over and those that need a restart.
func Diff(old, new *Config) (live, restart []string) {
	was := old.keys()
	for i, k := range new.keys() {
		switch {
		case k.text() == was[i].text():
		case k.live:
			live = append(live, k.path())
		default:
			restart = append(restart, k.path())
		}
	}
	return live, restart
}

// TOML returns the configuration as a file that says the same.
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

// Reloaded returns c with the values of next for the keys that can change live.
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
