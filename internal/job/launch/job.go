package launch

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log"
	"net/url"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/rclone"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/job/attach"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/jobreport"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/nodedir"
	"github.com/benchfs/benchfs/internal/job/launch/process"
	"github.com/benchfs/benchfs/internal/job/launch/rendezvous"
	"github.com/benchfs/benchfs/internal/job/launch/spawn"
	"github.com/benchfs/benchfs/internal/job/localcluster"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/volume"
)

// Job is a command with a cluster of its own. Paths are absolute, and the same on all nodes.
type Job struct {
	Allocation spawn.Allocation
	Program    string         // benchfs
	Command    []string       // may be empty with Salvage
	Scratch    []string       // where each node creates the job's directories, one per drive; not empty
	Salvage    string         // the directory of an earlier job, instead of a new one in Scratch
	Settings   *config.Config // from [LoadSettings]; only the keys that are set apply

	Mount        string // "" means no mount
	MountOptions []string
	StageIn      []stage.Spec
	StageOut     []stage.Spec // including drains
	Attach       []stage.Spec
	AttachFill   attach.Selection
	Report       string // HTML file; "" means no report

	AttachRequests   int           // limit on the whole cluster's concurrent requests to each source; 0 lets it grow
	DrainBytesPerSec int64         // 0 means no limit
	DrainInterval    time.Duration // see [drain.Options]

	Timeout time.Duration // for each phase of startup
	Grace   time.Duration // for the command to exit after a termination signal
	Linger  time.Duration // for the command's background processes to exit, before stage-out
	Outage  time.Duration // for a host that does not answer
	Log     io.Writer     // progress, warnings and the report's summary

	Rank        *rendezvous.Rank  // nil unless the job is started once per node
	Flags       map[string]string // on which the instances must agree, by name
	JoinTimeout time.Duration     // for the instances to arrive
	MaxRestarts int               // see [Job.WithRestarts]

	sources   []*attach.Attachment // for each element of Attach
	instances *rendezvous.Server   // set on rank 0 by RunInstance
	newDirs   []string             // that checkArguments has created for drains, parents first

	// leavesAgent means that this host's agent outlasts the coordinator. That agent still needs the secret's file, and
	// removes it itself.
	leavesAgent bool
}

// reportTimeout bounds the report's queries to the cluster. A hung node delays the cleanup by this much, and the
// scheduler may be about to kill the job.
const reportTimeout = timing.SchedulerGrace / 3

// Run runs the job and returns its exit status, which [lifecycle.end] decides, or 0 if an error has prevented the
// start. An error means that something other than the command failed. ctx cancels startup and stage-in only, as a stop
// signal does, and the job then counts as interrupted. Later, Run handles the process's signals itself.
func (j *Job) Run(ctx context.Context) (int, error) {
	ctx, signals, stop := catchSignals(ctx)
	defer stop()
	code, err := j.coordinate(ctx, signals)

	// The error is not examined, since a step that is canceled can fail in any way.
	if code == 0 && err != nil && ctx.Err() != nil {
		code = process.ExitInterrupted
	}
	return code, err
}

