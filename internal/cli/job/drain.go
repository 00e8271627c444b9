package job

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/drain"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/launch"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/access"
)

// DrainCommand returns 'benchfs drain'.
func DrainCommand(a *app.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "drain",
		Short: "Wait for a job's results, or recover or roll back their destination",
		RunE: func(cmd *cobra.Command, args []string) error {
			// "Drain" also means emptying a node. Without this, 'benchfs drain node1' would print the help and
			// succeed.
			if len(args) > 0 {
				return app.Usagef("unknown command %q; to empty a node, use 'benchfs cluster decommission'", args[0])
			}
			return cmd.Help()
		},
	}
	for _, sub := range []*cobra.Command{waitCommand(a), recoverCommand(a), undoCommand(a), keptCommand(a)} {
		a.AddJSONFlag(sub)
		cmd.AddCommand(sub)
	}
	return cmd
}

func waitCommand(a *app.App) *cobra.Command {
	force := false
	cmd := &cobra.Command{
		Use:   "wait",
		Short: "Wait until all results so far are at their destination",
		Long: `Make the drain of 'benchfs run --drain' copy the current state, and wait until
its destinations have it. That includes all that was written before this command
on any node, also to open files. The exit status is 1 if the drain keeps failing.

A drain stops if a dead mount or a failed write may have lost data. Once the job
has repaired or removed the files in question, --force makes it continue.`,
		Example: `  ./save-checkpoint && benchfs drain wait && scontrol requeue $SLURM_JOB_ID
  benchfs drain wait --force`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return waitForDrain(cmd.Context(), a, force) },
	}
	cmd.Flags().BoolVar(&force, "force", false, "publish the current state although changes may have been lost")
	return cmd
}

func waitForDrain(ctx context.Context, a *app.App, force bool) error {
	// The drain runs in the job's coordinator, and this command may run on any node, so they meet through the cluster.
	start := time.Now()
	fsys, err := a.DialLeader(ctx)
	if err == nil {
		err = drain.Wait(ctx, fsys, force, func(text string) { a.Warn(text) })
	}

	switch {
	case errors.Is(err, drain.ErrNoDrain):
		return app.WithHint(err, "Run this inside a job of 'benchfs run --drain'.")
	case errors.Is(err, drain.ErrOtherUser):
		return app.WithHint(err, "Run this as the user who started the job. In a container or a user namespace, "+
			"keep that user's ID.")
	case err != nil:
		// An interruption is reported as such, and not as the failure of the call that it has hit.
		return cmp.Or(ctx.Err(), err)
	case a.JSON:
		return app.PrintJSON(a.Out, map[string]float64{"seconds": time.Since(start).Seconds()})
	}
	return nil
}

func recoverCommand(a *app.App) *cobra.Command {
	var others []string
	cmd := &cobra.Command{
		Use:   "recover DST",
		Short: "Complete what a killed job was publishing",
		Long: `Run this before you read the destination of a job that was killed. If the job was
putting files in place, this completes that step. If it was still copying its
final state, the files that had arrived are saved in DST/benchfs-partial-TIME.
It also lists what 'benchfs drain undo' can bring back.

DST is a directory or s3://BUCKET/PREFIX. No cluster is needed. The next job that
drains to DST does the same by itself. A stage-out to DST that is still running
is treated as killed, and fails.

If the job had several destinations, the step is completed at all of them. If DST
is in S3, name each of the others with --with, as the job did. Do the same for any
other destination whose URL has settings, such as a profile.`,
		Example: `  benchfs drain recover ~/runs/42
  benchfs drain recover s3://results/run7 --with ~/logs/run7
  benchfs drain recover --json 's3://results/run7?profile=site'`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return recoverDestination(cmd.Context(), a, args[0], others)
		},
	}
	cmd.Flags().StringArrayVar(&others, "with", nil, "another destination `DST` of the same job; may be repeated")
	return cmd
}

// recovery is the output of 'drain recover --json'. Its paths are absolute, or S3 URLs.
type recovery struct {
	RolledForward bool       `json:"rolled_forward"`
	Conflicts     []conflict `json:"conflicts"`
	Partial       []string   `json:"partial"` // directories of survivors
	Kept          []keptSet  `json:"kept"`    // oldest first
}

type conflict struct {
	Path    string `json:"path"`
	SavedAs string `json:"saved_as,omitempty"`
}

type keptSet struct {
	ID   string    `json:"id"`
	Time time.Time `json:"time"`
}

func recoverDestination(ctx context.Context, a *app.App, arg string, others []string) error {
	var peers []string
	for _, other := range others {
		spec, err := stage.ParseOut(other)
		if err != nil {
			return app.AsUsage(err)
		}
		peers = append(peers, spec.External)
	}

	top, location, err := locateDestination(ctx, arg)
	if err != nil {
		return err
	}
	r, err := publish.Recover(ctx, location, peers...)
	for _, line := range r.Warnings {
		a.Warn(line)
	}
	if err != nil {
		err = fmt.Errorf("recover %s: %w", filetree.Quote(top), err)
		return app.WithHint(err, "Fix the cause, and run the same command again.")
	}

	enclosing, err := publish.ListEnclosing(ctx, location)
	if err != nil {
		a.Warn(fmt.Sprintf("cannot tell whether %s is inside another destination: %v", filetree.Quote(top), err))
	}
	for _, outer := range enclosing {
		a.Warn(fmt.Sprintf("%s is inside the destination %s, which has a work area; recover that too",
			filetree.Quote(top), filetree.Quote(outer.Address())))
	}

	out := recovery{RolledForward: r.RolledForward, Partial: []string{}, Kept: []keptSet{}}
	out.Conflicts = reportConflicts(a, top, r.Conflicts)
	for _, name := range r.Survivors {
		out.Partial = append(out.Partial, store.JoinAddress(top, name))
	}
	for _, set := range r.Kept {
		out.Kept = append(out.Kept, keptSet{ID: set.ID, Time: set.Time})
	}
	if a.JSON {
		return app.PrintJSON(a.Out, out)
	}

	switch {
	case r.RolledForward:
		a.Printf("%s: completed what a job was publishing\n", a.Printable(top))
	case r.NoWorkArea:
		a.Printf("%s: nothing to recover; other destinations inside it were not checked\n", a.Printable(top))
	default:
		a.Printf("%s: nothing was being published; other destinations inside it were not checked\n", a.Printable(top))
	}
	for _, dir := range out.Partial {
		a.Printf("%s has part of a later state; see %s there\n", a.Printable(dir), publish.MissingList)
	}
	for _, set := range out.Kept {
		a.Printf("To bring back what was replaced or removed at %s:\n  %s\n",
			set.Time.Local().Format(time.DateTime), launch.FormatUndo(top, set.ID))
	}
	return nil
}

func undoCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use:   "undo DST [ID]",
		Short: "Bring back what the end of a failed job has replaced or removed",
		Long: `Take DST back to its state before a job failed or was terminated. Use this if the
job has left a half-written checkpoint in place of a good one. ID names a set of
old versions, by default the newest. 'benchfs drain kept' lists the IDs.

Nothing is destroyed: the command prints another that reverses it. No cluster is
needed. The undo of a drain stops a job that is draining to DST. An undo that
could change the files of any other running drain is refused.`,
		Example: `  benchfs drain undo ~/runs/42
  benchfs drain undo --json s3://results/run7`,
		Args: cobra.RangeArgs(1, 2),
		RunE: func(cmd *cobra.Command, args []string) error {
			id := ""
			if len(args) == 2 {
				id = args[1]
			}
			return undo(cmd.Context(), a, args[0], id)
		},
	}
}

// undone is the output of 'drain undo --json'.
type undone struct {
	ID        string     `json:"id"`
	Reverse   string     `json:"reverse,omitempty"` // the ID whose undo reverses this one
	Lost      []string   `json:"lost"`              // paths whose old versions no longer exist
	Conflicts []conflict `json:"conflicts"`
}

func undo(ctx context.Context, a *app.App, arg, id string) error {
	top, location, err := locateDestination(ctx, arg)
	if err != nil {
		return err
	}
	u, err := publish.Undo(ctx, location, id)
	for _, line := range u.Warnings {
		a.Warn(line)
	}
	if err != nil {
		hint := "Fix the cause, and run 'benchfs drain recover' before you try again."
		if errors.Is(err, publish.ErrNotKept) {
			hint = "'benchfs drain kept' lists the old versions. A later job that succeeds removes them.\n" +
				"Only the user who ran the job can undo it."
		} else if errors.Is(err, publish.ErrInUse) {
			hint = "Nothing has been undone. Try again when that job has ended."
		}
		return app.WithHint(fmt.Errorf("undo in %s: %w", filetree.Quote(top), err), hint)
	}

	conflicts := reportConflicts(a, top, u.Conflicts)
	if u.IsPartial {
		a.Warn("the job's earliest old versions had been removed to make room, " +
			"so this goes back only to a state from after its failure")
	}
	if u.HasGap {
		a.Warn("other files may have been added, changed or removed since that job; no old versions of them are " +
			"kept, so those changes remain; BenchFS cannot tell which files, or whether they were only touched; " +
			"check the destination before you resume, for example with 'find -newer'")
	}
	lost := []string{}
	for _, name := range u.Lost {
		name = store.JoinAddress(top, name)
		a.Warn(filetree.Quote(name) + " is left as it is, since its old version no longer exists")
		lost = append(lost, name)
	}
	if a.JSON {
		return app.PrintJSON(a.Out, undone{ID: u.ID, Reverse: u.Reverse, Lost: lost, Conflicts: conflicts})
	}
	a.Printf("%s: brought back the files that were kept as %s\n", a.Printable(top), a.Printable(u.ID))
	if u.Reverse != "" {
		a.Printf("To reverse this:\n  %s\n", launch.FormatUndo(top, u.Reverse))
	}
	return nil
}

// locateDestination resolves DST. It accepts and ignores a ":/DIR", so that the argument of --drain can be pasted.
func locateDestination(ctx context.Context, arg string) (top string, _ store.Location, _ error) {
	spec, err := stage.ParseOut(arg)
	if err != nil {
		return "", store.Location{}, app.AsUsage(err)
	}

	// A mistyped directory must neither be created nor be reported as being in order.
	if !spec.IsS3() {
		if _, err := os.Stat(spec.External); err != nil {
			return "", store.Location{}, spec.AddHint(err)
		}
	}
	location, err := access.Locate(ctx, spec.External)
	return spec.External, location, err
}

// reportConflicts warns of each conflict, and returns them with full paths.
func reportConflicts(a *app.App, top string, conflicts []publish.Conflict) []conflict {
	all := []conflict{}
	for _, c := range conflicts {
		out := conflict{Path: store.JoinAddress(top, c.Path)}
		outcome := "it is left as it is"
		if c.SavedAs != "" {
			out.SavedAs = store.JoinAddress(top, c.SavedAs)
			outcome = "the other version is " + filetree.Quote(out.SavedAs)
		}
		if c.IsOvertaken {
			outcome = "it is left as it is, and the job's version is " + filetree.Quote(out.SavedAs)
		}
		a.Warn(fmt.Sprintf("conflict: %s was changed by a later job or another program; %s",
			filetree.Quote(out.Path), outcome))
		all = append(all, out)
	}
	return all
}
