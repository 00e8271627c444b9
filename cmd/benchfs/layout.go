package main

import (
	"fmt"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/cluster/placement"
)

// layout is the output of layout get. For a directory, zero means the cluster default.
type layout struct {
	ChunkBytes uint32 `json:"chunk_size"`
	Replicas   uint8  `json:"replicas"`
	Placement  string `json:"placement"`
}

// Placement policies.
const (
	striped    = "striped"
	localFirst = "local-first"
)

// describePlacement returns a directory's policy, or the one that a file was actually placed by.
func describePlacement(l placement.Layout, isDir bool) string {
	if l.LocalFirst && (isDir || l.Pinned.Width > 0) {
		return localFirst
	}
	return striped
}

func layoutCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "layout",
		Short: "Get or set chunk size, replication factor and placement",
		Args:  cobra.NoArgs,
		RunE:  func(*cobra.Command, []string) error { return usagef("missing subcommand: get or set") },
	}
	cmd.AddCommand(layoutGetCommand(a), layoutSetCommand(a))
	return cmd
}

func layoutGetCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "get PATH",
		Short:   "Show a file's layout or a directory's default layout",
		Example: "  benchfs layout get /dataset",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			c, err := a.dialLeader(cmd.Context())
			if err != nil {
				return err
			}
			l, err := c.WithContext(cmd.Context()).Layout(args[0])
			if err != nil {
				return err
			}
			info, err := c.WithContext(cmd.Context()).Stat(args[0])
			if err != nil {
				return err
			}
			policy := describePlacement(l, info.IsDir())
			if a.json {
				return printJSON(a.out, layout{l.ChunkBytes, l.Replicas, policy})
			}
			_, err = fmt.Fprintf(a.out, "chunk size %s, replicas %s, placement %s\n", orDefault(int64(l.ChunkBytes)), orDefault(int64(l.Replicas)), policy)
			return err
		},
	}
	a.addJSONFlag(cmd)
	return cmd
}

func orDefault(n int64) string {
	if n == 0 {
		return "default"
	}
	return humanSize(n)
}

func layoutSetCommand(a *app) *cobra.Command {
	chunk, replicas, policy := "", 0, striped
	cmd := &cobra.Command{
		Use:   "set DIRECTORY",
		Short: "Set the default layout for new files in a directory",
		Long: `Set the chunk size, replication factor and placement for new files in DIRECTORY.
New subdirectories inherit the layout. Existing files are not changed. An omitted
setting reverts to the cluster default.

A striped file is spread over all nodes. A local-first file has the first replica
of each chunk on the host that created it. It is striped instead if that host has
no node in service, or if its disks are nearly full.`,
		Example: "  benchfs layout set --replicas 3 /results\n  benchfs layout set --placement local-first /checkpoints",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			l := placement.Layout{Replicas: uint8(replicas), LocalFirst: policy == localFirst}
			if policy != striped && policy != localFirst {
				return usagef("--placement: %q is not %s or %s", policy, striped, localFirst)
			}
			if replicas < 0 || replicas > placement.MaxReplicas {
				return usagef("--replicas: %d is not between 1 and %d", replicas, placement.MaxReplicas)
			}
			if chunk != "" {
				n, err := parseSize(chunk)
				if err != nil || n < 1 || n > 128<<20 {
					return usagef("--chunk-size: %s is not between 1 byte and 128 MiB", chunk)
				}
				l.ChunkBytes = uint32(n)
			}
			c, err := a.dialLeader(cmd.Context())
			if err != nil {
				return err
			}
			return c.WithContext(cmd.Context()).SetLayout(args[0], l)
		},
	}
	cmd.Flags().StringVar(&chunk, "chunk-size", "", "chunk `SIZE`, such as 4MiB")
	cmd.Flags().IntVar(&replicas, "replicas", 0, "replication factor")
	cmd.Flags().StringVar(&policy, "placement", striped, "placement `POLICY`: striped or local-first")
	return cmd
}
