// Package job implements the commands that start, check and stop clusters.
package job

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/cli/mount"
	"github.com/benchfs/benchfs/internal/job/attach"
	"github.com/benchfs/benchfs/internal/job/drain"
	"github.com/benchfs/benchfs/internal/job/launch"
	"github.com/benchfs/benchfs/internal/job/stage"
)

type runCmd struct {
	*app.App
	hostFlags
	settingFlags
	job               launch.Job
	stageIn, stageOut []string
	attach, drain     []string
	attachFill        []string
	drainLimit        string
	nodes, nodeRank   int
	rendezvous        string
}

const transportHelp = "`NAME` of the transport for file data: tcp, or ucx for unencrypted RDMA (default tcp)"

// RunCommand returns 'benchfs run'.
func RunCommand(a *app.App) *cobra.Command {
	v := &runCmd{App: a}
	cmd := &cobra.Command{
		Use:   "run [flags] -- COMMAND [ARG...]",
		Short: "Run a job on a private file system: attach its data, drain its results",
		Long: `Run COMMAND with its data attached, and its results drained as it writes them:

  benchfs run --mount /tmp/fs --attach s3://sets/v2:/data --drain ~/run:/out \
    -- python train.py /tmp/fs/data /tmp/fs/out

If the job is killed, run the same command again to resume it. The path after
each colon is a directory below the mount point.

With --attach, COMMAND starts at once, and the nodes cache the source as it is
read. By default they also download ALL of it in the background, until their
disks are full, unless --scratch is in RAM. --attach-fill chooses what, and
'benchfs fill' waits for the download. The tree is read-only. With :rw, COMMAND
can change it, but the changes end with the job and never reach the source.

With --drain, DST follows DIR while COMMAND runs, removals included. If
the job is killed, the next one finds the latest saved snapshot of DIR. It
starts at once, and reads those files from DST. By default, it also downloads
them while DST is idle, newest first, until the disks are half full. When space
runs short, drained files stay only in DST, and writes wait for the drain. So do
not change or remove files in DST that the running job still needs.

The job starts a cluster on its nodes, mounts it on each, runs COMMAND
once on this host, saves the results and cleans up. The nodes are those
of --hosts, otherwise of the current Slurm job, otherwise this machine.

Under srun, mpirun, Kubernetes or another scheduler, start the same line once
per node, like torchrun. The instances form one file system, and each runs
COMMAND with BENCHFS_NODE_RANK, BENCHFS_NODE_COUNT and BENCHFS_MASTER_ADDR. The
defaults of --node-rank, --nodes and --rendezvous come from the scheduler. The
instances need the same BENCHFS_JOB_SECRET, unless they meet in a shared
directory.

Results are also copied out if COMMAND fails or the job is terminated. What they
replace is then kept, and a command to bring it back is printed. If the copy
cannot finish, the nodes keep the data and a command to salvage it is printed.

For several S3 servers, Google, Azure and others, see 'benchfs help locations'.

COMMAND gets BENCHFS_MOUNT, BENCHFS_SERVER and BENCHFS_SECRET_FILE. The exit
status is that of COMMAND, or 1 if it succeeded and anything else failed. It is
75 if the job was interrupted, as by a lost node, and should be run again.`,
		Example: `  benchfs run --mount /tmp/$USER-fs --attach s3://sets/v2:/data --drain ~/run:/out -- srun ./train
  benchfs run --mount /tmp/$USER-fs --stage-in ~/data --stage-out ~/results -- srun python train.py
  benchfs run --hosts 'cn[1-8]' --scratch /nvme --replicas 2 --mount /tmp/$USER-fs -- mpirun ./solver
  benchfs run --mount /tmp/$USER-fs --report job.html -- bash`,
		Args: v.checkExpansion,
		RunE: func(cmd *cobra.Command, args []string) error {
			if cmd.Flags().Changed("drain-interval") && len(v.drain) == 0 {
				return app.Usagef("--drain-interval needs --drain")
			}
			if n := v.job.AttachRequests; cmd.Flags().Changed("attach-requests") && n < 1 {
				return app.Usagef("--attach-requests must be at least 1, got %d", n)
			}
			v.job.Flags = listSharedFlags(cmd)
			return v.run(cmd.Context(), args)
		},
	}

	// Parsing stops at the first argument, so that COMMAND keeps its own flags even without "--". The help lists
	// the flags in the order below, the common ones first.
	f := cmd.Flags()
	f.SetInterspersed(false)
	f.SortFlags = false
	f.Var((*pathFlag)(&v.job.Mount), "mount", "mount point `DIR` on every node; created if missing")

	// The repeatable flags are arrays and not slices, which would split a path at its commas.
	f.StringArrayVar(&v.attach, "attach", nil, "show a directory or S3 prefix, as `SRC:/DIR[:rw]`; repeatable")
	f.StringArrayVar(&v.drain, "drain", nil, "restore `DST:/DIR`, and keep DST up to date from then on; repeatable")
	f.StringArrayVar(&v.attachFill, "attach-fill", nil, fillHelp)
	f.IntVar(&v.job.AttachRequests, "attach-requests", 0,
		"make at most `N` requests to a source at a time (default 64, and more while that is faster)")
	f.DurationVar(&v.job.DrainInterval, "drain-interval", 0,
		"update DST at most this often (default: after each save, or about once a minute)")
	f.StringVar(&v.drainLimit, "drain-limit", "", "drain at most `SIZE` per second during the command, such as 200M")
	f.StringArrayVar(&v.stageIn, "stage-in", nil,
		"copy `SRC` in before the command; repeatable; see 'benchfs stage --help'")
	f.StringArrayVar(&v.stageOut, "stage-out", nil, "copy results to `DST` after the command; repeatable")
	f.StringArrayVarP(&v.job.MountOptions, "options", "o", nil, "mount `OPTIONS`; see 'benchfs mount --help'")
	f.Var((*pathFlag)(&v.job.Report), "report", "write an I/O report to this HTML `FILE` and print its summary")
	f.Var((*dirsFlag)(&v.job.Scratch), "scratch",
		"node-local `DIR` for the data; repeat it for each drive (default $TMPDIR or /tmp)")

	// These default to zero, so that a flag that is not given leaves the setting to the environment.
	f.IntVar(&v.replicas, "replicas", 0, "replication factor (default 1)")
	f.StringVar(&v.durability, "durability", "", "durability `CLASS`: ephemeral or persistent (default ephemeral)")
	f.StringVar(&v.transport, "transport", "", transportHelp)
	v.hostFlags.add(cmd)
	f.IntVar(&v.nodes, "nodes", 0, "`N` instances, if run is started once per node; otherwise N nodes on this machine")
	v.addRankFlags(cmd)
	f.Var((*pathFlag)(&v.job.Salvage), "salvage",
		"save the data that a job has left in `DIR` on its nodes; COMMAND is then optional")

	// The grace period is a third of Slurm's usual 30 s before SIGKILL, which leaves the rest for stage-out. --linger
	// is short because a leftover process that does nothing delays stage-out by all of it. The outage timeout allows
	// for the reboot of a switch.
	f.DurationVar(&v.job.Grace, "grace", timing.CommandGrace, "how long the command may take to exit after SIGTERM")
	f.DurationVar(&v.job.Linger, "linger", 30*time.Second, "how long stage-out waits for background processes")
	f.DurationVar(&v.job.Outage, "outage-timeout", 10*time.Minute, "how long an unreachable host may stall the job")
	f.DurationVar(&v.job.Timeout, "timeout", startTimeout, "how long to wait for a node to start")
	cmd.MarkFlagsMutuallyExclusive("hosts", "nodes")

	// These were fixed when the cluster was created. A salvage run refuses them instead of ignoring them.
	for _, fixed := range []string{"scratch", "replicas", "durability"} {
		cmd.MarkFlagsMutuallyExclusive("salvage", fixed)
	}
	return cmd
}

