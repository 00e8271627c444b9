package files

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/base/bytesize"
	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/drain/round"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/job/transfer"
)

const stageHelp = `

The external side is a directory or s3://BUCKET/PREFIX. DIR is a directory in
BenchFS, by default the root. Files that differ are replaced; nothing is deleted.

A file gets its final name only after it has been synced and its checksum
verified. To resume an interrupted transfer, rerun the command.

The source may also be one file or object. A symbolic link that leaves the
source is replaced by a copy of its target.

S3 uses the variables and profiles of the aws command, such as AWS_PROFILE and
AWS_ENDPOINT_URL. For other servers and clouds, see 'benchfs help locations'.`

// StageCommand returns 'benchfs stage'.
func StageCommand(a *app.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "stage",
		Short: "Copy data in from, or out to, a directory or S3",
		Args:  cobra.NoArgs,
		RunE:  func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}

	// Both directions write the external side first, as 'benchfs run' does, so the subcommand and not the order of
	// the arguments says which way the data goes.
	in := &cobra.Command{
		Use:   "in SRC[:/DIR]...",
		Short: "Copy a directory or S3 prefix into BenchFS",
		Long:  "Copy the contents of SRC into DIR." + stageHelp,
		Example: `  benchfs stage in /lustre/dataset
  benchfs stage in s3://corpus/v2:/train ~/models/base:/model`,
		Args: cobra.MinimumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error { return stageAll(cmd.Context(), a, stage.ParseIn, args) },
	}
	out := &cobra.Command{
		Use:   "out DST[:/DIR]...",
		Short: "Copy a directory of BenchFS to a directory or S3 prefix",
		Long: `Copy a snapshot of DIR into DST, even while it is being written.
The files get their names only once all of them have been copied.` + stageHelp,
		Example: `  benchfs stage out /lustre/run7
  benchfs stage out s3://results/run7:/checkpoints`,
		Args: cobra.MinimumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error { return stageAll(cmd.Context(), a, stage.ParseOut, args) },
	}
	a.AddJSONFlag(in)
	a.AddJSONFlag(out)
	cmd.AddCommand(in, out)
	return cmd
}

// stageSummary is an element of the output of stage --json.
type stageSummary struct {
	External string `json:"external"`
	Path     string `json:"path"`
	transfer.Progress
	Seconds float64 `json:"seconds"`
	Error   string  `json:"error,omitempty"`
}

// stageAll runs the transfers, and continues after one has failed.
func stageAll(ctx context.Context, a *app.App, parse func(string) (stage.Spec, error), args []string) (err error) {
	// All arguments are parsed first, so that a typo in the last does not show only after a long transfer.
	specs := make([]stage.Spec, len(args))
	for i, arg := range args {
		specs[i], err = parse(arg)
		if err != nil {
			return app.AsUsage(err)
		}
		specs[i].Job = &stage.JobPaths{Mounts: stage.ListMountPaths(os.Getenv("BENCHFS_MOUNT"))}
	}
	fsys, err := a.DialLeader(ctx)
	if err != nil {
		return err
	}
	stageSpecs := stageIn
	if specs[0].Out {
		stageSpecs = stageOut
	}
	summaries := stageSpecs(ctx, a, fsys, specs)
	if a.JSON {
		return app.PrintJSON(a.Out, summaries)
	}
	return nil
}

func stageIn(ctx context.Context, a *app.App, fsys *client.FS, specs []stage.Spec) (summaries []stageSummary) {
	for _, spec := range specs {
		start := time.Now()
		bar, stop := startCopyProgress(ctx, a, "stage")
		p, err := stage.Run(ctx, fsys, spec, nil, bar.update)
		stop()
		if err == nil && spec.IsS3() {
			_ = stage.Check(ctx, spec, func(text string) { a.Warn(text) }) // the copy has shown that it is readable
		}
		summaries = append(summaries, reportStage(a, spec, start, p, err))
		if ctx.Err() != nil {
			break
		}
	}
	return summaries
}

func stageOut(ctx context.Context, a *app.App, fsys *client.FS, specs []stage.Spec) (summaries []stageSummary) {
	// Unlike in stageIn, all specs go into one round, so that the destinations show the same snapshot.
	start := time.Now()
	engine, err := round.Open(ctx, fsys, specs, round.Options{Warn: func(text string) { a.Warn(text) }})
	if err != nil {
		a.Report(err)
		for _, spec := range specs {
			summaries = append(summaries, stageSummary{External: spec.External, Path: spec.Path, Error: err.Error()})
		}
		return summaries
	}

	latest := make([]transfer.Progress, len(specs))
	bar, stop := startCopyProgress(ctx, a, "stage")
	result := engine.Finish(ctx, round.FinishOptions{Report: func(i int, p transfer.Progress) {
		// Each report is the running total of one spec, and there is one bar for all. The reports are made one at a
		// time, so latest needs no lock.
		latest[i] = p
		var sum transfer.Progress
		for _, p := range latest {
			sum.Files += p.Files
			sum.TotalFiles += p.TotalFiles
			sum.Bytes += p.Bytes
			sum.TotalBytes += p.TotalBytes
			sum.SkippedFiles += p.SkippedFiles
			sum.SkippedBytes += p.SkippedBytes
		}
		bar.update(sum)
	}})

	// The bar must be gone before the summaries are printed.
	stop()
	if err := engine.Close(context.WithoutCancel(ctx)); err != nil {
		a.Warn("cannot remove temporary files at the destination: " + err.Error())
	}
	for i, r := range result.Specs {
		a.Warn(r.Notices...)
		summaries = append(summaries, reportStage(a, specs[i], start, r.Progress, r.Err()))
	}
	return summaries
}

// describe returns the last line of a transfer. Files and Bytes include what was skipped.
func (s *stageSummary) describe(isOut bool) string {
	direction := fmt.Sprintf("from %s to %s", s.External, s.Path)
	if isOut {
		direction = fmt.Sprintf("from %s to %s", s.Path, s.External)
	}
	count := func(n int64) string { return app.Pluralize(int(n), "file", "files") }
	line := fmt.Sprintf("copied %s (%s) %s in %.1f s",
		count(s.Files-s.SkippedFiles), bytesize.Format(s.Bytes-s.SkippedBytes), direction, s.Seconds)
	if s.SkippedFiles > 0 || s.SkippedBytes > 0 {
		line += fmt.Sprintf("; %s (%s) had been copied before", count(s.SkippedFiles), bytesize.Format(s.SkippedBytes))
	}
	if s.Files < s.TotalFiles {
		line += fmt.Sprintf("; %s not copied", count(s.TotalFiles-s.Files))
	}
	return line
}

func reportStage(a *app.App, spec stage.Spec, start time.Time, p transfer.Progress, err error) stageSummary {
	s := stageSummary{External: spec.External, Path: spec.Path, Progress: p, Seconds: time.Since(start).Seconds()}
	for _, line := range p.Warnings() {
		fmt.Fprintln(a.Errs, "benchfs: warning:", line)
	}
	if err != nil {
		s.Error = err.Error()
		if p.TotalFiles > 0 {
			err = app.WithHint(err, "To resume, run the same command again.")
		} else {
			err = spec.AddHint(err)
		}
		a.Report(err)
	}
	if !a.JSON && (err == nil || s.TotalFiles > 0) {
		a.Printf("%s\n", a.Printable(s.describe(spec.Out)))
	}
	return s
}
