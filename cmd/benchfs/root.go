package main

import (
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/version"
)

func rootCommand(a *app) *cobra.Command {
	root := &cobra.Command{
		Use:   "benchfs",
		Short: "Work with the files, nodes and metrics of a BenchFS cluster",
		Long: `benchfs works with the files, nodes and metrics of a BenchFS cluster.

Paths are those in the cluster, from its root. Exit codes: 0 ok, 1 something failed, 2 the command line
is wrong, 3 data is damaged.`,
		Example: `  benchfs up --nodes 3 --dir /tmp/cluster
  benchfs put -r src /
  benchfs ls -l /src
  benchfs query 'sum by (method) (benchfs_rpc_requests_total)'`,
		Version:       version.String(), // for --version
		SilenceErrors: true,
		SilenceUsage:  true,
	}
	root.SetVersionTemplate(versionText())
	root.PersistentFlags().StringSliceVar(&a.servers, "server", nil,
		"addresses of nodes, one is enough, or dns+srv://NAME (default $BENCHFS_SERVER or 127.0.0.1:50051)")
	root.PersistentFlags().DurationVar(&a.wait, "timeout", 10*time.Second, "how long to wait for a cluster that does not answer, or that nobody leads")
	root.AddGroup(
		&cobra.Group{ID: "files", Title: "Files:"},
		&cobra.Group{ID: "cluster", Title: "Cluster and metrics:"},
	)
	group(root, "files", lsCommand(a), treeCommand(a), catCommand(a), putCommand(a), getCommand(a), cpCommand(a), syncCommand(a),
		mvCommand(a), rmCommand(a), mkdirCommand(a), rmdirCommand(a), lnCommand(a), readlinkCommand(a), statCommand(a),
		touchCommand(a), truncateCommand(a), chmodCommand(a), chownCommand(a), dfCommand(a), duCommand(a), findCommand(a))
	group(root, "cluster", upCommand(a), downCommand(a), mountCommand(a), umountCommand(a), clusterCommand(a), layoutCommand(a), scrubCommand(a), fsckCommand(a), dumpCommand(a), loadCommand(a), topCommand(a), eventsCommand(a), queryCommand(a), pushCommand(a), tlsCommand(a), benchCommand(a))
	root.AddCommand(versionCommand(a))
	for _, c := range root.Commands() {
		if c.GroupID == "files" {
			c.ValidArgsFunction = a.complete
		}
	}
	return root
}

func group(root *cobra.Command, id string, cmds ...*cobra.Command) {
	for _, c := range cmds {
		c.GroupID = id
		root.AddCommand(c)
	}
}
