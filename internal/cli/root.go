// Package cli assembles the benchfs command from its subpackages.
package cli

import (
	"bufio"
	"context"
	"fmt"
	"io/fs"
	"os"
	"runtime"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/base/usage"
	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/internal/cli/admin"
	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/cli/bench"
	"github.com/benchfs/benchfs/internal/cli/files"
	"github.com/benchfs/benchfs/internal/cli/job"
	"github.com/benchfs/benchfs/internal/cli/metrics"
	"github.com/benchfs/benchfs/internal/cli/mount"
)

// outputBufferBytes is the default capacity of a Linux pipe.
const outputBufferBytes = 64 << 10

func rootCommand(a *app.App) *cobra.Command {
	root := &cobra.Command{
		Use:   "benchfs",
		Short: "Command-line client for the BenchFS distributed file system",
		Long: `BenchFS pools the local drives of a job's nodes into one file system. Start with
'benchfs run', which needs no cluster, configuration or root.

File commands access the cluster directly and need no mount. Their paths are
relative to the root of the file system.

Exit status: 0 success, 1 failure, 2 invalid usage, 3 data corruption.`,
		Example: `  benchfs run --mount /tmp/fs --attach s3://sets/v2:/data --drain ~/run:/out -- ./train
  benchfs up --nodes 3 --dir /tmp/cluster
  benchfs put -r src /
  benchfs ls -l /src
  benchfs mount ~/mnt
  benchfs query 'sum by (method) (benchfs_rpc_requests_total)'`,
		Version: version.String(), // for --version
	}
	root.SetVersionTemplate(versionText())
	usage.ShortenSwitches(root)

	// All commands share a, which connects on first use. Building them has no side effects, so that --help and the
	// local commands need no cluster.
	root.PersistentFlags().StringSliceVar(&a.Servers, "server", nil,
		"comma-separated node `ADDRESSES` or dns+srv://NAME (default $BENCHFS_SERVER or 127.0.0.1:50051)")
	root.PersistentFlags().DurationVar(&a.ClusterTimeout, "timeout", timing.LeaderWait,
		"how long to wait for the cluster to be reachable and have a leader; if given, also while its ports are closed")

	// The groups are the sections of --help, in the order in which the user of a job needs them. Each is sorted by
	// name, so run has one of its own.
	root.AddGroup(
		&cobra.Group{ID: "job", Title: "Job Commands:"},
		&cobra.Group{ID: "data", Title: "Dataset and Result Commands:"},
		&cobra.Group{ID: "metrics", Title: "Diagnosis and Monitoring Commands:"},
		&cobra.Group{ID: "files", Title: "File Commands:"},
		&cobra.Group{ID: "mount", Title: "Mount Commands:"},
		&cobra.Group{ID: "cluster", Title: "Administration Commands:"},
	)
	addToGroup(root, "job", job.RunCommand(a))
	addToGroup(root, "data", job.AttachCommand(a), job.FillCommand(a), job.DetachCommand(a), job.DrainCommand(a),
		files.StageCommand(a))
	addToGroup(root, "files", files.Commands(a)...)
	addToGroup(root, "mount", mount.Command(a), mount.UmountCommand(a))
	addToGroup(root, "cluster", job.UpCommand(a), job.DownCommand(a))
	addToGroup(root, "cluster", admin.ClusterCommand(a, job.AddCommand(a)), admin.LayoutCommand(a),
		admin.QuotaCommand(a), admin.ScrubCommand(a), admin.FsckCommand(a), admin.DumpCommand(a), admin.LoadCommand(a),
		admin.TLSCommand(a))
	addToGroup(root, "metrics", metrics.TopCommand(a, backoff.Sleep), metrics.ReportCommand(a),
		metrics.EventsCommand(a),
		metrics.QueryCommand(a), metrics.PushCommand(a), bench.Command(a), job.DoctorCommand(a))
	root.AddCommand(job.LocationsTopic())

	// The agent is started by BenchFS itself and not by users, so it belongs to no group.
	root.AddCommand(job.AgentCommand(), &cobra.Command{
		Use: "version", Short: "Print the version", Example: "  benchfs version", Args: cobra.NoArgs,
		Run: func(*cobra.Command, []string) { a.Printf("%s", versionText()) },
	})
	return root
}

func addToGroup(root *cobra.Command, id string, cmds ...*cobra.Command) {
	for _, c := range cmds {
		c.GroupID = id
		root.AddCommand(c)
	}
}

// ProcessUmask returns the umask. Reading it clears it briefly, so call it only at startup.
func ProcessUmask() fs.FileMode {
	mask := syscall.Umask(0)
	syscall.Umask(mask)
	return fs.FileMode(mask) & os.ModePerm
}

// Run executes a command line on the standard streams and returns the exit code.
func Run(ctx context.Context, argv []string) int {
	a := &app.App{In: os.Stdin, Out: os.Stdout, Errs: os.Stderr, Umask: ProcessUmask()}

	// A long listing would otherwise cost a system call for each line. The buffer also keeps the first write error,
	// so that the final flush turns a full disk into a failure without every print being checked.
	flush := func() error { return nil }
	if !app.IsTerminal(os.Stdout) {
		w := bufio.NewWriterSize(os.Stdout, outputBufferBytes)
		a.Out = w
		flush = w.Flush
	}

	root := rootCommand(a)
	args := files.NormalizeFindFlags(root, mount.TranslateMountHelperArgs(argv[0], argv[1:]))
	a.Report(a.Execute(ctx, root, args))
	a.Report(flush())
	return a.Code
}

func versionText() string {
	return fmt.Sprintf("benchfs %s %s %s/%s\n", version.String(), runtime.Version(), runtime.GOOS, runtime.GOARCH)
}