// coordinate does the work of [Job.Run]. Signals cancel the start only through ctx, so the caller knows of each.
func (j *Job) coordinate(ctx context.Context, signals chan os.Signal) (code int, err error) {
	// Whatever can be checked is checked before a node starts, so that a mistake costs seconds and not the job's
	// results.
	if code, err := j.checkCommand(); err != nil {
		return code, err
	}
	p, err := j.prepare(ctx)
	if err != nil {
		return 0, err
	}
	if m := j.instances; m != nil {
		j.Allocation.Nodes, err = m.Gather(ctx)
		if err != nil {
			return 0, err
		}
	}

	secretFile, err := saveLocalSecret(p, j.Allocation.IsLocal())
	if err != nil {
		return 0, err
	}
	defer func() {
		if !j.leavesAgent {
			nodedir.RemoveSecret(secretFile)
		}
	}()
	credentials, err := auth.Open(auth.Files{Secret: secretFile})
	if err != nil {
		return 0, err
	}

	// The liveness port must exist before the first ping, which announces it. Agents take its end for the death of this
	// process. So unless the coordinator resigns, only the deferred call closes it, after the nodes were stopped.
	g := newGroup(secretFile, credentials, log.New(j.Log, "benchfs: ", 0))
	defer g.close()
	g.livenessPort, err = control.OpenLivenessPort(g.leading, j.Allocation.IsLocal(), j.Allocation.Interface)
	if err != nil {
		return 0, err
	}
	p.Outage = j.Outage
	p.Grace = j.Grace
	p.Description = describeJob(time.Now())
	salvage := j.adviseSalvage(p)

	// If the start fails, a new cluster holds only copies, and is removed. A salvaged one holds the results of an
	// earlier job, and is kept.
	o := &outputs{g: g, specs: j.StageOut}
	life := j.newLifecycle()
	abandon := func(err error) (int, error) {
		if errors.Is(err, publish.ErrSuperseded) && j.Salvage != "" {
			err = describeIncomplete(err, salvage, true)
		}
		o.close(j.Salvage != "")
		if errors.Is(err, publish.ErrNested) {
			j.removeNewDirs()
		}

		// The status of any other failure is left to the caller, which knows more kinds of errors.
		return life.end(incidents{lostNode: g.mounts.Err() != nil}), errors.Join(err, g.stop(j.Salvage != ""))
	}

	// Stage-in can take hours, which would be wasted once a mount has died.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	context.AfterFunc(g.mounts, cancel)
	err = j.setUp(ctx, o, p, salvage)
	if ended := g.checkMounts(); ended != nil {
		err = fmt.Errorf("%w, so the command was not started. Run the job again", ended)
	}
	if err != nil {
		return abandon(err)
	}
	b, err := j.startBackground(ctx, o, signals)
	if err != nil {
		return abandon(err)
	}

	// ctx is not passed on. SIGTERM cancels it, and stage-out must run after exactly that signal.
	e := &execution{job: j, outputs: o, background: b, salvage: salvage, life: life}
	return e.run(signals)
}

func (j *Job) newLifecycle() lifecycle {
	l := lifecycle{hasCommand: len(j.Command) > 0}
	if len(j.StageOut) > 0 {
		l.linger = j.Linger
	}
	return l
}

// catchSignals returns the signals that are meant for the command, and a context that a hangup cancels too.
func catchSignals(ctx context.Context) (context.Context, chan os.Signal, context.CancelFunc) {
	// Signals are caught from the start, so that one that arrives just before the command runs is queued for it
	// instead of being lost.
	signals := make(chan os.Signal, process.SignalBuffer)
	process.CatchSignals(signals)

	// A closed log, as in 'benchfs run 2>&1 | head', must not kill this process before stage-out. signal.Ignore
	// would do that too, but the command would inherit it.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)

	// The channel is read only once the command runs. Until then, a stop signal must cancel the start through ctx.
	ctx, stop := signal.NotifyContext(ctx, process.ListStopSignals()...)
	return ctx, signals, stop
}

// prepare returns the agents' plan, and checks what it can before any node is started.
func (j *Job) prepare(ctx context.Context) (p control.Plan, err error) {
	p.SSH = j.Allocation.UsesSSH()
	p.Drains = j.hasDrain()
	p.CommandLine = hashCommandLine()

	// The random part separates several runs in one Slurm job, and keeps other users from creating the directory
	// first.
	id := strings.ToLower(rand.Text()[:10])
	dirs := j.listDataDirs(id)
	p.Dir = dirs[0]
	if j.Salvage != "" {
		p.Mode = control.ModeSalvage
	} else {
		p.ExtraDirs = dirs[1:]
	}
	if err := setSettings(&p, j.Settings, len(j.Allocation.Nodes)); err != nil {
		return p, err
	}
	p.Secret = auth.GenerateJobSecret()
	p.SecretFile = filepath.Join(p.Dir, nodedir.SecretPrefix+id)
	if slices.ContainsFunc(slices.Concat(j.StageIn, j.StageOut, j.Attach), stage.Spec.IsS3) {
		p.Env = append(p.Env, "PATH="+os.Getenv("PATH")) // for a profile's credential_process, and rclone
	}
	if slices.ContainsFunc(slices.Concat(j.StageIn, j.Attach), stage.Spec.IsRclone) {
		p.Env = append(p.Env, rclone.Environ()...)
	}

	// Root's mounts admit all users by default, but a job is private. The user's options follow, and can override
	// this.
	j.MountOptions = append([]string{"noallow_other"}, j.MountOptions...)
	j.markOwnPaths(dirs)
	return p, j.checkArguments(ctx, dirs...)
}

