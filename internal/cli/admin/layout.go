package admin

import (
	"context"
	"fmt"
	"math"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/base/bytesize"
	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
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
	if n := l.Pinned.CountChunks(); 0 < n && n < math.MaxUint64 {
		return "local for " + bytesize.Format(int64(n)*int64(l.ChunkBytes)) + ", then " + striped
	}
	if l.LocalFirst && (isDir || l.Pinned.Width() > 0) {
		return localFirst
	}
	return striped
}

// LayoutCommand returns 'benchfs layout'.
func LayoutCommand(a *app.App) *cobra.Command {
	return app.NewGroup("layout", "Get or set chunk size, replication factor and placement",
		"missing subcommand: get or set", layoutGetCommand(a), layoutSetCommand(a))
}

func layoutGetCommand(a *app.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "get PATH",
		Short:   "Show a file's layout or a directory's default layout",
		Example: "  benchfs layout get /dataset",
		Args:    cobra.ExactArgs(1),
		RunE: a.WithFS(func(ctx context.Context, args []string) error {
			l, err := a.Cluster.WithContext(ctx).Layout(args[0])
			if err != nil {
				return err
			}

			// The same layout means different things: a directory has a policy for new files, whereas a file may
			// have been striped in spite of it.
			info, err := a.Cluster.WithContext(ctx).Stat(args[0])
			if err != nil {
				return err
			}
			policy := describePlacement(l, info.IsDir())
			if a.JSON {
				return app.PrintJSON(a.Out, layout{l.ChunkBytes, l.Replicas, policy})
			}
			cluster := volume.Unwrap(a.Cluster).Cluster
			m, err := route.CallLeader(ctx, cluster, wire.ClusterMap, &wire.ClusterMapRequest{})
			if err != nil {
				return err
			}
			a.Printf("chunk size %s, replicas %s, placement %s\n",
				orDefault(int64(l.ChunkBytes), int64(m.Default.ChunkBytes)),
				orDefault(int64(l.Replicas), int64(m.Default.Replicas)), policy)
			return nil
		}),
	}
	a.AddJSONFlag(cmd)
	return cmd
}

func orDefault(n, clusterDefault int64) string {
	if n == 0 {
		return bytesize.FormatShort(clusterDefault) + " (cluster default)"
	}
	return bytesize.FormatShort(n)
}

type layoutSetCmd struct {
	*app.App
	chunk, policy string
	replicas      int
	recursive     bool
}

func layoutSetCommand(a *app.App) *cobra.Command {
	v := &layoutSetCmd{App: a}
	cmd := &cobra.Command{
		Use:   "set PATH",
		Short: "Set a directory's default layout, or the replicas of existing files",
		Long: `Set the chunk size, replication factor and placement for new files in a directory.
New subdirectories inherit the layout. An omitted setting reverts to the cluster
default.

For a file, or with -R for everything under a directory, change only the
replication factor. Each file is copied, and the copy is renamed over it with the
same owner, mode, times and extended attributes. Files that are open for writing,
locked or have several links are skipped and named, and the exit status is 1.
Programs that have a file open for reading keep the old one until they reopen it.
After an interruption, run the command again.

A striped file is spread over all nodes. A local-first file has the first replica
of each chunk on the host that created it. It is striped instead if that host has
no node in service, or if its disks are nearly full.`,
		Example: `  benchfs layout set --replicas 3 /results
  benchfs layout set -R --replicas 2 /dataset
  benchfs layout set --placement local-first /checkpoints`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error { return v.run(cmd.Context(), args[0]) },
	}
	cmd.Flags().StringVar(&v.chunk, "chunk-size", "", "chunk `SIZE`, such as 4MiB")
	cmd.Flags().IntVar(&v.replicas, "replicas", 0, "replication factor")
	cmd.Flags().StringVar(&v.policy, "placement", striped, "placement `POLICY`: striped or local-first")
	cmd.Flags().BoolVarP(&v.recursive, "recursive", "R", false,
		"change the replication factor of existing files and subdirectories")
	a.AddJSONFlag(cmd)

	// -R concerns existing files, of which only the replication factor can be changed.
	cmd.MarkFlagsMutuallyExclusive("recursive", "chunk-size")
	cmd.MarkFlagsMutuallyExclusive("recursive", "placement")
	return cmd
}

func (v *layoutSetCmd) parseLayout() (placement.Layout, error) {
	l := placement.Layout{Replicas: uint8(v.replicas), LocalFirst: v.policy == localFirst}
	if v.policy != striped && v.policy != localFirst {
		return l, app.Usagef("--placement: %q is not %s or %s", v.policy, striped, localFirst)
	}
	if v.replicas < 0 || v.replicas > placement.MaxReplicas {
		return l, app.Usagef("--replicas: %d is not between 1 and %d", v.replicas, placement.MaxReplicas)
	}
	if v.chunk != "" {
		n, err := app.ParseSize(v.chunk)
		if err != nil || n < 1 || n > placement.MaxChunkBytes {
			return l, app.Usagef("--chunk-size: %s is not between 1 byte and 128 MiB", v.chunk)
		}
		l.ChunkBytes = uint32(n)
	}
	return l, nil
}

func (v *layoutSetCmd) run(ctx context.Context, name string) error {
	l, err := v.parseLayout()
	if err != nil {
		return err
	}
	c, err := v.DialLeader(ctx)
	if err != nil {
		return err
	}
	c = c.WithContext(ctx)
	info, err := c.Stat(name)
	if err != nil {
		return err
	}

	// This is only a warning, since more nodes may be about to join. So a failure to get the status is ignored too.
	if s, err := v.Status(ctx); err == nil && len(s.Nodes) < v.replicas {
		v.Warn(fmt.Sprintf("%d replicas need as many nodes, but the cluster has %d", v.replicas, len(s.Nodes)))
	}

	// A directory's layout applies only to files that are created later, so no data moves.
	if info.IsDir() && !v.recursive {
		if v.JSON {
			return app.Usagef("--json reports on existing files: give -R or a file")
		}
		return c.SetLayout(name, l)
	}

	// Existing files are copied with a new factor and nothing else. Refuse other settings rather than ignore them.
	// An explicit --placement striped looks like the default here, and so is ignored.
	if l.Replicas == 0 || l.ChunkBytes != 0 || l.LocalFirst {
		return app.Usagef("only the replication factor of existing files can be changed: give --replicas alone")
	}
	return (&replicasCmd{App: v.App, fsys: c, replicas: v.replicas}).run(ctx, name, info)
}
