package job

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path"
	"sync"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/base/daemonize"
	"github.com/benchfs/benchfs/internal/base/mounttable"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/attach"
	"github.com/benchfs/benchfs/internal/job/attach/pace"
	"github.com/benchfs/benchfs/internal/job/jobmetrics"
	"github.com/benchfs/benchfs/internal/job/stage"
)

const fillHelp = "`WHAT` to download in the background: all, none, or a /PATH; repeatable (default all)"

// wrapUpTimeout bounds the requests that follow a command's real work. It allows for an election, but a cluster that is
// gone does not keep the command from exiting.
const wrapUpTimeout = timing.LeaderWait

type attachCmd struct {
	*app.App
	requests   int
	fill       []string
	selection  attach.Selection // parsed from fill
	foreground bool
}

// AttachCommand returns 'benchfs attach'.
func AttachCommand(a *app.App) *cobra.Command {
	// Unlike other commands this leaves a process behind, because the nodes cannot read the source: they may run as
	// another user, and never get this one's credentials.
	v := &attachCmd{App: a}
	cmd := &cobra.Command{
		Use:   "attach SRC:/DIR[:rw]",
		Short: "Show a directory or S3 prefix in the mounts, without copying it first",
		Long: `Show a directory or s3://BUCKET/PREFIX as the read-only directory DIR in all
mounts. The nodes cache it in their free space as it is read. With :rw, DIR is
writable. The changes stay in BenchFS, and never reach the source. If the
background process has ended, repeat the command to continue with them.

By default, ALL of SRC is also downloaded in the background, until the cache is
full. --fill chooses less, and 'benchfs fill' waits for the download.

A background process on this host reads the source, with your rights and your
AWS credentials, until 'benchfs detach' or SIGTERM. Only you can enter DIR until
you change its mode. For other servers and clouds, see 'benchfs help locations'.`,
		Example: `  benchfs attach s3://corpus/v2:/train
  benchfs attach /lustre/imagenet:/data && benchfs chmod 755 /data`,
		Args: checkOneSource,
		RunE: func(cmd *cobra.Command, args []string) error { return v.run(cmd.Context(), args[0]) },
	}
	cmd.Flags().IntVar(&v.requests, "requests", pace.InitialRequests,
		"make at most `N` requests to the source at a time")
	cmd.Flags().StringArrayVar(&v.fill, "fill", nil, fillHelp)
	cmd.Flags().BoolVar(&v.foreground, "foreground", false, "stay in the foreground, and print failures")
	return cmd
}

func (v *attachCmd) run(ctx context.Context, arg string) error {
	spec, err := attach.Parse(arg)
	if err != nil {
		return app.AsUsage(err)
	} else if v.requests < 1 {
		return app.Usagef("--requests must be at least 1, got %d", v.requests)
	}
	v.selection, err = attach.ParseSelection(v.fill, []stage.Spec{spec}, v.requests)
	if err != nil {
		return app.Usagef("--fill: %w", err)
	}

	// The command runs twice. The first process starts the second in the background, and waits for its report, so
	// that the exit status says whether the directory is usable. The second has no terminal to print an error to.
	parent := daemonize.FindParent()
	if parent == nil && !v.foreground {
		return daemonize.Start(ctx)
	}
	if err = v.serve(ctx, spec, parent); err != nil {
		parent.Report(app.FormatError(err))
	}
	return err
}

