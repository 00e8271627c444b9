package agent

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/supervised"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/nodedir"
	"github.com/benchfs/benchfs/internal/job/launch/process"
	"github.com/benchfs/benchfs/internal/job/localcluster"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/volume"
)

// firstPingTimeout ends an agent that its coordinator never reaches, although standard input stays open. It is well
// above control.LostAfter, when a live coordinator has given up.
const firstPingTimeout = time.Minute

// agent serves a coordinator's requests on one node.
type agent struct {
	plan            control.Plan // its State is the initial one
	dir             *nodedir.Dir
	livenessPipeEnd *os.File // of the pipe whose end stops the daemon and the mount
	credentials     *auth.Credentials
	daemon          *daemon
	mount           *mount
	coordinator     *control.Watch
	succession      *succession
	events          eventLog

	fetchers *wait.Group
	gates    sync.Map // each fetcher's *pace.Gate, by the secret of its attachment

	stopping sync.Once
	stopped  chan struct{} // closed once the node is cleaned up
	stopErr  error         // valid once stopped is closed

	// stateMu guards state.
	stateMu sync.Mutex
	state   control.NodeState

	// mu guards client and executor. It is held while connecting, and so must not be the lock that pings need.
	mu       sync.Mutex
	client   *client.FS // for staging and fetching; connected on first use
	executor transfer.Worker
}

// Run is the main function of an agent. It reads its plan from in and answers on out. It returns when the job
// is over and the node is cleaned up. self and daemonProgram are the paths of benchfs and benchfsd.
//
// It makes the process ignore termination signals, which a scheduler sends to all processes of a job
// before stage-out can begin.
func Run(in io.Reader, out io.Writer, self, daemonProgram string, takeOver TakeOverFunc) (err error) {
	supervised.IgnoreSignals()
	signal.Ignore(syscall.SIGPIPE) // the reader of standard output and error, ssh or srun, may die first
	dir, err := openNode(in)
	if err != nil {
		return err
	}
	if dir.Plan.Mode == control.ModeService {
		// A child inherits ignored signals, but not handlers. A service's daemon is stopped with SIGTERM, which it
		// would miss if that came before it had installed its own handler.
		// The channel is never read, so the agent still survives these signals. SIGHUP stays ignored, since a
		// service has to outlive the login that has started it.
		signal.Notify(make(chan os.Signal, 1), syscall.SIGINT, syscall.SIGTERM, syscall.SIGPIPE)
	}

	a, err := newAgent(dir, self, daemonProgram)
	if err != nil {
		return errors.Join(err, dir.Close())
	}
	a.succession.takeOver = func(t *control.Takeover, failed []string) bool {
		return takeOver(t, failed, a.plan, a.credentials)
	}

	// From here on every return cleans up, because no other process would remove the mount and the data.
	defer func() { err = errors.Join(err, a.cleanUp()) }()
	if err := a.daemon.reservePorts(); err != nil {
		return err
	}

	// An agent whose plan already has addresses replaces a dead one. It adopts what is left of the daemon and the
	// mount before it serves requests, since a retried request would otherwise start a second of each.
	isRelaunched := a.state.Hello.Node != ""
	if isRelaunched && !a.adoptNode() {
		return nil
	}

	// The server listens before its address is announced, so that the first ping cannot be refused.
	a.credentials, err = a.plan.OpenCredentials()
	if err != nil {
		return err
	}
	shutDown, err := a.serve()
	if err != nil {
		return err
	}
	defer shutDown()

	text, _ := json.Marshal(a.getState().Hello) // strings only

	// The first newline ends whatever a login script has printed without one.
	if _, err := fmt.Fprintf(out, "\n%s%s\n", control.HelloPrefix, text); err != nil {
		return err
	}
	inputEnded := make(chan struct{})
	orphaned, reportLoss := context.WithCancel(context.Background())
	defer reportLoss()
	go func() {
		defer close(inputEnded)
		for lines := bufio.NewScanner(in); lines.Scan(); {
			if lines.Text() == control.CoordinatorLost {
				reportLoss()
			}
		}
	}()
	a.awaitEnd(inputEnded, orphaned)
	return nil
}

