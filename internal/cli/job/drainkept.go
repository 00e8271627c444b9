package job

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/base/bytesize"
	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
)

func keptCommand(a *app.App) *cobra.Command {
	remove := false
	cmd := &cobra.Command{
		Use:   "kept DST [ID...]",
		Short: "List or remove the old versions and survivors at a destination",
		Long: `List what DST holds beside the results, or only the entries with these IDs.

Old versions are what a failed or terminated job has replaced or removed. They
are plain files that you can copy, and 'benchfs drain undo DST ID' puts them
back. Survivors are the files that had arrived when a job's last copy failed.

Jobs remove both by themselves when DST is full. --remove does that now. It does
not touch the results or disturb a running job. No cluster is needed.`,
		Example: `  benchfs drain kept ~/runs/42
  benchfs drain kept --remove ~/runs/42 20270102-120000-1a2b3c
  benchfs drain kept --remove --json s3://results/run7`,
		Args: cobra.MinimumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return showKept(cmd.Context(), a, args[0], args[1:], remove)
		},
	}
	cmd.Flags().BoolVar(&remove, "remove", false, "remove what is listed")
	return cmd
}

// keptEntry is an element of the output of 'drain kept --json'.
type keptEntry struct {
	ID      string    `json:"id"`
	Kind    string    `json:"kind"` // "old versions" or "survivors"
	Time    time.Time `json:"time"`
	Bytes   int64     `json:"bytes"`
	Path    string    `json:"path"`
	Removed bool      `json:"removed"`
}

func showKept(ctx context.Context, a *app.App, arg string, ids []string, remove bool) error {
	top, location, err := locateDestination(ctx, arg)
	if err != nil {
		return err
	}
	kept, err := publish.ListKept(ctx, location)
	if err != nil {
		return fmt.Errorf("list what is kept in %s: %w", filetree.Quote(top), err)
	}

	// All IDs are checked first, so that a mistyped command removes nothing.
	for _, id := range ids {
		if !slices.ContainsFunc(kept, func(k publish.Kept) bool { return k.ID == id }) {
			err := fmt.Errorf("%s has nothing with the ID %s", filetree.Quote(top), filetree.Quote(id))
			return app.WithHint(err, "'benchfs drain kept DST' lists the IDs.")
		}
	}
	kept = slices.DeleteFunc(kept, func(k publish.Kept) bool { return len(ids) > 0 && !slices.Contains(ids, k.ID) })

	if remove && len(kept) > 0 {
		if err := publish.RemoveKept(ctx, location, kept); err != nil {
			return fmt.Errorf("remove what is kept in %s: %w", filetree.Quote(top), err)
		}
	}

	entries := []keptEntry{}
	for _, k := range kept {
		e := keptEntry{ID: k.ID, Kind: "old versions", Time: k.Time, Bytes: k.Bytes, Removed: remove}
		e.Path = store.JoinAddress(top, k.Path)
		if k.IsSurvivors {
			e.Kind = "survivors"
		}
		if k.IsCorrupt {
			a.Warn("the index of " + filetree.Quote(e.Path) + " is corrupt, " +
				"so its size is unknown and no undo can use it")
		}
		entries = append(entries, e)
	}

	switch {
	case a.JSON:
		return app.PrintJSON(a.Out, entries)
	case len(entries) == 0:
		a.Printf("%s has no old versions and no survivors of yours\n", a.Printable(top))
		return nil
	case remove:
		a.Printf("Removed:\n")
	}

	table := app.Table{Align: "lllrl"}
	table.Add("ID", "KIND", "TIME", "SIZE", "PATH")
	for _, e := range entries {
		table.Add(e.ID, e.Kind, e.Time.Local().Format(time.DateTime), bytesize.Format(e.Bytes), a.Printable(e.Path))
	}
	return table.Print(a.Out)
}
