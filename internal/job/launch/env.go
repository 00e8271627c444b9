package launch

import (
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/s3client"
	"github.com/benchfs/benchfs/transport/ucx/helper"
)

const secretEnv, transportEnv = "BENCHFS_SECRET_FILE", "BENCHFS_NETWORK_TRANSPORT"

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

// collectEnv returns the part of this process's environment that agents need, since ssh does not
// forward it, followed by settings. It checks that the result configures a cluster of that size.
func collectEnv(nodes int, settings []string) ([]string, error) {
	env := s3client.Environ()
	for _, entry := range os.Environ() {
		name, _, _ := strings.Cut(entry, "=")
		switch {
		case isIn(managedEnv, entry):
			return nil, fmt.Errorf("%s cannot be applied to the nodes of this cluster; unset it", name)
		case isIn(clientEnv, entry):
		case strings.HasPrefix(name, "BENCHFS_"):
			env = append(env, entry)
		}
	}
	env = append(env, settings...)
	cfg, err := config.Load(os.DevNull, env)
	if err != nil {
		return nil, err
	}
	if cfg.Storage.Replicas > nodes {
		return nil, fmt.Errorf("replication factor %d exceeds the number of nodes (%d)", cfg.Storage.Replicas, nodes)
	}
	if cfg.Network.Transport == "ucx" {
		env = append(env, helper.Environ()...)
	}
	return env, nil
}