// openNode reads the plan, and returns the locked directory, which has a copy of it.
func openNode(in io.Reader) (*nodedir.Dir, error) {
	p, err := readPlan(in)
	if err != nil {
		return nil, err
	}
	if p.HasInstance() {
		closeInherited()
	}

	// A service's agent stages nothing, and so needs few files.
	if err := process.CheckOpenFileLimit(minOpenFiles); err != nil && p.Mode != control.ModeService {
		return nil, err
	}

	return nodedir.Open(p)
}

// minOpenFiles is twice the number of files that an agent stages at a time, which leaves as many for connections.
const minOpenFiles = 256

// readPlan also applies the plan's environment to this process.
func readPlan(in io.Reader) (p control.Plan, err error) {
	if err := json.NewDecoder(in).Decode(&p); err != nil {
		return p, fmt.Errorf("read plan: %w", err)
	}

	// The messages between coordinator and agent have no compatibility rules, and JSON would drop unknown fields
	// silently.
	if p.Version != version.String() {
		return p, fmt.Errorf("benchfs is version %s on this node, but %s on the launching host",
			version.String(), p.Version)
	}
	if p.Step != nil {
		p, err = p.Step.Unpack(os.Getenv("SLURMD_NODENAME"))
		if err != nil {
			return p, err
		}
	}
	return p, applyEnv(&p)
}

func newAgent(dir *nodedir.Dir, self, daemonProgram string) (*agent, error) {
	journal, err := process.CreateMemoryFile()
	if err != nil {
		return nil, err
	}
	livenessPipe, livenessPipeEnd, err := os.Pipe()
	if err != nil {
		return nil, errors.Join(err, journal.Close())
	}

	p := dir.Plan
	a := &agent{plan: p, state: p.State, dir: dir, livenessPipeEnd: livenessPipeEnd, stopped: make(chan struct{})}
	a.fetchers = wait.NewGroup()
	a.coordinator = control.NewWatch(control.LivenessPort{})
	a.succession = &succession{plan: p, watch: a.coordinator, getState: a.getState, probe: a.probeAgent}
	a.daemon = &daemon{plan: p, program: daemonProgram, dir: dir.Path, livenessPipe: livenessPipe, events: &a.events}
	a.mount = &mount{
		plan: p, program: self, dir: dir.Path, livenessPipe: livenessPipe, journal: journal, events: &a.events,
	}
	a.mount.watchers = wait.NewGroup()
	return a, nil
}

func (a *agent) getState() control.NodeState {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	return a.state
}

func (a *agent) updateState(change func(*control.NodeState)) {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	change(&a.state)
}

// adoptNode continues the work of a dead agent. It returns false if all that remains is to clean up.
func (a *agent) adoptNode() bool {
	s := a.plan.State
	a.events.add("agent ended unexpectedly; another has taken its place")

	// Adoption comes first even if this agent gives up, because cleanUp can only stop the processes that it knows.
	a.daemon.adopt(s.Peers)
	a.mount.adopt(s.MountDir, s.Mount)

	if s.Stop != nil {
		return false
	}

	// spawn does nothing if the daemon was adopted. That one is shutting down, and is restarted when it has exited.
	// Without peers, the coordinator has yet to request the start. A failure is only reported, because this agent
	// is still needed to finalize the mount and clean up. A dead mount is never restarted; see the type mount.
	if s.Peers != nil {
		a.daemon.crashed.Store(true)
		if err := a.daemon.spawn(s.Peers); err != nil {
			a.events.add(err.Error())
		}
	}

	// Fetchers were goroutines of the dead agent, and the coordinator does not request them again.
	for _, r := range s.Fetches {
		a.fetchers.Go(func() { a.fetch(r) })
	}
	return true
}

