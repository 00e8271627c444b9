package launch

import (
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
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/job/localcluster"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/mount/activity"
)

const (
	// firstPingTimeout bounds the wait for a coordinator whose end of standard input stays open.
	firstPingTimeout = time.Minute
	// maxPredecessors ends a series of agents that crash.
	maxPredecessors = 100
)

// agent serves a coordinator's requests on one node.
type agent struct {
	plan        plan // its State is the initial one
	dir         *nodeDir
	heritage    *heritage
	credentials *auth.Credentials
	daemon      *daemon
	mount       *mount
	coordinator *coordinatorWatch
	events      eventLog

	startStandby, dismissStandby func() // idempotent

	fetchers *wait.Group

	stopping sync.Once
	stopped  chan struct{} // closed once the node is cleaned up
	stopErr  error         // valid from then on

	stateMu sync.Mutex
	state   nodeState

	mu       sync.Mutex
	client   *client.FS // for staging and fetching; connected on first use
	executor stage.Worker
}

// RunAgent is the main function of an agent. It reads its plan from in and answers on out, unless it inherits from
// another agent. It returns when the job is over and the node is cleaned up. self and daemonProgram are the paths of
// benchfs and benchfsd.
//
// It makes the process ignore termination signals, which a scheduler sends to all processes of a job
// before stage-out can begin.
func RunAgent(in io.Reader, out io.Writer, self, daemonProgram string, inherits bool) (err error) {
	signal.Ignore(syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP, syscall.SIGPIPE)
	dir, h, err := openNode(in, inherits)
	if err != nil {
		return err
	}
	if dir.plan.Mode == modeService {
		// A child inherits ignored signals, but not handlers. A service's daemon is stopped with SIGTERM, which it
		// would miss if that came before it had installed its own handler.
		signal.Notify(make(chan os.Signal, 1), syscall.SIGINT, syscall.SIGTERM, syscall.SIGPIPE)
	}
	a := newAgent(dir, h, self, daemonProgram)
	defer func() { err = errors.Join(err, a.cleanUp()) }()
	if err := a.daemon.reservePorts(); err != nil {
		return err
	}
	if a.state.Hello.Node != "" && !a.succeed() {
		return nil
	}
	a.credentials, err = a.plan.openCredentials()
	if err != nil {
		return err
	}
	shutDown, err := a.serve()
	if err != nil {
		return err
	}
	defer shutDown()
	abandoned := make(chan struct{})
	if !inherits {
		text, _ := json.Marshal(a.getState().Hello) // strings only
		if _, err := fmt.Fprintf(out, "\n%s%s\n", helloPrefix, text); err != nil {
			return err
		}
		go func() {
			_, _ = io.Copy(io.Discard, in)
			close(abandoned)
		}()
	}
	a.awaitEnd(abandoned)
	return nil
}

// openNode reads the plan, and returns the locked directory, which has a copy of it.
func openNode(in io.Reader, inherits bool) (*nodeDir, *heritage, error) {
	if inherits {
		h := inherit()
		p, err := h.loadPlan()
		return &nodeDir{plan: p, path: filepath.Join(p.Dir, p.Node), lock: h.lock}, h, err
	}
	p, err := readPlan(in)
	if err != nil {
		return nil, nil, err
	}
	if err := checkOpenFileLimit(); err != nil && p.Mode != modeService {
		return nil, nil, err
	}
	dir, err := openNodeDir(p)
	if err != nil {
		return nil, nil, err
	}
	h, err := newHeritage(dir.lock)
	if err != nil {
		return nil, nil, errors.Join(err, dir.close())
	}
	return dir, h, nil
}

// minOpenFiles is twice the number of files that an agent stages at a time.
const minOpenFiles = 256

// checkOpenFileLimit refuses a limit that would otherwise show only during stage-out.
func checkOpenFileLimit() error {
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit); err != nil || limit.Max >= minOpenFiles {
		return os.NewSyscallError("getrlimit", err)
	}
	return fmt.Errorf("a job needs %d open files, but 'ulimit -Hn' is %d; ask an administrator to raise nofile in "+
		"/etc/security/limits.conf or in the scheduler", minOpenFiles, limit.Max)
}

// readPlan also applies the plan's environment to this process.
func readPlan(in io.Reader) (p plan, _ error) {
	if err := json.NewDecoder(in).Decode(&p); err != nil {
		return p, fmt.Errorf("read plan: %w", err)
	}
	if p.Version != version.String() {
		return p, fmt.Errorf("benchfs is version %s on this node, but %s on the launching host",
			version.String(), p.Version)
	}
	return p, p.applyEnv()
}