// listDataDirs returns the job's directory on each drive. In a salvage run, only a host that is a node finds more than
// the first.
func (j *Job) listDataDirs(id string) (dirs []string) {
	if j.Salvage != "" {
		dirs = []string{j.Salvage}
		for _, node := range j.Allocation.Nodes {
			for _, dir := range nodedir.ReadDriveLinks(filepath.Join(j.Salvage, node)) {
				dirs = append(dirs, filepath.Dir(dir))
			}
		}
		return dirs
	}
	name := "benchfs-" + strings.TrimPrefix(os.Getenv("SLURM_JOB_ID")+"-"+id, "-")
	for _, scratch := range j.Scratch {
		dirs = append(dirs, filepath.Join(scratch, name))
	}
	return dirs
}

// saveLocalSecret saves the secret on this host and returns its path. That is the same as on the
// nodes, so that one environment suits the command and its tasks, unless this host is not a node and
// lacks the scratch directory.
func saveLocalSecret(p control.Plan, isNode bool) (string, error) {
	name := p.SecretFile
	err := nodedir.MakePrivateDir(p.Dir)
	if err != nil && !isNode {
		name = filepath.Join(os.TempDir(), "benchfs-"+filepath.Base(name), "secret")
		err = nodedir.MakePrivateDir(filepath.Dir(name))
	}
	if err != nil {
		return "", err
	}
	return name, nodedir.SaveSecret(name, p.Secret)
}

// setUp starts the cluster, mounts it and stages in.
func (j *Job) setUp(ctx context.Context, o *outputs, p control.Plan, salvage control.SalvageAdvice) error {
	g := o.g
	start := time.Now()
	if err := g.start(ctx, j.Allocation, j.Program, p, j.Timeout); err != nil {
		return err
	}
	g.recordVoters(ctx, g.client)
	if j.instances != nil {
		fsys := g.client // disconnect clears the field
		g.watchQuorum(j.instances.IsGone, func(ctx context.Context) bool { return g.recordVoters(ctx, fsys) })
	}

	// Local nodes share one mount point, so only the first of them uses it.
	mounters := g.nodes
	if j.Allocation.IsLocal() {
		mounters = mounters[:1]
	}

	switch {
	case j.Mount == "":

	// Only a command needs mounts, since staging uses clients of its own. But a salvage run follows a job that may have
	// been killed with its mounts, and no later job need use the same mount point and remove them. A failure here must
	// not keep the results from being saved.
	case len(j.Command) == 0:
		err := visitAll(mounters, requestTimeout, func(ctx context.Context, n *node) error {
			_, err := retryCall(ctx, n, control.MethodRemoveDeadMount, j.Mount)
			return err
		})
		if err != nil {
			g.log.Printf("%v\nRun 'benchfs umount %s' on those hosts.", err, j.Mount)
		}

	default:
		err := startAll(ctx, mounters, func(ctx context.Context, n *node) error {
			ctx, cancel := context.WithTimeout(ctx, j.Timeout)
			defer cancel()
			n.update(func() { n.state.MountDir = j.Mount })
			r := control.MountRequest{Dir: j.Mount, Options: j.MountOptions, Profile: j.Report != ""}
			m, err := awaitCall(ctx, n, control.MethodMount, j.Timeout, r)

			// A relaunched agent must know the mount in order to remove it. HasMount makes the end of the job
			// insist on a confirmation from this node.
			n.update(func() {
				n.state.Mount = m
				n.HasMount = err == nil
			})
			return err
		})
		if err != nil {
			return err
		}
	}

	g.log.Printf("%s ready in %.1f s, with data in %s (%s)",
		english.Plural(len(g.nodes), "node", ""), time.Since(start).Seconds(), p.Dir, g.choices.summary)
	for _, note := range g.choices.notes {
		g.log.Print(note)
	}

	// A job that has asked for RDMA falls back to TCP if that does not work, and the user should learn which it
	// got.
	if j.Settings.Network.Transport == "ucx" {
		localcluster.LogTransport(ctx, g.client, g.log)
	}

	// The UI needs no certificate only over loopback, on which a daemon that is bound to one interface does not
	// listen.
	hasUI := j.Settings.Metrics.LocalHTTP && j.Allocation.Interface == ""
	if nodes := volume.Unwrap(g.client).Cluster.View().Nodes; hasUI && len(nodes) > 0 {
		g.log.Printf("web UI on %s: http://localhost:%s/", nodes[0].ID, (&url.URL{Host: nodes[0].HTTPAddr}).Port())
	}

	// The destinations are locked only now, so that a job that cannot start does not stop the one that has them. That
	// also completes what a killed job was publishing, and so must precede all that reads them.
	open := func() error { return o.open(ctx, p, false, j.DrainBytesPerSec) }
	if err := g.retryStep(ctx, "the start", j.Outage, open); err != nil {
		return err
	}
	serve := func() error { return o.serveReleased(ctx, j.AttachRequests) }
	if err := g.retryStep(ctx, "the start", j.Outage, serve); err != nil {
		return err
	}
	if err := j.provideData(ctx, o); err != nil {
		return err
	}
	j.printPaths(g.log)
	j.printAbsentOutputs(ctx, g)

	// The agents are armed last. If this process died during stage-in, they would otherwise stage out and keep a
	// cluster in which no command has run. They must be armed before the command starts, though, or they would
	// remove its results if this process died.
	var t *control.Takeover
	if len(j.StageOut) > 0 {
		t = &control.Takeover{
			StageOut: j.StageOut, LogFile: findLogFile(), Salvage: salvage, AttachRequests: j.AttachRequests,
		}
		if voters := g.voters.Load(); voters != nil {
			t.Voters = *voters
		}
		for _, n := range g.nodes {
			t.Agents = append(t.Agents, n.Hello)
		}

		look := func() error { return g.findUnseen(t, o.engine.ListStagingDirs()) }
		if err := g.retryAfterFaults(ctx, "the start", j.Outage, look); err != nil {
			return cmp.Or(ctx.Err(), err)
		}
	}

	// The request is sent even if t is nil, because it also makes the agents protect the mount point.
	err := g.retryAfterFaults(ctx, "the start", j.Outage, func() error { return g.arm(t) })

	// arm does not heed ctx. A job that was canceled meanwhile must not start its command.
	return cmp.Or(ctx.Err(), err)
}