func (v *runCmd) run(ctx context.Context, command []string) (err error) {
	j := &v.job
	j.Command = command
	j.Log = v.Errs
	if len(j.Scratch) == 0 {
		j.Scratch = []string{os.TempDir()}
	}
	if err := v.validate(); err != nil {
		return err
	}

	j.Settings, err = v.loadSettings()
	if err != nil {
		return err
	}
	// The nodes' data ends with the job, so it need not survive a reboot. A salvaged cluster keeps its class.
	if durability := &j.Settings.Cluster.Durability; j.Salvage == "" && !j.Settings.IsSet(durability) {
		config.Set(j.Settings, durability, "ephemeral")
	}

	if err := v.parseLocations(); err != nil {
		return err
	}

	// Agents run in another working directory, so they need absolute paths. An empty one means that the feature is
	// off, and must not become the working directory.
	for _, path := range []*string{&j.Mount, &j.Report, &j.Scratch[0], &j.Salvage} {
		if *path == "" {
			continue
		}
		*path, err = filepath.Abs(*path)
		if err != nil {
			return err
		}
	}

	if err := v.findNodes(); err != nil {
		return err
	}

	// The nodes run this very file. Their PATH may lack it, or have another version.
	j.Program, err = os.Executable()
	if err != nil {
		return err
	}

	code, err := j.WithRestarts(ctx, func() int {
		if j.HasInstances() {
			return j.RunInstance(ctx, v.Report)
		}

		// The error is reported and not returned, because the command's own exit status takes precedence. Report sets
		// v.Code, so a job whose command has succeeded still fails if its stage-out has.
		code, err := j.Run(ctx)
		v.Report(err)
		return cmp.Or(code, v.Code)
	})
	v.Report(err)
	v.Code = code
	return nil
}