func newAgent(dir *nodeDir, h *heritage, self, daemonProgram string) *agent {
	p := dir.plan
	a := &agent{plan: p, state: p.State, dir: dir, heritage: h, stopped: make(chan struct{})}
	a.fetchers = wait.NewGroup()
	a.coordinator = newCoordinatorWatch(p.State.Coordinator)
	a.daemon = &daemon{plan: p, program: daemonProgram, dir: dir.path, lifeline: h.lifeline, events: &a.events}
	a.mount = &mount{plan: p, program: self, dir: dir.path, heritage: h, events: &a.events}
	ctx, cancel := context.WithCancel(context.Background())
	var standby sync.WaitGroup
	a.startStandby = sync.OnceFunc(func() { standby.Go(func() { h.keepStandby(ctx, self, &a.events) }) })
	a.dismissStandby = func() {
		cancel()
		standby.Wait()
	}
	return a
}

func (a *agent) getState() nodeState {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	return a.state
}

// updateState changes the state, and saves it for a successor.
func (a *agent) updateState(change func(*nodeState)) error {
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	change(&a.state)
	p := a.plan
	p.State = a.state
	return a.heritage.savePlan(p)
}

// succeed takes over from a dead agent. It returns false if all that remains is to clean up.
func (a *agent) succeed() bool {
	s := a.plan.State
	a.events.add("agent ended unexpectedly; another has taken its place")
	a.daemon.adopt(s.Peers)
	a.mount.adopt(s.Mount)
	if s.Stop != nil || s.Predecessors >= maxPredecessors ||
		a.updateState(func(s *nodeState) { s.Predecessors++ }) != nil {
		return false
	}
	a.startStandby()
	if s.Peers != nil {
		if err := a.daemon.spawn(s.Peers); err != nil {
			a.events.add(err.Error())
		}
	}
	for _, r := range s.Fetches {
		a.fetchers.Go(func() { a.fetch(r) })
	}
	return true
}

// serve answers requests in the background, on the port of a predecessor if there was one.
func (a *agent) serve() (shutDown func(), _ error) {
	_, port, _ := net.SplitHostPort(a.plan.State.Hello.Control) // "" selects a free one
	config := net.ListenConfig{KeepAliveConfig: keepAlive}
	addr := net.JoinHostPort(a.daemon.bindHost, port)
	l, err := config.Listen(context.Background(), "tcp", addr)
	for i := 0; i < 100 && errors.Is(err, syscall.EADDRINUSE); i++ { // the predecessor is still exiting
		time.Sleep(50 * time.Millisecond)
		l, err = config.Listen(context.Background(), "tcp", addr)
	}
	if err != nil {
		return nil, err
	}
	control := localcluster.JoinPort(a.daemon.host, l.Addr().(*net.TCPAddr).Port)
	a.state.Hello = hello{Node: a.plan.Node, Control: control, RPC: a.daemon.addr()}
	quiet := log.New(io.Discard, "", 0)
	server := &http.Server{Handler: a.routes(), ReadHeaderTimeout: time.Minute, ErrorLog: quiet}
	go func() { _ = serveTLS(server, l, a.credentials) }()
	return func() {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second) // for the answer to methodStop
		defer cancel()
		_ = server.Shutdown(ctx)
		_ = server.Close()
	}, nil
}

// awaitEnd returns when the node is stopped or has no coordinator left. abandoned is closed at the end of standard
// input, which means nothing to a job once it has begun: ssh may have lost its connection.
func (a *agent) awaitEnd(abandoned <-chan struct{}) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	go func() {
		defer cancel()
		select {
		case <-a.stopped:
		case <-abandoned:
			if a.getState().Coordinator.ID != "" {
				<-a.stopped
			}
		}
	}()
	if a.plan.Mode == modeService {
		for a.coordinator.awaitPing(ctx, a.plan.Outage) {
		}
	} else if a.plan.State.Coordinator.ID != "" || a.coordinator.awaitPing(ctx, firstPingTimeout) {
		a.followCoordinators(ctx)
	}
}

// cleanUp stops whatever the coordinator has not.
func (a *agent) cleanUp() error {
	s := a.getState()
	if a.plan.Mode == modeService {
		return a.dir.close()
	} else if s.Stop != nil {
		return a.stop(*s.Stop)
	}
	keep := s.Takeover != nil || a.plan.Mode != modeJob
	if s.Mount.Point != "" {
		ctx := context.Background()
		for end := time.Now().Add(a.plan.Grace); time.Now().Before(end) && len(a.inspect(ctx).Tasks) > 0; {
			time.Sleep(100 * time.Millisecond)
		}
		if keep {
			a.mount.seal(ctx) // nobody is left to hear the result
		}
	}
	return a.stop(stopRequest{Keep: keep})
}