// provideData stages in, restores what an earlier job has drained, and attaches.
func (j *Job) provideData(ctx context.Context, o *outputs) error {
	g := o.g
	warnOfMixedSources(ctx, g.log, slices.Concat(j.StageIn, j.Attach))

	for _, spec := range j.StageIn {
		// The record of what was staged in is kept at the root, the one directory that the job cannot remove or
		// replace.
		spec.SeedDir = "/"
		run := func(report func(transfer.Progress)) (transfer.Progress, error) {
			return stage.Run(ctx, g.client, spec, g.listWorkers(), report)
		}
		const ifEmpty = "done, there were no files to copy"
		if err := g.copyIn(ctx, "stage-in from "+spec.External, ifEmpty, j.Outage, run); err != nil {
			return err
		}
	}

	// A drain's destination is restored, so that the command finds its last state. A salvaged cluster has a newer
	// one, which must not be overwritten.
	for i, spec := range j.StageOut {
		if !spec.Drain || j.Salvage != "" {
			continue
		}
		run := func(report func(transfer.Progress)) (transfer.Progress, error) {
			return o.engine.Restore(ctx, i, report)
		}
		const ifEmpty = "done, it has no files from an earlier job"
		if err := g.copyIn(ctx, "restore from "+spec.External, ifEmpty, j.Outage, run); err != nil {
			return err
		}
	}

	// Attaching is not retried as a whole, unlike stage-in: Publish refuses a place that already has an attachment.
	for _, a := range j.sources {
		if j.Salvage != "" {
			kept, err := a.Salvage(g.client.WithContext(ctx))
			if err != nil {
				return err
			}
			if kept {
				continue // serveReleased has started its fetchers
			}
		}
		if err := g.attachSource(ctx, a, j.AttachRequests); err != nil {
			return err
		}
	}

	// The first snapshot precedes the command, so that the first round already copies only the chunks that have
	// changed. Priming also clears the losses so far, which is right after a repeated stage-in, but not in a salvage
	// run.
	if len(j.StageOut) == 0 || j.Salvage != "" {
		return nil
	}
	return g.retryStep(ctx, "the start", j.Outage, func() error { return o.engine.Prime(ctx) })
}

// listVariables returns what the job adds to the environment of its command.
func (j *Job) listVariables(g *group) []string {
	env := []string{
		"BENCHFS_SERVER=" + strings.Join(g.listServers(), ","),
		control.SecretEnv + "=" + g.clientAuth.Secret,
	}
	if j.Mount != "" {
		env = append(env, "BENCHFS_MOUNT="+j.Mount)
	}

	// A line that is written for several nodes must also work on one.
	if j.Rank != nil && !j.HasInstances() {
		env = append(env, j.Rank.ListVariables("127.0.0.1")...)
	}
	return env
}