func (v *runCmd) parseLocations() (err error) {
	j := &v.job
	j.Attach, err = parseEach("--attach", v.attach, attach.Parse)
	if err != nil {
		return err
	}
	j.StageIn, err = parseEach("--stage-in", v.stageIn, stage.ParseIn)
	if err != nil {
		return err
	}
	j.StageOut, err = parseEach("--stage-out", v.stageOut, stage.ParseOut)
	if err != nil {
		return err
	}
	j.DrainBytesPerSec, err = app.ParseSize(cmp.Or(v.drainLimit, "0"))
	if err != nil {
		return fmt.Errorf("--drain-limit: %w", err)
	}
	drains, err := parseEach("--drain", v.drain, stage.ParseDrain)
	if err != nil {
		return err
	}
	j.StageOut = append(j.StageOut, drains...)
	j.AttachFill, err = attach.ParseSelection(v.attachFill, append(drains, j.Attach...), j.AttachRequests)
	if err != nil {
		return app.Usagef("--attach-fill: %w", err)
	}
	return nil
}

func (v *runCmd) validate() error {
	// A flag that would have no effect is an error, since the user would otherwise find out only after the job.
	switch j := &v.job; {
	// Only a salvage run that saves results has something to do without a command.
	case len(j.Command) == 0 && (j.Salvage == "" || len(v.stageOut)+len(v.drain) == 0):
		return app.Usagef("missing command")
	// The mounts record the I/O for the report, and only they can show an attached tree.
	case j.Mount == "" && (j.Report != "" || len(j.MountOptions) > 0):
		return app.Usagef("--report and --options need --mount")
	case j.Mount == "" && len(v.attach) > 0:
		return app.Usagef("--attach needs --mount")
	case len(v.attachFill) > 0 && len(v.attach)+len(v.drain) == 0:
		return app.Usagef("--attach-fill needs --attach or --drain")
	case v.drainLimit != "" && len(v.drain) == 0:
		return app.Usagef("--drain-limit needs --drain")
	case v.given("drain-interval") && j.DrainInterval < drain.MinInterval:
		return app.Usagef("--drain-interval must be at least %v, got %v", drain.MinInterval, j.DrainInterval)
	// Zero passes in spite of the message, since it stands for a flag that was not given.
	case v.nodes < 0:
		return app.Usagef("--nodes must be at least 1, got %d", v.nodes)
	case j.Grace < 0 || j.Timeout <= 0:
		return app.Usagef("--timeout must be positive, and --grace must not be negative")
	// This becomes cluster.session_timeout. Checked here, the error names the flag and not that key.
	case j.Outage < 5*time.Second || j.Outage > 24*time.Hour:
		return app.Usagef("--outage-timeout: %v is not between 5s and 24h", j.Outage)
	case j.JoinTimeout <= 0:
		return app.Usagef("--join-timeout must be positive")
	case j.MaxRestarts < 0:
		return app.Usagef("--max-restarts: %d is negative", j.MaxRestarts)
	case j.Linger < 0:
		return app.Usagef("--linger: %v is negative", j.Linger)
	case v.Servers != nil:
		return app.Usagef("--server does not apply: run starts its own cluster")
	}

	// Each mount parses the options itself, but only after the cluster has started. Parsing them here too reports a
	// mistake at once.
	var options mount.Options
	for _, list := range v.job.MountOptions {
		for option := range strings.SplitSeq(list, ",") {
			if err := options.ParseOption(option); err != nil {
				return app.AsUsage(err)
			}
		}
	}
	return v.validateSettings()
}

func parseEach(flag string, args []string, parse func(string) (stage.Spec, error)) (specs []stage.Spec, _ error) {
	for _, arg := range args {
		spec, err := parse(arg)
		if err != nil {
			return nil, app.Usagef("%s: %w", flag, err)
		}
		specs = append(specs, spec)
	}
	return specs, nil
}

// AgentCommand returns the command that run and up start on each node.
func AgentCommand() *cobra.Command {
	return &cobra.Command{
		Use: "agent", Short: "Manage this node for 'benchfs run', 'up' or 'down'",
		Hidden: true, Args: cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			self, err := os.Executable()
			if err != nil {
				return err
			}
			daemon, err := findDaemon()
			if err != nil {
				return err
			}
			return launch.RunAgent(os.Stdin, os.Stdout, self, daemon)
		},
	}
}