func (v *attachCmd) serve(ctx context.Context, spec stage.Spec, parent *daemonize.Parent) error {
	// The source may contain a mount of this cluster, as a home directory does. The attached directory would then
	// contain itself without end, so it is left out under every mount point.
	mounts, err := mounttable.Read()
	if err != nil {
		return err
	}
	spec.Job = &stage.JobPaths{Mounts: stage.ListMountPaths(os.Getenv("BENCHFS_MOUNT"))}
	for _, m := range mounts {
		if m.IsBenchFS() {
			spec.Job.Excluded = append(spec.Job.Excluded, path.Join(m.Dir, spec.Path))
		}
	}
	source, err := attach.Plan(ctx, spec)
	if err != nil {
		return err
	}
	source.Source.WarnOfHiddenObjects(ctx, func(text string) { v.Warn(text) })

	// All else that can fail precedes Publish, so that an error leaves no directory that nothing serves.
	fsys, err := v.DialLeader(ctx)
	if err != nil {
		return err
	}
	credentials, err := v.OpenCredentials()
	if err != nil {
		return err
	}
	isContinued, err := source.Continue(fsys.WithContext(ctx))
	if err != nil {
		return err
	}
	gate := pace.NewGate(v.requests)
	fetcher, err := source.NewFetcher(fsys, gate, func(text string) { v.Warn(text) })
	if err != nil {
		return err
	}
	if !isContinued {
		if err := source.Publish(ctx, fsys); err != nil {
			return err
		}
	}

	// The parent exits at the report, and the user's next command may read the directory, so the fetcher starts
	// first.
	serving, stop := context.WithCancel(ctx)
	var tasks sync.WaitGroup
	tasks.Go(func() { fetcher.Run(serving) })
	metrics := &jobmetrics.Location{Source: source}
	tasks.Go(func() { pace.Run(serving, pace.NewController(v.requests, 1), metrics.CountErrors(gate.Exchange)) })
	var fill *attach.Fill
	if paths := v.selection.ListPaths(source.Source.Dir()); len(paths) > 0 {
		fill = source.NewFill(fsys, paths, v.requests)
		tasks.Go(func() {
			if err := fill.Run(serving); err != nil && serving.Err() == nil {
				v.Warn(app.FormatError(explainFill(fill.Dir, err)))
			}
		})
	}
	tasks.Go(func() {
		jobmetrics.Push(serving, fsys, credentials, func(b *jobmetrics.Batch) {
			metrics.Collect(serving, fsys, fill, b)
		})
	})
	parent.Report(daemonize.Ready)
	err = source.AwaitDetach(ctx, fsys)

	// The nodes refuse a dropped source for good, so one that can still be continued keeps its cache.
	mustDrop := err == nil || !source.Writable

	// The tasks end before the caches are dropped below, or they would fill them again.
	stop()
	tasks.Wait()

	// After a signal, ctx is canceled, so the cleanup needs its own. The directory is then still there, and is
	// removed because reads in it would fail without a fetcher. After 'benchfs detach' it is gone already.
	last, cancel := context.WithTimeout(context.Background(), wrapUpTimeout)
	defer cancel()
	if errors.Is(err, context.Canceled) {
		err = source.Withdraw(fsys.WithContext(last))
	}
	v.Printf("%s: %s\n", v.Printable(source.Source.Dir()), source.Inspect(last, fsys, mustDrop))
	return err
}

// DetachCommand returns 'benchfs detach'.
func DetachCommand(a *app.App) *cobra.Command {
	var discard bool
	cmd := &cobra.Command{
		Use:   "detach DIR...",
		Short: "Remove an attached directory, and free its cache",
		Long: `Remove directories that 'benchfs attach' has made. Their sources are not changed.
A writable one needs --discard-changes, since its changes exist nowhere else.
DIR is a path from the root of BenchFS, without the mount point.`,
		Example: "  benchfs detach /train",
		Args:    cobra.MinimumNArgs(1),
		RunE: a.WithFS(func(ctx context.Context, args []string) error {
			for _, dir := range args {
				err := detach(a.Cluster.WithContext(ctx), dir, discard)
				if errors.Is(err, fs.ErrNotExist) {
					err = app.WithHint(err, "Give the path from the root of BenchFS, without the mount point.")
				}
				a.Report(err)
			}
			return nil
		}),
	}
	cmd.Flags().BoolVar(&discard, "discard-changes", false, "also remove a writable directory, with all changes to it")
	return cmd
}

func detach(fsys *client.FS, dir string, discard bool) error {
	isWritable, err := attach.IsWritable(fsys, dir)
	if err != nil {
		return err
	}

	// Nothing records whether the tree has changed, and a program could change it right after a check.
	if isWritable && !discard {
		err := &fs.PathError{Op: "detach", Path: dir, Err: errors.New("it is writable, and any changes would be lost")}
		return app.WithHint(err,
			"Copy out what you need, and add --discard-changes. If it is unreadable, repeat 'benchfs attach' first.")
	}
	return attach.Detach(fsys, dir)
}
