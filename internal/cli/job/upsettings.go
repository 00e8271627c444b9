package job

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/auth"
	admincli "github.com/benchfs/benchfs/internal/cli/admin"
	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/localcluster"
)

// checkFlagsAgainstEnv rejects contradictions between the flags for a new cluster and env, the
// configuration from the environment. The daemons inherit the environment, which would win.
func (v *upCmd) checkFlagsAgainstEnv(env *config.Config) error {
	hasCredentials := !env.Network.CredentialFiles().Empty()
	switch {
	case v.replicas != 0 && env.IsSet(&env.Storage.Replicas) && v.replicas != env.Storage.Replicas:
		return app.Usagef("--replicas contradicts BENCHFS_STORAGE_REPLICAS")
	case v.durability != "" && env.IsSet(&env.Cluster.Durability) && v.durability != env.Cluster.Durability:
		return app.Usagef("--durability contradicts BENCHFS_CLUSTER_DURABILITY")
	case v.transport != "" && env.IsSet(&env.Network.Transport) && v.transport != env.Network.Transport:
		return app.Usagef("--transport contradicts BENCHFS_NETWORK_TRANSPORT")
	case (v.tls || v.insecure) && hasCredentials:
		return app.Usagef("--tls or --insecure contradicts the credentials in BENCHFS_NETWORK_* variables")
	case !v.tls && !hasCredentials && !auth.FromEnv().Empty():
		return app.Usagef("the credentials in the environment are for clients, and the new cluster would not " +
			"use them: unset them, or also set BENCHFS_NETWORK_SECRET_FILE")
	}
	return nil
}

// checkCredentialEnv rejects credentials in the environment that c's files do not have. Running nodes
// would ignore them, and the others would drop them at their next start.
func checkCredentialEnv(c *localcluster.Cluster) error {
	for _, n := range c.Nodes {
		cfg, err := n.LoadWithEnv()
		if err != nil {
			return app.AsUsage(err)
		}
		saved := n.Config.Network.CredentialFiles()
		if cfg.Network.CredentialFiles() != saved || isForeignCredential(saved) {
			return app.Usagef("the credentials in the environment do not apply to the existing cluster: "+
				"unset them, or run 'benchfs down' and set them in the [network] section of %s/node*.toml", c.Dir)
		}
	}
	return nil
}

// isForeignCredential reports whether the client credentials in the environment cannot be for a cluster whose nodes
// use node.
func isForeignCredential(node auth.Files) bool {
	env := auth.FromEnv()

	// Only two secrets can be compared. A certificate could have been issued with the cluster's secret or CA, so
	// other combinations are refused only if the cluster has no credentials at all.
	if env.Secret == "" || node.Secret == "" {
		return node.Empty() && !env.Empty()
	}
	theirs, _ := os.ReadFile(env.Secret) // a missing file differs too
	ours, _ := os.ReadFile(node.Secret)
	return !bytes.Equal(bytes.TrimSpace(theirs), bytes.TrimSpace(ours))
}

// findUnapplied returns warnings about the settings that are not in effect in a ready cluster, including
// those of the nodes in verify, which were already running.
func findUnapplied(ctx context.Context, c *admin.Client, verify []*localcluster.Node) []string {
	ctx, cancel := context.WithTimeout(ctx, wrapUpTimeout)
	defer cancel()
	s, err := c.Status(ctx)
	if err != nil {
		return []string{"cannot verify the settings: " + err.Error()}
	}
	warnings := admincli.ListWarnings(s)
	for _, n := range verify {
		if keys, err := findChangedKeys(ctx, c, n); err != nil {
			warnings = append(warnings, "cannot verify the settings: "+err.Error())
		} else if len(keys) > 0 {
			changed := strings.Join(keys, ", ")
			warnings = append(warnings, fmt.Sprintf("%s is already running with other values of %s; "+
				"run 'benchfs down' first to change them", n.ID(), changed))
		}
	}
	return warnings
}

func findChangedKeys(ctx context.Context, c *admin.Client, n *localcluster.Node) ([]string, error) {
	want, err := n.LoadWithEnv()
	if err != nil {
		return nil, err
	}
	running, err := c.Inspect(ctx, n.Config.Network.BindAddr)

	// 'cluster add' appends peers to the files of running nodes, which need them only at their next start. That
	// deserves no warning, so peers are dropped from the end until the list matches the running node's.
	for len(want.Network.Peers) > 0 && slices.Contains(want.FindChanged(running.Settings), "network.peers") {
		want.Network.Peers = want.Network.Peers[:len(want.Network.Peers)-1]
	}
	return want.FindChanged(running.Settings), err
}
