package config

import (
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"

	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Warnings describes the settings that are valid but have no effect on this node, and what to do
// about each. [Config.CheckCluster] finds those that depend on the cluster.
func (c *Config) Warnings() []string {
	all := slices.Clone(c.notes)
	warn := func(key, format string, args ...any) {
		all = append(all, key+": "+fmt.Sprintf(format, args...))
	}
	for _, key := range c.pending {
		warn(key, "the new value has no effect until the node restarts")
	}
	keys := c.keys()
	defaults := Default().keys()
	for i, k := range keys {
		switch {
		case k.text() == defaults[i].text():
			// A generated file lists every key, so a default value shows no intent.
		case c.Metrics.External != "" &&
			(slices.Equal(k.needs, []string{"metrics.store"}) || k.path() == "metrics.replicas"):
			warn(k.path(), "has no effect: metrics.external replaces the built-in stores")
		case !k.isApplicable(keys):
			warn(k.path(), "has no effect unless %s is enabled", strings.Join(k.needs, " or "))
		}
	}
	c.warnOfLimits(warn)
	c.warnOfListeners(warn)
	return all
}

// isApplicable reports whether k needs no other key, or one that is enabled in all.
func (k key) isApplicable(all []key) bool {
	return len(k.needs) == 0 || slices.ContainsFunc(all, func(o key) bool {
		return slices.Contains(k.needs, o.path()) && !o.value.IsZero() && o.text() != "[]" && o.isApplicable(all)
	})
}

func (c *Config) warnOfLimits(warn func(key, format string, args ...any)) {
	seen := map[[2]string]string{}
	for _, text := range c.Cluster.Limit {
		l, _ := ParseLimit(text) // already validated
		subject := [2]string{l.Filter, l.Name}
		if earlier, ok := seen[subject]; ok {
			warn("cluster.limit", "%q has no effect: %q replaces it; combine them in one entry", earlier, text)
		}
		seen[subject] = text
	}
}

func (c *Config) warnOfListeners(warn func(key, format string, args ...any)) {
	n := c.Network
	m := c.Metrics
	seen := map[string]bool{}
	disabled := map[string]bool{"web": m.WebAddr == "", "grpc": m.GRPCAddr == "", "dns": c.DNS.Addr == ""}
	for _, text := range slices.Backward(n.RouteConnections) {
		route, _, _ := parseRoute(text) // already validated
		if disabled[route] {
			warn("network.route_connections", "%q has no effect: that listener is disabled", text)
		} else if seen[route] {
			warn("network.route_connections", "%q has no effect: a later entry replaces it", text)
		}
		seen[route] = true
	}
	if n.Insecure && !n.CredentialFiles().Empty() && m.WebAddr == "" && m.GRPCAddr == "" {
		warn("network.insecure", "has no effect: credentials are configured, so peers must present them")
	}
	if c.hidesHTTP() {
		warn("metrics.http_addr", "other hosts cannot reach %s for metrics and queries; "+
			"remove the key to use the host of network.bind_addr", m.HTTPAddr)
	}
}

// ClusterState holds the properties of a running cluster that the bootstrap keys describe.
type ClusterState struct {
	Durability       string
	Default          placement.Layout // chosen at bootstrap
	RootLayout       placement.Layout // of the root directory; zero fields mean Default
	RootUID, RootGID uint32
	RootMode         posix.Mode
}

// CheckCluster returns a warning for each bootstrap key that is set to a value that s does not have.
func (c *Config) CheckCluster(s ClusterState) (warnings []string) {
	defaults := Default().keys()
	for i, k := range c.keys() {
		_, explicit := c.origins[k.path()]
		if k.when != onBootstrap || k.value.IsZero() || !explicit && k.text() == defaults[i].text() {
			continue
		}
		if applied, actual, remedy := c.compareWithCluster(k.path(), s); !applied {
			const format = "%s: %s has no effect: it applies only at bootstrap, and the cluster has %v; %s"
			warnings = append(warnings, fmt.Sprintf(format, k.path(), k.text(), actual, remedy))
		}
	}
	return warnings
}

func (c *Config) compareWithCluster(key string, s ClusterState) (applied bool, actual any, remedy string) {
	switch key {
	case "storage.replicas":
		want := uint8(c.Storage.Replicas)
		return want == s.Default.Replicas || want == s.RootLayout.Replicas, s.Default.Replicas,
			fmt.Sprintf("run 'benchfs layout set -R --replicas %d /'", want)
	case "storage.chunk_size":
		want := uint32(c.Storage.ChunkSize)
		return want == s.Default.ChunkBytes || want == s.RootLayout.ChunkBytes, s.Default.ChunkBytes,
			fmt.Sprintf("run 'benchfs layout set --chunk-size %d /'", want)
	case "cluster.durability":
		return c.Cluster.Durability == s.Durability, quote(s.Durability), "remove the key, or create a new cluster"
	case "cluster.root_owner":
		uid, gid, err := lookupOwner(c.Cluster.RootOwner)
		applied = err == nil && uid == s.RootUID && gid == s.RootGID
		return applied, fmt.Sprintf(`"%d:%d"`, s.RootUID, s.RootGID), "run 'benchfs chown', or remove the key"
	case "cluster.root_mode":
		mode, _ := parseMode(c.Cluster.RootMode) // already validated
		return mode == s.RootMode, fmt.Sprintf(`"%04o"`, uint32(s.RootMode)), "run 'benchfs chmod', or remove the key"
	}
	panic("config: bootstrap key " + key + " is not compared with the cluster")
}

// Settings returns all values by section.key, in a form that is fit to compare and to show: lists and
// URLs, which may be long or hold a password, become a checksum.
func (c *Config) Settings() map[string]string {
	return c.describeKeys(func(key) bool { return true })
}

// FindChanged returns the keys whose values differ from the [Config.Settings] of a running node.
func (c *Config) FindChanged(running map[string]string) (keys []string) {
	for key, value := range c.Settings() {
		if running[key] != value {
			keys = append(keys, key)
		}
	}
	slices.Sort(keys)
	return keys
}

// SharedSettings is like [Config.Settings] for the keys that apply to this node and must be the same
// on all nodes.
func (c *Config) SharedSettings() map[string]string {
	all := c.keys()
	return c.describeKeys(func(k key) bool { return k.scope == scopeCluster && k.isApplicable(all) })
}

func (c *Config) describeKeys(selected func(key) bool) map[string]string {
	values := map[string]string{}
	for _, k := range slices.DeleteFunc(c.keys(), func(k key) bool { return !selected(k) }) {
		text := k.text()
		if strings.HasPrefix(text, `["`) || strings.Contains(text, "://") {
			sum := sha256.Sum256([]byte(text))
			text = fmt.Sprintf("(checksum %x)", sum[:6])
		}
		values[k.path()] = text
	}
	return values
}