// runCommand is [process.RunCommand] for the job's command, with variables added to its environment.
func (j *Job) runCommand(variables []string, signals <-chan os.Signal, onStop func()) (process.Result, error) {
	result, err := process.RunCommand(j.Program, j.newCommand(variables), signals, j.Grace, onStop)

	// Without a mount, leftover processes have no directory underneath to write to, so they are neither awaited nor
	// killed here.
	if j.Mount == "" {
		result.Leftovers.Release()
		result.Leftovers = nil
	}
	return result, err
}

func (j *Job) newCommand(variables []string) *exec.Cmd {
	cmd := exec.Command(j.Command[0], j.Command[1:]...)

	// The user's shell may be set up for another cluster, whose certificates would conflict with this one's secret.
	// The instances' secret often serves later jobs too, and many commands log their environment.
	hidden := slices.Concat([]string{rendezvous.JobSecretEnv}, clientEnv, instanceEnv)
	cmd.Env = slices.DeleteFunc(os.Environ(), func(entry string) bool { return isIn(hidden, entry) })
	cmd.Env = append(cmd.Env, variables...)

	// The command may call benchfs, as in 'benchfs drain wait'. The directory comes last, so that it hides nothing.
	if _, err := exec.LookPath("benchfs"); err != nil {
		cmd.Env = append(cmd.Env, "PATH="+cmp.Or(os.Getenv("PATH"), "/usr/bin:/bin")+":"+filepath.Dir(j.Program))
	}
	return cmd
}

func (j *Job) writeReport(ctx context.Context, o *outputs, record jobreport.Job) error {
	g := o.g
	ctx, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()
	for _, n := range g.nodes {
		if n.isLost() {
			record.Lost = append(record.Lost, n.Node)
		}
	}
	r, err := jobreport.Build(ctx, g.client, record)
	if err != nil {
		return err
	}

	// This asks the leader, so it comes last: without one, it would use up the time of the other queries.
	if r.Drain != nil {
		released, err := o.engine.MeasureReleased(ctx)
		r.AddReleased(released, err)
	}
	return errors.Join(r.SaveHTML(j.Report), r.WriteText(j.Log))
}

// HasInstances reports whether the job was started on several nodes, and must be run with [Job.RunInstance].
func (j *Job) HasInstances() bool { return j.Rank != nil && j.Rank.Count > 1 }

// isInstanceGone is [rendezvous.Server.IsGone], and false for a job without instances.
func (j *Job) isInstanceGone(rank int) bool { return j.instances != nil && j.instances.IsGone(rank) }

// RunInstance is like [Job.Run] for one of several instances, as j.Rank says. Of j.Allocation it uses only the
// interface. Rank 0 coordinates the job, and all run the command. It passes errors to report, and returns the exit
// status of the whole job.
func (j *Job) RunInstance(ctx context.Context, report func(error)) int {
	ctx, signals, stop := catchSignals(ctx)
	defer stop()

	// Each instance checks this itself. Rank 0 could tell the others only by writing the rendezvous file.
	if err := j.checkRendezvous(); err != nil {
		report(err)
		return 1
	}
	config := &rendezvous.Config{
		Rank: j.Rank, Program: j.Program, Interface: j.Allocation.Interface, Salvage: j.Salvage, Flags: j.Flags,
		HasCommand: len(j.Command) > 0, CheckCommand: j.checkCommand, RunCommand: j.runCommand,
		Timeout: j.Timeout, JoinTimeout: j.JoinTimeout, Grace: j.Grace, Outage: j.Outage, Log: j.Log,
	}
	config.Coordinate = func(ctx context.Context, m *rendezvous.Server, node string) (int, error) {
		// Until all have arrived, the checks need only the number of nodes, and the name of this one.
		j.instances = m
		j.Allocation.Instances = m
		j.Allocation.Nodes = slices.Repeat([]string{node}, j.Rank.Count)

		// The instance reads the other channel, and the coordinator must see the signals too.
		own := make(chan os.Signal, process.SignalBuffer)
		process.CatchSignals(own)
		return j.coordinate(ctx, own)
	}
	return rendezvous.Run(ctx, config, signals, report)
}