// serve answers requests in the background, on the port of a predecessor if there was one.
func (a *agent) serve() (shutDown func(), _ error) {
	// The coordinator and the other agents know only the first agent's address, so a relaunched agent must have
	// the same port. For the first agent it is empty, which selects a free one.
	_, port, _ := net.SplitHostPort(a.plan.State.Hello.Control)
	config := net.ListenConfig{KeepAliveConfig: control.KeepAlive}
	addr := net.JoinHostPort(a.daemon.bindHost, port)
	l, err := config.Listen(context.Background(), "tcp", addr)
	if err != nil {
		return nil, err
	}

	// A relaunched agent's daemon may be on another network than the agent.
	own := a.plan.State.Hello.Control
	if own == "" {
		own = localcluster.JoinPort(a.daemon.host, l.Addr().(*net.TCPAddr).Port)
	}

	// This needs no lock, since no handler runs yet.
	a.state.Hello = control.Hello{Node: a.plan.Node, Control: own, RPC: a.daemon.addr(), IsNew: a.daemon.isNew()}

	// The server would log each failed handshake, which anyone on the network can cause. Standard error ends up in
	// the coordinator's memory, and its last lines should explain a failed launch.
	quiet := log.New(io.Discard, "", 0)
	server := &http.Server{Handler: a.routes(), ReadHeaderTimeout: control.HeaderTimeout, ErrorLog: quiet}
	go func() { _ = control.ServeTLS(server, l, a.credentials) }()

	// The handler of control.MethodStop is what ends the agent. Closing at once could cut off its response, and the
	// coordinator would take a node that has cleaned up for a dead one.
	return func() { control.ShutDownServer(server) }, nil
}

// awaitEnd returns when the node is stopped or has no coordinator left. inputEnded is closed at the end of standard
// input, which means nothing to a job once it has begun: ssh may have lost its connection. orphaned ends if the
// input says that the first coordinator is gone.
func (a *agent) awaitEnd(inputEnded <-chan struct{}, orphaned context.Context) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	go func() {
		defer cancel()
		select {
		case <-a.stopped:
		case <-inputEnded:
			// Before the first ping, the end of input is the only way to learn that the start was given up. A
			// service's agent never records a coordinator, and so always ends here.
			if a.getState().Coordinator.ID != "" {
				<-a.stopped
			}
		}
	}()

	// A service has nothing to take over. Its agent only must not hold the directory's lock forever if ssh hangs.
	if a.plan.Mode == control.ModeService {
		for a.coordinator.AwaitPing(ctx, a.plan.Outage) {
		}
		return
	}

	// The first ping says where the coordinator's liveness port is.
	if a.coordinator.AwaitPing(ctx, firstPingTimeout) {
		a.succession.run(ctx, orphaned)
	}
}

// cleanUp stops whatever the coordinator has not.
func (a *agent) cleanUp() error {
	s := a.getState()

	// A service's daemon and data are meant to outlive the agent, so only the lock is released.
	if a.plan.Mode == control.ModeService {
		return a.dir.Close()
	}

	// The coordinator's decision holds, also if a predecessor has died while carrying it out.
	if s.Stop != nil {
		return a.stop(*s.Stop)
	}

	// The coordinator is gone without a decision. The data may be the only copy of results if stage-out was
	// pending, or if an earlier job has kept it.
	keep := s.Takeover != nil || a.plan.Mode != control.ModeJob

	// The wait is for tasks that write through the mount. Without one, stop kills no tasks either.
	if s.Mount.Point != "" {
		// The command got SIGTERM when the coordinator died, and its tasks may be writing a last checkpoint.
		ctx := context.Background()
		for end := time.Now().Add(a.plan.Grace); time.Now().Before(end) && len(a.inspect(ctx).Tasks) > 0; {
			time.Sleep(timing.PollInterval)
		}
		if keep {
			// stop kills the mount, so its queued changes must be committed now for a salvage run to find them. There
			// is no coordinator to report a failure to.
			a.mount.finalize(ctx)
		}
	}
	return a.stop(control.StopRequest{Keep: keep, IsInterrupted: true})
}

