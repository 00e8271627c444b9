package job

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/localcluster"
)

// DownCommand returns 'benchfs down'.
func DownCommand(a *app.App) *cobra.Command {
	dir := ""
	hosts := hostFlags{}
	cmd := &cobra.Command{
		Use:   "down --dir DIR",
		Short: "Stop a cluster that 'benchfs up' started",
		Long: `Stop the cluster in DIR, on this machine or on --hosts. Its data is preserved;
restart it with 'benchfs up' and the same --dir and --hosts.`,
		Example: `  benchfs down --dir /tmp/cluster
  benchfs down --hosts 'cn[1-8]' --dir /nvme/benchfs`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if hosts.isRemote() {
				return downHosts(cmd.Context(), a, &hosts, dir)
			}
			return down(cmd.Context(), a, dir)
		},
	}
	hosts.add(cmd)
	cmd.Flags().Var((*pathFlag)(&dir), "dir", "`DIR` holding the cluster's data and configuration (required)")
	_ = cmd.MarkFlagRequired("dir")
	return cmd
}

func down(ctx context.Context, a *app.App, dir string) error {
	dir, unlock, err := lockCluster(dir, false)
	if err != nil {
		return err
	}
	defer unlock()
	c, err := localcluster.Open(dir)
	if err != nil {
		return err
	}

	// Removed nodes are included, since their daemons may still be running.
	s, err := newLocalService(a, c, c.Nodes, a.ClusterTimeout)
	if err != nil {
		return err
	}
	if err := stopService(ctx, a, s); err != nil {
		return err
	}

	// The credentials are unregistered only once all nodes have stopped, since the user's commands need them for as
	// long as any node runs.
	return auth.Unregister(c.Addrs(), findOwnerCredentials(c))
}