func (a *agent) routes() http.Handler {
	mux := http.NewServeMux()
	methodPing.handle(mux, a.answerPing)
	methodStart.handle(mux, a.startDaemon)
	methodWatch.handle(mux, func(ctx context.Context, _ none) (none, error) { return none{}, a.daemon.watch(ctx) })
	methodMount.handle(mux, func(ctx context.Context, r mountRequest) (mountState, error) {
		m, err := a.mount.start(ctx, r, a.daemon.listServers())
		return m, errors.Join(err, a.updateState(func(s *nodeState) { s.Mount = m }))
	})
	methodStage.handle(mux, a.stage)
	methodProbe.handle(mux, probeSource)
	methodFetch.handle(mux, a.addFetcher)
	methodWriters.handle(mux, func(ctx context.Context, _ none) (activity.Report, error) {
		s, err := a.mount.query(ctx, false)
		return activity.Report{Open: s.Open, Failed: s.Failed}, err
	})
	methodArm.handle(mux, func(_ context.Context, t *takeover) (none, error) {
		a.mount.protect()
		if t != nil {
			t.checkProbes()
		}
		return none{}, a.updateState(func(s *nodeState) { s.Takeover = t })
	})
	methodInspect.handle(mux, func(ctx context.Context, _ none) (usage, error) { return a.inspect(ctx), nil })
	methodSeal.handle(mux, func(ctx context.Context, _ none) (sealResult, error) { return a.mount.seal(ctx), nil })
	methodRelease.handle(mux, func(context.Context, none) (none, error) {
		a.closeClient()
		return none{}, nil
	})
	methodStop.handle(mux, func(_ context.Context, r stopRequest) (string, error) {
		if a.plan.Mode == modeService {
			return a.daemon.stopService(r.Abort)
		}
		return "", a.stop(r)
	})
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		// The secret can issue lesser certificates.
		if id, err := a.credentials.Identify(*r.TLS); err != nil || !id.Has(auth.Node) {
			http.Error(w, "only the holder of the secret may control a node", http.StatusForbidden)
			return
		}
		mux.ServeHTTP(w, r)
	})
}

func (a *agent) startDaemon(ctx context.Context, r startRequest) (startReply, error) {
	if !a.plan.Prepared { // only addresses that agents have chosen can be wrong guesses
		if err := checkReachable(ctx, a.daemon.addr(), r.Peers); err != nil {
			return startReply{}, err
		}
	}

	// The state is saved first, so that a successor starts the daemon if this agent dies in between.
	if err := a.updateState(func(s *nodeState) { s.Peers = r.Peers }); err != nil {
		return startReply{}, err
	}
	return a.daemon.start(ctx, r)
}

func (a *agent) answerPing(ctx context.Context, r pingRequest) (reply pingReply, _ error) {
	if r.Beacon.Host == "" {
		r.Beacon.Host, _, _ = net.SplitHostPort(ctx.Value(peerKey{}).(string))
	}
	changed, err := a.coordinator.admit(r.Beacon)
	if err != nil || a.plan.Mode == modeService {
		return reply, err
	}
	if changed {
		if err := a.updateState(func(s *nodeState) { s.Coordinator = r.Beacon }); err != nil {
			return reply, err
		}
		a.startStandby()
	}
	reply.Events, reply.Seen = a.events.listAfter(r.Seen)
	paths := activity.ReadJournal(a.heritage.journal)
	reply.Uncommitted = paths[:min(len(paths), maxPingPaths)]
	return reply, nil
}

// inspect also continues stopped processes of the file system, since the job cannot end without them.
func (a *agent) inspect(ctx context.Context) usage {
	a.daemon.getChild().Signal(syscall.SIGCONT)
	open, tasks := a.mount.inspect(ctx)
	return usage{Tasks: tasks.list(), Open: open}
}

func (a *agent) stage(ctx context.Context, t stage.Task) (stage.Result, error) {
	_, executor, err := a.connect(ctx)
	if err != nil {
		return stage.Result{}, err
	}
	return executor.Do(ctx, t)
}

func (a *agent) connect(ctx context.Context) (*client.FS, stage.Worker, error) {
	servers := a.daemon.listServers()
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.client == nil {
		c, err := dialCluster(ctx, servers, auth.Files{Secret: a.plan.SecretFile})
		if err != nil {
			return nil, nil, err
		}
		a.client = c
		a.executor = stage.NewExecutor(c)
	}
	return a.client, a.executor, nil
}

func (a *agent) closeClient() {
	awaitFetchers := a.fetchers.Stop()
	awaitFetchers()
	a.mu.Lock()
	c := a.client
	a.client = nil
	a.mu.Unlock()
	closeClient(c)
}

// stop ends the node's part in a job. Only the first request counts.
func (a *agent) stop(r stopRequest) error {
	a.stopping.Do(func() {
		defer close(a.stopped)
		err := errors.Join(a.updateState(func(s *nodeState) { s.Stop = &r }), a.mount.remove())
		daemon := a.daemon.retire()
		if !r.Keep { // other daemons may be gone already, and nothing needs to be saved
			if daemon != nil {
				_ = daemon.Stop(0) // reports the signal
			}
			err = errors.Join(err, a.dir.remove())
		}
		a.dismissStandby()
		_ = a.heritage.lifelineEnd.Close()
		daemon.Signal(syscall.SIGCONT)
		if r.Keep && daemon != nil { // cleanly, to survive a reboot
			if e := daemon.Stop(localcluster.StopTimeout); e != nil && !errors.Is(e, localcluster.ErrStatusUnknown) {
				err = errors.Join(err, fmt.Errorf("stop daemon: %w", e))
			}
		}
		a.stopErr = errors.Join(err, a.dir.close())
	})
	return a.stopErr
}