// routes returns the handler of the coordinator's requests. The coordinator retries most of them when a response is
// lost, so their handlers are idempotent.
func (a *agent) routes() http.Handler {
	mux := http.NewServeMux()
	control.MethodPing.Handle(mux, a.answerPing)
	control.MethodSurvey.Handle(mux, a.surveyHost)
	control.MethodReach.Handle(mux, func(ctx context.Context, routes []control.Route) ([]string, error) {
		return control.TestRoutes(ctx, a.credentials, routes), nil
	})
	control.MethodEcho.Handle(mux, func(_ context.Context, b []byte) (control.Echo, error) {
		return control.Echo{Node: a.plan.Node, Payload: b}, nil
	})
	control.MethodStart.Handle(mux, a.startDaemon)
	control.MethodWatch.Handle(mux, func(ctx context.Context, _ control.None) (control.None, error) {
		return control.None{}, a.daemon.watch(ctx)
	})
	control.MethodRejoin.Handle(mux, func(ctx context.Context, _ control.None) (control.None, error) {
		return control.None{}, a.daemon.checkRejoined(ctx)
	})
	control.MethodMount.Handle(mux, func(ctx context.Context, r control.MountRequest) (control.MountState, error) {
		a.updateState(func(s *control.NodeState) { s.MountDir = r.Dir })
		m, err := a.mount.start(ctx, r, a.daemon.listServers())
		a.updateState(func(s *control.NodeState) { s.Mount = m })
		return m, err
	})
	control.MethodRemoveDeadMount.Handle(mux, func(_ context.Context, dir string) (control.None, error) {
		return control.None{}, removeStale(dir)
	})
	control.MethodStage.Handle(mux, a.stage)
	control.MethodProbe.Handle(mux, probeSource)
	control.MethodFetch.Handle(mux, a.addFetcher)
	control.MethodPace.Handle(mux, a.paceFetcher)
	control.MethodListUnseen.Handle(mux, func(_ context.Context, probes map[int]store.RawString) ([]int, error) {
		return control.ListUnseen(probes), nil
	})
	control.MethodArm.Handle(mux, func(_ context.Context, t *control.Takeover) (control.None, error) {
		// This request follows the last node's mount and precedes the command, which is the moment to protect a
		// mount point that nodes may share.
		a.mount.protect()

		a.updateState(func(s *control.NodeState) { s.Takeover = t })
		return control.None{}, nil
	})
	control.MethodWithdraw.Handle(mux, func(_ context.Context, candidate string) (control.None, error) {
		a.succession.recordFailure(candidate)
		return control.None{}, nil
	})
	control.MethodProbeCandidate.Handle(mux, a.succession.answerProbe)
	control.MethodCheck.Handle(mux, func(ctx context.Context, _ control.None) (control.CheckReply, error) {
		return a.mount.check(ctx), nil
	})
	control.MethodInspect.Handle(mux, func(ctx context.Context, _ control.None) (control.Usage, error) {
		return a.inspect(ctx), nil
	})
	control.MethodFinalize.Handle(mux, func(ctx context.Context, _ control.None) (control.FinalizeResult, error) {
		return a.mount.finalize(ctx), nil
	})
	control.MethodPrint.Handle(mux, func(_ context.Context, text []byte) (int, error) { return os.Stdout.Write(text) })
	control.MethodRelease.Handle(mux, func(context.Context, control.None) (control.None, error) {
		a.closeClient()
		return control.None{}, nil
	})
	control.MethodStop.Handle(mux, func(_ context.Context, r control.StopRequest) (string, error) {
		if a.plan.Mode == control.ModeService {
			return a.daemon.stopService(r.Abort)
		}
		return "", a.stop(r)
	})

	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		// The handshake only shows that the certificate was issued with the cluster's secret. The owner can issue
		// lesser ones to other users, who must not be able to copy files with the owner's rights or remove the
		// data.
		if id, err := a.credentials.Identify(*r.TLS); err != nil || !id.Has(auth.Node) {
			http.Error(w, "only the holder of the secret may control a node", http.StatusForbidden)
			return
		}

		// A coordinator that has been replaced during an outage does not know that when it returns. It must not change
		// the nodes from which its successor is saving the results. A ping has its own check, which can admit it.
		sender := r.Header.Get(control.CoordinatorHeader)
		if sender != "" && r.URL.Path != string(control.MethodPing) && !a.coordinator.Serves(sender) {
			control.WriteError(w, control.ErrOtherCoordinator)
			return
		}
		mux.ServeHTTP(w, r)
	})
}

