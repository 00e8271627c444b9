package files

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/internal/base/bytesize"
	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/mirror"
)

type syncCmd struct {
	*app.App
	checksum, remove, dryRun bool
	jobs                     int
	linked, deleted, failed  atomic.Int64 // see syncSummary
}

func syncCommand(a *app.App) *cobra.Command {
	v := &syncCmd{App: a}
	cmd := &cobra.Command{
		Use:   "sync SRC DST",
		Short: "Mirror a directory to, from or between clusters",
		Long: `Copy new and changed files from the directory SRC to the directory DST, creating
DST if necessary. At least one of them must be in a cluster:

  PATH        local directory
  :/PATH      directory in the cluster given by --server
  HOST:/PATH  directory in another cluster

Files are compared by size and modification time, or by contents with
--checksum. Modes, modification times, symbolic links, hard links, extended
attributes and holes are preserved, as is ownership when run as root.

To resume an interrupted sync, rerun the command. Data copied to a cluster is
durable when sync returns.`,
		Example: `  benchfs sync dataset :/dataset
  benchfs sync --delete :/results /backup/results
  benchfs sync :/home 10.0.0.9:/home`,
		Args: cobra.ExactArgs(2),
		// This does not use WithFS, since the default cluster may be neither of the two sides.
		RunE: func(cmd *cobra.Command, args []string) error { return v.run(cmd.Context(), args[0], args[1]) },
	}
	f := cmd.Flags()
	f.BoolVar(&v.checksum, "checksum", false, "compare contents instead of size and modification time")
	f.BoolVar(&v.remove, "delete", false, "delete files in DST that do not exist in SRC")
	f.BoolVarP(&v.dryRun, "dry-run", "n", false, "print the changes without making them")
	f.IntVar(&v.jobs, "jobs", 64, "number of parallel transfers")
	a.AddJSONFlag(cmd)
	return cmd
}

// syncSummary is the output of sync --json.
type syncSummary struct {
	Files   int64   `json:"files"` // files and symlinks in SRC
	Copied  int64   `json:"copied"`
	Linked  int64   `json:"linked"`  // hard links created
	Deleted int64   `json:"deleted"` // a directory tree counts as one
	Failed  int64   `json:"failed"`  // errors printed to stderr
	Bytes   int64   `json:"bytes"`   // copied
	Seconds float64 `json:"seconds"`
	DryRun  bool    `json:"dry_run,omitempty"`
}

func (v *syncCmd) run(ctx context.Context, src, dst string) error {
	if v.jobs < 1 {
		return app.Usagef("--jobs must be at least 1, got %d", v.jobs)
	}
	from, err := v.openEndpoint(ctx, src)
	if err != nil {
		return err
	}
	defer from.close()
	to, err := v.openEndpoint(ctx, dst)
	if err != nil {
		return err
	}
	defer to.close()

	// The user has most likely forgotten the colon. With --delete, that would remove files from a local directory.
	if !from.remote && !to.remote {
		const format = "both %s and %s are local; prefix cluster paths with a colon, as in :/data"
		return app.Usagef(format, filetree.Quote(src), filetree.Quote(dst))
	}
	start := time.Now()

	// Two addresses can lead to one cluster, so compare the IDs. Mirror can then refuse to copy a tree into itself.
	same := from.remote && to.remote && from.cluster == to.cluster
	bar, stop := startCopyProgress(ctx, v.App, "sync")
	p, err := mirror.Mirror(ctx, from.name, to.name, mirror.SyncOptions{
		Options: mirror.Options{
			From: from.FS, To: to.FS, SameFS: same, Jobs: v.jobs, Fail: v.fail, Report: bar.update,
		},
		Checksum: v.checksum, Delete: v.remove, DryRun: v.dryRun, OnChange: v.recordChange,
	})

	// One sync at the end makes the data durable, at far less cost than one for each file.
	if err == nil && !v.dryRun {
		err = to.Sync()
	}

	// The error sets the exit status, but is not returned, so that the summary still says what has been done.
	if err != nil {
		v.fail(err)
	}
	stop()
	return v.printSummary(&syncSummary{
		Files: p.TotalFiles, Copied: p.Files - p.SkippedFiles, Linked: v.linked.Load(), Deleted: v.deleted.Load(),
		Failed: v.failed.Load(), Bytes: p.Bytes - p.SkippedBytes,
		Seconds: time.Since(start).Seconds(), DryRun: v.dryRun,
	})
}

func (v *syncCmd) fail(err error) {
	v.failed.Add(1)
	v.Report(err)
}

// recordChange counts a change, and prints it during a dry run.
func (v *syncCmd) recordChange(action, name string) {
	switch action {
	case "link":
		v.linked.Add(1)
	case "delete":
		v.deleted.Add(1)
	}
	if !v.dryRun || v.JSON {
		return
	}
	v.Mu.Lock()
	defer v.Mu.Unlock()
	fmt.Fprintln(v.Out, action, v.Printable(name))
}

func (v *syncCmd) printSummary(s *syncSummary) error {
	if v.JSON {
		return app.PrintJSON(v.Out, s)
	}
	files := app.Pluralize(int(s.Files), "file", "files")
	suffix := ""
	if v.dryRun {
		suffix = " (dry run)"
	}
	_, err := fmt.Fprintf(v.Out, "%s, %d copied (%s), %d linked, %d deleted%s\n",
		files, s.Copied, bytesize.FormatShort(s.Bytes), s.Linked, s.Deleted, suffix)
	return err
}

// syncEndpoint is a local or remote directory.
type syncEndpoint struct {
	filetree.FS
	name    string
	remote  bool
	cluster string // cluster ID; empty if local
	close   func()
}

// openEndpoint parses a sync argument and connects to its cluster, if any. As in scp, a slash
// before the first colon makes the path local.
func (v *syncCmd) openEndpoint(ctx context.Context, name string) (*syncEndpoint, error) {
	servers, rest, found := strings.Cut(name, ":/")
	if !found || strings.Contains(servers, "/") {
		return &syncEndpoint{FS: filetree.Local{}, name: name, close: func() {}}, nil
	}

	p := &syncEndpoint{name: "/" + rest, remote: true, close: func() {}}

	// The default cluster's connection belongs to the App, which closes it. Tests supply files without a cluster.
	if servers == "" {
		var err error
		p.FS, err = v.RemoteFS(ctx)
		if err != nil || v.Cluster == nil {
			return p, err
		}
		p.cluster, err = clusterID(ctx, v.Cluster)
		return p, err
	}

	// Another cluster gets its own connection. The caller closes only an endpoint that has opened successfully.
	c, err := v.Connect(ctx, strings.Split(servers, ","))
	if err != nil {
		return nil, err
	}
	p.FS = filetree.NewRemote(ctx, c)
	p.close = func() { _ = c.Close() } // write errors were already reported by Sync
	p.cluster, err = clusterID(ctx, c)
	if err != nil {
		p.close()
	}
	return p, err
}

func clusterID(ctx context.Context, c *client.FS) (string, error) {
	s, err := admin.New(c).Status(ctx)
	if err != nil {
		return "", fmt.Errorf("get cluster status: %w", err)
	}
	return s.ClusterID, nil
}
