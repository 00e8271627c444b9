package admin

import (
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/internal/cli/app"
)

// FsckCommand returns 'benchfs fsck'.
func FsckCommand(a *app.App) *cobra.Command {
	repair := false
	acceptLoss := false
	cmd := &cobra.Command{
		Use:   "fsck",
		Short: "Check metadata and chunks for inconsistencies",
		Long: `Check the consistency of the namespace, and cross-check every file against the
chunks stored on the nodes. The cluster stays online. File data is not read; use
'benchfs scrub' to verify checksums.

With --repair, unreachable inodes are linked into /lost+found and orphaned
chunks are deleted. The exit status is 3 if any inconsistency remains.

Reads of lost data fail until it is overwritten. With --accept-loss, all such
ranges read as zeros or as older data instead. This cannot be undone.`,
		Example: `  benchfs fsck
  benchfs fsck --repair`,
		Args: cobra.NoArgs,
		RunE: a.WithFS(func(ctx context.Context, _ []string) error { return fsck(ctx, a, repair, acceptLoss) }),
	}
	cmd.Flags().BoolVar(&repair, "repair", false, "repair inconsistencies where possible")
	cmd.Flags().BoolVar(&acceptLoss, "accept-loss", false, "let lost data read as zeros or older data")
	a.AddJSONFlag(cmd)
	return cmd
}

// fsckSummary is the output of fsck --json.
type fsckSummary struct {
	Inodes int64       `json:"inodes"`
	Chunks int64       `json:"chunks"` // counts each replica
	Faults []fsckFault `json:"faults"`
	More   int64       `json:"more"` // additional faults, neither listed nor repaired
}

type fsckFault struct {
	Kind     string `json:"kind"`
	Ino      uint64 `json:"ino"`
	Path     string `json:"path,omitempty"`
	Text     string `json:"text"`
	Repaired bool   `json:"repaired"`

	PathBytes []byte `json:"path_base64,omitempty"`
}

// runFsck starts a consistency check and waits for its result.
func runFsck(ctx context.Context, a *app.App, repair, acceptLoss bool) (r *admin.FsckStatus, err error) {
	poll := admin.New(a.Cluster).Fsck
	if acceptLoss {
		poll = admin.New(a.Cluster).AcceptLoss
	}

	// The first call with this ID starts the check, and the others only report on it.
	run := admin.NewRunID()
	err = a.PollProgress(ctx, func() (string, bool, error) {
		r, err = poll(ctx, run, repair)
		if err != nil {
			return "", false, err
		}
		return fmt.Sprintf("%d of %d inodes checked", r.Done, r.Inodes), !r.Running, nil
	})
	if err == nil && r.Error != "" {
		err = fmt.Errorf("fsck incomplete: %s", r.Error)
	}
	return r, err
}

func fsck(ctx context.Context, a *app.App, repair, acceptLoss bool) error {
	r, err := runFsck(ctx, a, repair, acceptLoss)
	if err != nil {
		return err
	}
	sum := fsckSummary{Inodes: r.Inodes, Chunks: r.Chunks, More: r.More, Faults: []fsckFault{}}
	left := r.More
	for _, f := range r.Faults {
		fault := fsckFault{f.Kind, uint64(f.Ino), f.Path, f.Text, f.Repaired, app.RawBytes(f.Path)}
		sum.Faults = append(sum.Faults, fault)
		if !f.Repaired {
			left++
		}
	}
	if left > 0 {
		a.Code = app.ExitCorrupt
	}
	if a.JSON {
		return app.PrintJSON(a.Out, sum)
	}
	printFsckSummary(a, &sum, left, repair)
	return nil
}

func printFsckSummary(a *app.App, s *fsckSummary, left int64, repair bool) {
	for _, f := range s.Faults {
		repaired := ""
		if f.Repaired && f.Kind == "missing" {
			repaired = " (loss accepted)"
		} else if f.Repaired {
			repaired = " (repaired)"
		}
		a.Printf("%s: %s: %s%s\n", f.Kind, pathOrInode(a, f.Path, f.Ino), f.Text, repaired)
	}
	a.Printf("%d inodes and %d chunks checked, %d faults, %d unrepaired\n",
		s.Inodes, s.Chunks, int64(len(s.Faults))+s.More, left)
	if slices.ContainsFunc(s.Faults, func(f fsckFault) bool { return f.Kind == "missing" && !f.Repaired }) {
		fmt.Fprintln(a.Errs, "Restore or delete the files with missing data, or run 'benchfs fsck --accept-loss'.")
	}
	if left > 0 && !repair {
		fmt.Fprintln(a.Errs, "Run 'benchfs fsck --repair' to attempt a repair.")
	}
}

func pathOrInode(a *app.App, path string, ino uint64) string {
	if path == "" {
		return fmt.Sprintf("inode %d", ino)
	}
	return a.Printable(path)
}