func (a *agent) startDaemon(ctx context.Context, r control.StartRequest) (control.StartReply, error) {
	if !a.plan.Prepared { // only addresses that agents have chosen can be wrong guesses
		if err := checkReachable(ctx, r.Addr, r.Peers); err != nil {
			return control.StartReply{}, err
		}
	}

	a.daemon.assigned.Store(&r.Addr)
	return a.daemon.start(ctx, r)
}

func (a *agent) answerPing(ctx context.Context, r control.PingRequest) (reply control.PingReply, _ error) {
	// A coordinator that listens on all addresses does not know which of them this node can reach. The source of
	// its ping is one.
	if r.LivenessPort.Host == "" {
		r.LivenessPort.Host, _, _ = net.SplitHostPort(ctx.Value(control.PeerKey{}).(string))
	}

	reply.HasCrashedDaemon = a.daemon.crashed.Load()
	reply.RestartsDaemon = reply.HasCrashedDaemon && !a.daemon.failed.Load()

	// A service's agent has no events or mount, so its ping only shows that the coordinator is alive.
	changed, err := a.coordinator.Admit(r.LivenessPort)
	if err != nil || a.plan.Mode == control.ModeService {
		return reply, err
	}

	if changed {
		a.updateState(func(s *control.NodeState) { s.Coordinator = r.LivenessPort })
	}

	// This is read after the admission. From then on, new requests of the previous coordinator are refused.
	reply.IsArmed = a.getState().Takeover != nil

	reply.MountEnd = a.mount.explainEnd()
	a.mount.update(func() { reply.SourceErrors = a.mount.status.SourceErrors })

	// If this host dies, it cannot be asked which files it was changing. So each reply names them in advance.
	reply.Events, reply.Seen = a.events.listAfter(r.Seen)
	paths := a.mount.listUncommitted()

	// The journal is read directly, so that a hung mount cannot delay the ping and make the node count as lost.
	reply.Uncommitted = paths[:min(len(paths), control.MaxPingPaths)]
	return reply, nil
}

// inspect returns the job's processes and open files on this node. It also continues the daemon and the mount if
// they are suspended, since the job cannot end without them.
func (a *agent) inspect(ctx context.Context) control.Usage {
	a.daemon.getChild().Signal(syscall.SIGCONT)
	open, tasks := a.mount.inspect(ctx)
	return control.Usage{Tasks: tasks.list(), Open: open}
}

func (a *agent) stage(ctx context.Context, t transfer.Task) (transfer.Result, error) {
	c, executor, err := a.connect(ctx)
	if err != nil {
		return transfer.Result{}, err
	}
	result, err := executor.Do(ctx, t)
	if err != nil || t.Import == nil {
		return result, err
	}

	// The response lets the command start, after which a suspect fails the job. If this agent dies before it has
	// responded, the task is repeated and its suspects are cleared instead.
	return result, volume.Unwrap(c).FlushCloses(ctx)
}

func (a *agent) connect(ctx context.Context) (*client.FS, transfer.Worker, error) {
	servers := a.daemon.listServers()
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.client == nil {
		c, err := control.DialCluster(ctx, servers, auth.Files{Secret: a.plan.SecretFile})
		if err != nil {
			return nil, nil, err
		}
		a.client = c
		a.executor = transfer.NewExecutor(c)
	}
	return a.client, a.executor, nil
}

