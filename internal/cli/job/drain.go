package job

import (
	"cmp"
	"errors"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/oldstage"
)

// DrainCommand returns 'benchfs drain'.
func DrainCommand(a *app.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "drain",
		Short: "Wait for the results of 'benchfs run --drain' to be safe",
		RunE: func(cmd *cobra.Command, args []string) error {
			// "Drain" also means emptying a node. Without this, 'benchfs drain node1' would print the help and
			// succeed.
			if len(args) > 0 {
				return app.Usagef("unknown command %q; to empty a node, use 'benchfs cluster drain'", args[0])
			}
			return cmd.Help()
		},
	}
	cmd.AddCommand(&cobra.Command{
		Use:   "wait",
		Short: "Wait until all results so far are at their destination",
		Long: `Wait until the destinations of 'benchfs run --drain' have every file that was
closed before this command, on any node, and the open logs up to that point.
Other open files are included once they have been idle for 5 s; a warning names
those that are not. The exit status is 1 if the drain keeps failing.`,
		Example: "  ./save-checkpoint && benchfs drain wait && scontrol requeue $SLURM_JOB_ID",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			// The drain runs in the job's coordinator, and this command may run on any node, so they meet through
			// the cluster.
			fsys, err := a.DialLeader(cmd.Context())
			if err == nil {
				err = oldstage.AwaitDrain(cmd.Context(), fsys, func(text string) { a.Warn(text) })
			}
			if errors.Is(err, oldstage.ErrNoDrain) {
				return app.WithHint(err, "Run this inside a job of 'benchfs run --drain'.")
			}

			// An interruption is reported as such, and not as the failure of the call that it has hit.
			return cmp.Or(cmd.Context().Err(), err)
		},
	})
	return cmd
}
