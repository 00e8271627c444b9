package launch

import (
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/s3client"
	"github.com/benchfs/benchfs/internal/job/localcluster"
	"github.com/benchfs/benchfs/transport/ucx/helper"
)

const secretEnv = "BENCHFS_SECRET_FILE"

// managedEnv lists the daemon settings that agents choose, or that would conflict with those.
var managedEnv = []string{
	"BENCHFS_NODE_NODE_ID", "BENCHFS_NODE_DATA_DIR", "BENCHFS_STORAGE_DIRS", "BENCHFS_METRICS_HTTP_ADDR",
	"BENCHFS_NETWORK_BIND_ADDR", "BENCHFS_NETWORK_ADVERTISE_ADDR", "BENCHFS_NETWORK_PEERS",
	"BENCHFS_NETWORK_SECRET_FILE", "BENCHFS_NETWORK_TLS_CERT", "BENCHFS_NETWORK_TLS_KEY", "BENCHFS_NETWORK_TLS_CA",
}

// clientEnv lists the variables that select a cluster.
var clientEnv = []string{
	"BENCHFS_SERVER", "BENCHFS_MOUNT", secretEnv, "BENCHFS_TLS_CERT", "BENCHFS_TLS_KEY", "BENCHFS_TLS_CA",
}

func isIn(names []string, entry string) bool {
	name, _, _ := strings.Cut(entry, "=")
	return slices.Contains(names, name)
}

// LoadSettings parses the daemon settings in this process's environment, for a [Job] or a [Service]. It refuses those
// that agents choose for each node.
func LoadSettings() (*config.Config, error) {
	for _, name := range managedEnv {
		if _, ok := os.LookupEnv(name); ok {
			return nil, fmt.Errorf("%s cannot be applied to the nodes of this cluster; unset it", name)
		}
	}
	localcluster.ResolveEnvPaths()
	return config.Load(os.DevNull, os.Environ())
}

// setSettings checks that settings suit a cluster of that many nodes. It adds them to the plan, with the part of this
// process's environment that agents need, since ssh does not forward it.
func (p *plan) setSettings(settings *config.Config, nodes int) error {
	if settings.Storage.Replicas > nodes {
		return fmt.Errorf("replication factor %d exceeds the number of nodes (%d)", settings.Storage.Replicas, nodes)
	}
	p.Settings = settings

	p.Env = s3client.Environ()

	// The settings travel in the plan, where flags may have overridden them. The variables of clients may be those
	// of another cluster. All other variables of BenchFS are passed on.
	omitted := slices.Concat(clientEnv, settings.ListSetVariables())
	for _, entry := range os.Environ() {
		if strings.HasPrefix(entry, "BENCHFS_") && !isIn(omitted, entry) {
			p.Env = append(p.Env, entry)
		}
	}

	// UCX needs its variables too. They are always sent to a cluster that may exist already, since only its nodes
	// know which transport they were created with.
	if settings.Network.Transport == "ucx" || p.Mode != modeJob {
		p.Env = append(p.Env, helper.Environ()...)
	}
	return nil
}

// applyEnv prepares an agent's environment, which its daemon and mount inherit.
func (p *plan) applyEnv() error {
	// Without settings the agent configures no node, and keeps the environment that it was started with.
	if p.Settings == nil {
		return nil
	}

	// A daemon prefers a variable to its file. One that srun has passed on, or that a login script has set on this
	// node, would therefore override both the user's flags and the addresses that the agent chooses.
	for _, name := range slices.Concat(managedEnv, p.Settings.ListSetVariables()) {
		_ = os.Unsetenv(name)
	}
	for _, entry := range p.Env {
		name, value, _ := strings.Cut(entry, "=")
		if err := os.Setenv(name, value); err != nil {
			return err
		}
	}
	return nil
}