func (a *agent) closeClient() {
	// The fetchers end first, since one that is still running would connect again.
	awaitFetchers := a.fetchers.Stop()
	awaitFetchers()
	a.mu.Lock()
	c := a.client
	a.client = nil
	a.mu.Unlock()
	control.CloseClient(c)
}

// stop ends the node's part in a job. Only the first request counts.
func (a *agent) stop(r control.StopRequest) error {
	a.stopping.Do(func() {
		defer close(a.stopped)

		a.updateState(func(s *control.NodeState) { s.Stop = &r })

		// Each interruption is followed by another run, so protecting that data would fill the disk. But data that a
		// user has begun to salvage must stay.
		if r.Keep && (!r.IsInterrupted || a.plan.Mode != control.ModeJob) {
			_ = a.dir.SaveAttempt(true) // on a full disk the file ends up empty, which protects the data too
		}

		// No error ends the cleanup, since whatever is skipped would stay on the node.
		// The mount goes before the daemon, so that no task is left waiting for a cluster that is gone. It is
		// killed without a flush: if its changes are wanted, it has been finalized by now.
		err := a.mount.remove()

		// Restarts must end before the daemon does, or its exit would count as a crash.
		daemon := a.daemon.retire()

		// Data that is about to be removed needs no clean shutdown, which could wait for daemons that are gone
		// already. The daemon must be dead before the removal, or it would create new files.
		if !r.Keep {
			if daemon != nil {
				_ = daemon.Stop(0) // the error only says that it was killed
			}
			err = errors.Join(err, a.dir.Remove())
		}

		// The end of the liveness pipe is the only request to stop that the daemon heeds. A suspended one would miss
		// it.
		_ = a.livenessPipeEnd.Close()
		daemon.Signal(syscall.SIGCONT)

		// Kept data needs a clean shutdown: an ephemeral cluster does not flush as it runs, and the data of a
		// killed daemon would not survive a reboot. The exit status of an adopted daemon is unknown, which is no
		// failure.
		if r.Keep && daemon != nil {
			if e := daemon.Stop(localcluster.StopTimeout); e != nil && !errors.Is(e, localcluster.ErrStatusUnknown) {
				err = errors.Join(err, fmt.Errorf("stop daemon: %w", e))
			}
		}

		// The lock is released last, so that a salvage run cannot start beside the old daemon.
		a.stopErr = errors.Join(err, a.dir.Close())
	})
	return a.stopErr
}

// applyEnv prepares an agent's environment, which its daemon and mount inherit.
func applyEnv(p *control.Plan) error {
	// Without settings the agent configures no node, and keeps the environment that it was started with.
	if p.Settings == nil {
		return nil
	}

	// A daemon prefers a variable to its file. One that srun has passed on, or that a login script has set on this
	// node, would therefore override both the user's flags and the addresses that the agent chooses.
	for _, name := range slices.Concat(control.ManagedEnv, p.Settings.ListSetVariables()) {
		_ = os.Unsetenv(name)
	}
	for _, entry := range p.Env {
		name, value, _ := strings.Cut(entry, "=")
		if err := os.Setenv(name, value); err != nil {
			return err
		}
	}
	return nil
}

// closeInherited closes the descriptors that a launcher has passed to an instance for its command, such as PMI_FD. It
// would otherwise wait for the agent, the daemon and the mount to close them. Go's own are all close-on-exec.
func closeInherited() {
	entries, _ := os.ReadDir("/proc/self/fd") // without /proc, they stay open
	for _, e := range entries {
		fd, _ := strconv.Atoi(e.Name())
		flags, err := unix.FcntlInt(uintptr(fd), unix.F_GETFD, 0)
		if fd > unix.Stderr && err == nil && flags&unix.FD_CLOEXEC == 0 {
			_ = unix.Close(fd)
		}
	}
}
