package admin

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/localcluster"
)

func waitCommand(a *app.App) *cobra.Command {
	nodes := 1
	clean := false
	cmd := &cobra.Command{
		Use:   "wait",
		Short: "Wait until a number of nodes are up",
		Long: `Wait until the cluster has a leader and --nodes nodes are up. The daemons need
not have been started yet. The exit status is 1 if --timeout expires first.`,
		Example: `  benchfs cluster wait --nodes 16 --timeout 2m && benchfs mount /mnt`,
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if nodes < 1 {
				return app.Usagef("--nodes must be at least 1, got %d", nodes)
			}

			// One deadline covers both connecting and waiting. Scripts run this right after starting the daemons,
			// so a refused connection is retried, unlike in other commands.
			deadline := time.Now().Add(a.ClusterTimeout)
			a.WaitForPorts = true
			c, err := a.Dial(cmd.Context())
			if err != nil {
				return err
			}
			ctx, cancel := context.WithDeadline(cmd.Context(), deadline)
			defer cancel()

			// A cluster is usable before its data is spread over all nodes, so WaitUp is not asked to wait for
			// that. Only --clean waits for data to move.
			if err = localcluster.WaitUp(ctx, c, nodes, false); err == nil && clean {
				err = waitClean(ctx, admin.New(c))
			}
			if errors.Is(err, context.DeadlineExceeded) {
				err = app.WithHint(err, "See 'benchfs cluster status', or increase --timeout.")
			}
			return err
		},
	}
	cmd.Flags().IntVar(&nodes, "nodes", nodes, "number of nodes to wait for")
	cmd.Flags().BoolVar(&clean, "clean", false, "also wait until no placement group is degraded or being moved")
	return cmd
}

func waitClean(ctx context.Context, c *admin.Client) error {
	for {
		s, err := c.Status(ctx)
		if err != nil || s.Groups == (admin.GroupHealth{}) {
			return err
		}
		if !backoff.Sleep(ctx, app.PollInterval) {
			g := s.Groups
			return fmt.Errorf("%d placement groups are degraded and %d misplaced: %w", g.Degraded, g.Moving, ctx.Err())
		}
	}
}
