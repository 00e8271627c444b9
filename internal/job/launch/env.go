package launch

import (
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/s3client"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/localcluster"
	"github.com/benchfs/benchfs/transport/ucx/helper"
)

// clientEnv lists the variables that select a cluster.
var clientEnv = []string{
	"BENCHFS_SERVER", "BENCHFS_MOUNT", control.SecretEnv, "BENCHFS_TLS_CERT", "BENCHFS_TLS_KEY", "BENCHFS_TLS_CA",
}

// instanceEnv lists the variables that belong to this process, and must reach neither other nodes nor nested jobs.
var instanceEnv = []string{control.InstanceEnv, restartsEnv}

func isIn(names []string, entry string) bool {
	name, _, _ := strings.Cut(entry, "=")
	return slices.Contains(names, name)
}

// LoadSettings parses the daemon settings in this process's environment, for a [Job] or a [Service]. It refuses those
// that agents choose for each node.
func LoadSettings() (*config.Config, error) {
	for _, name := range control.ManagedEnv {
		if _, ok := os.LookupEnv(name); ok {
			return nil, fmt.Errorf("%s cannot be applied to the nodes of this cluster; unset it", name)
		}
	}
	localcluster.ResolveEnvPaths()
	return config.Load(os.DevNull, os.Environ())
}

// setSettings checks that settings suit a cluster of that many nodes. It adds them to the plan, with the part of this
// process's environment that agents need, since ssh does not forward it.
func setSettings(p *control.Plan, settings *config.Config, nodes int) error {
	if settings.Storage.Replicas > nodes {
		return fmt.Errorf("replication factor %d exceeds the number of nodes (%d)", settings.Storage.Replicas, nodes)
	}
	p.Settings = settings

	p.Env = s3client.Environ()

	// The settings travel in the plan, where flags may have overridden them. The variables of clients may be those
	// of another cluster. All other variables of BenchFS are passed on.
	omitted := slices.Concat(clientEnv, instanceEnv, settings.ListSetVariables())
	for _, entry := range os.Environ() {
		if strings.HasPrefix(entry, "BENCHFS_") && !isIn(omitted, entry) {
			p.Env = append(p.Env, entry)
		}
	}

	// UCX needs its variables too. They are always sent to a cluster that may exist already, since only its nodes
	// know which transport they were created with.
	if settings.Network.Transport == "ucx" || p.Mode != control.ModeJob {
		p.Env = append(p.Env, helper.Environ()...)
	}
	return nil
}
