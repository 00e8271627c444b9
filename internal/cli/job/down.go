package job

import (
	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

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
			return down(a, dir)
		},
	}
	hosts.add(cmd)
	cmd.Flags().Var((*pathFlag)(&dir), "dir", "`DIR` holding the cluster's data and configuration (required)")
	_ = cmd.MarkFlagRequired("dir")
	return cmd
}

func down(a *app.App, dir string) error {
	dir, unlock, err := lockCluster(dir, false)
	if err != nil {
		return err
	}
	defer unlock()
	c, err := localcluster.Open(dir)
	if err != nil {
		return err
	}
	results := make([]string, len(c.Nodes))
	var g errgroup.Group
	for i, n := range c.Nodes {
		g.Go(func() (err error) {
			results[i], err = n.Stop()
			return err
		})
	}
	err = g.Wait()
	t := app.Table{}
	for i, n := range c.Nodes {
		t.Add(n.ID(), results[i])
	}
	a.Printf("%s", &t)
	if err != nil {
		return err
	}
	return auth.Unregister(c.Addrs(), findOwnerCredentials(c))
}
