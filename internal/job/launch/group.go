package launch

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/process"
	"github.com/benchfs/benchfs/internal/job/launch/spawn"
	"github.com/benchfs/benchfs/internal/job/localcluster"
	"github.com/benchfs/benchfs/internal/volume"
)

// requestTimeout bounds a request to an agent that responds to pings. It is a last resort, and exceeds flushTimeout
// and the timeouts that the agent applies, which give better errors.
const requestTimeout = 2 * flushTimeout

// group is a coordinator's view of the cluster.
type group struct {
	isInterrupted bool // see [control.StopRequest]; set before stop is called

	nodes       []*node
	clientAuth  auth.Files // for clients of the cluster
	log         *log.Logger
	credentials *auth.Credentials // for requests to the agents
	client      *client.FS        // set by connect
	wereRunning []string          // set by start: the IDs of the nodes whose daemons it has found running
	choices     choices           // set by start, for a job

	ctx          context.Context // of all background work and of Slurm's steps; canceled by close
	cancel       context.CancelFunc
	leading      context.Context // of the liveness port and the pings; canceled by resign too
	stopLeading  context.CancelFunc
	livenessPort control.LivenessPort // zero for a service
	watchers     sync.WaitGroup
	events       atomic.Int64 // number of faults and recoveries so far
	stopping     atomic.Bool  // agents are expected to exit

	voters atomic.Pointer[[]string] // see recordVoters; may be nil

	usable context.Context // canceled, with the cause, when watchQuorum gives up the cluster
	giveUp context.CancelCauseFunc

	mounts     context.Context // canceled, with the cause, when the first mount has ended
	failMounts context.CancelCauseFunc

	sourceErrors sourceErrors
	locations    sync.Map // see findLocation
	created      time.Time
}

func newGroup(secretFile string, credentials *auth.Credentials, log *log.Logger) *group {
	g := &group{clientAuth: auth.Files{Secret: secretFile}, log: log, credentials: credentials, created: time.Now()}
	g.ctx, g.cancel = context.WithCancel(context.Background())
	g.leading, g.stopLeading = context.WithCancel(g.ctx)
	g.usable, g.giveUp = context.WithCancelCause(context.Background())
	g.mounts, g.failMounts = context.WithCancelCause(context.Background())
	return g
}

// add must follow the opening of the liveness port, if the group has one.
func (g *group) add(h control.Hello) {
	dialer := &net.Dialer{Timeout: control.ReachTimeout, KeepAliveConfig: control.KeepAlive}
	transport := &http.Transport{TLSClientConfig: g.credentials.TLSConfig(), DialContext: dialer.DialContext}

	// Staging sends many requests at a time. With the default of 2, most would need a new TLS handshake.
	transport.MaxIdleConnsPerHost = 64
	g.nodes = append(g.nodes, &node{Hello: h, http: &http.Client{Transport: transport}, coordinator: g.livenessPort.ID})
}

// launchNode starts n's agent and attaches to it.
func (g *group) launchNode(
	ctx context.Context, n *node, a spawn.Allocation, program string, p control.Plan, timeout time.Duration,
) error {
	ctx, cancel := context.WithTimeoutCause(ctx, timeout, fmt.Errorf("no response within %v", timeout))
	defer cancel()
	p.Version = version.String()
	p.Node = n.Node
	p.Loopback = a.IsLocal()
	p.Interface = a.Interface

	h, err := n.launch(ctx, a, program, p)

	// A dropped ssh connection or a killed agent may not happen again, so these get one more attempt.
	// Any other exit is a diagnosis, such as a missing program, and would only be repeated.
	if errors.As(err, new(spawn.InterruptedError)) {
		// The first agent may have started after all. It holds the directory's lock until it sees its input end.
		backoff.Sleep(ctx, spawn.QuitTimeout)
		h, err = n.launch(ctx, a, program, p)
	}
	if err != nil {
		return err
	}

	// relaunch is set before attach starts the pings that use it. A service needs none: its agents hold nothing
	// that would be lost, and the user can run the command again.
	n.Hello = h
	n.state.Hello = h
	if p.Mode != control.ModeService {
		n.relaunch = func(ctx context.Context) error {
			ctx, cancel := context.WithTimeout(ctx, timeout)
			defer cancel()

			// If the state says to stop, the agent cleans up and exits, and must not be replaced again.
			n.update(func() {
				p.State = n.state
				n.stopped = n.state.Stop != nil
			})
			_, err := n.launch(ctx, a, program, p)
			return err
		}
	}

	// This is the first use of the address that the agent has chosen, so a failure probably means a wrong network.
	if err := g.attach(ctx, n); err != nil {
		n.isUnattached = true
		return fmt.Errorf("connect to the agent: %w; %s", err, control.AddressRemedy)
	}
	return nil
}

// filesPerNode estimates what a coordinator holds open for each node: the launcher's input, error output and process,
// and connections to the agent, from it, and to the daemon. Idle jobs of 3 and 7 nodes held five; staging adds more.
const filesPerNode = 6

// start starts an agent and a daemon on each node of a, and waits until the cluster is ready.
func (g *group) start(
	ctx context.Context, a spawn.Allocation, program string, p control.Plan, timeout time.Duration,
) error {
	// The need depends on the kernel and on what the job does, so an estimate must not refuse it.
	if err := process.CheckOpenFileLimit(filesPerNode * len(a.Nodes)); err != nil {
		g.log.Printf("warning: %v", err)
	}

	a.Prepare(program, timeout, spawn.Owner{
		Ctx: g.ctx, Go: g.watchers.Go, Log: g.log, IsStopping: g.stopping.Load,
		IsLost: func(i int) bool { return g.nodes[i].isLost() },
	})

	// A daemon is configured with its peers' addresses, which their agents choose. So all agents must have responded
	// before the first daemon starts.
	for _, name := range a.Nodes {
		g.add(control.Hello{Node: name})
	}
	launch := func(ctx context.Context, n *node, p control.Plan) error {
		return g.launchNode(ctx, n, a, program, p, timeout)
	}
	if err := launchAgents(ctx, g.nodes, p, launch); err != nil {
		return err
	}

	// A service stays with its hosts' names, since it saves its addresses and must survive a change of them.
	if p.Mode != control.ModeService {
		if err := g.surveyHosts(ctx, a.Interface == "", timeout); err != nil {
			return err
		}
	}

	// Nothing restarts a service's daemon. If one exits just after it was ready, the waits below would last until the
	// timeout, and then blame another node. So it is watched until the end, and its exit cancels them.
	starting, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	watch := func(n *node) {
		// Only the agent's own response shows that the daemon has exited. Other errors mean that the agent is
		// unreachable, or that the start is over.
		_, err := retryCall(starting, n, control.MethodWatch, control.None{})
		if errors.As(err, new(control.RefusedError)) {
			fail(fmt.Errorf("%s did not start: %w", n.Node, err))
		}
	}

	var mu sync.Mutex
	startDaemon := func(ctx context.Context, n *node) error {
		// The agent's timeout must expire first, since its error includes the daemon's log.
		ctx, cancel := context.WithTimeout(ctx, timeout+requestTimeout)
		defer cancel()

		// This is recorded first, so that an agent that is relaunched from now on starts the daemon by itself.
		n.update(func() { n.state.Peers = g.listServers() })
		r := control.StartRequest{Addr: n.RPC, Peers: g.listServers(), Timeout: timeout}
		reply, err := awaitCall(ctx, n, control.MethodStart, timeout, r)
		if err != nil {
			return err
		}

		// Such a daemon may have been removed from the cluster, and awaitCluster must then not wait for it.
		if reply.WasRunning {
			mu.Lock()
			g.wereRunning = append(g.wereRunning, reply.ID)
			mu.Unlock()
		}
		if p.Mode == control.ModeService {
			g.watchers.Go(func() { watch(n) })
		}
		return nil
	}
	var err error
	for _, batch := range splitStart(g.nodes, a.IsLocal()) {
		err = startAll(starting, batch, startDaemon)
		if err != nil {
			break
		}
	}
	if err == nil {
		// A new job also waits until all nodes have their share of the placement groups, or its first writes would go
		// to those that joined first. A cluster that has data could take hours to get there.
		err = g.awaitCluster(starting, p.Mode == control.ModeJob, timeout)
	}

	// If a daemon's exit has canceled the start, report that exit and not the cancellation.
	if ctx.Err() == nil && starting.Err() != nil {
		return context.Cause(starting)
	}
	return err
}

// splitStart returns the batches in which the daemons start, each when the previous batch has joined.
//
// If all nodes share one host, those that wait for the cluster take CPU time from the seeds that are creating it, so
// the seeds go first. Further batches would be slower, since the later ones compete with the metrics of the earlier.
func splitStart(nodes []*node, isLocal bool) [][]*node {
	if !isLocal {
		return [][]*node{nodes}
	}

	var first, rest []*node
	for i, n := range nodes {
		// Any former member may be needed for a quorum, and one that returned late would be marked as down.
		if i < config.MaxSeeds || !n.IsNew {
			first = append(first, n)
		} else {
			rest = append(rest, n)
		}
	}
	return [][]*node{first, rest}
}

// awaitCluster connects to the cluster, and calls [localcluster.WaitUp].
func (g *group) awaitCluster(ctx context.Context, balanced bool, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for err := g.connect(ctx); err != nil; err = g.connect(ctx) {
		if !backoff.Sleep(ctx, timing.PollInterval) {
			return err
		}
	}

	// A running daemon that has just been removed from the cluster may still report that it is ready. Only the leader's
	// list shows that it will never be up.
	return localcluster.WaitUp(ctx, g.client, len(g.nodes), balanced, g.wereRunning...)
}

// startAll calls f for all nodes in parallel. The first error cancels the others.
func startAll(ctx context.Context, nodes []*node, f func(context.Context, *node) error) error {
	calls, callCtx := errgroup.WithContext(ctx)
	for _, n := range nodes {
		calls.Go(func() error {
			if err := f(callCtx, n); err != nil {
				return fmt.Errorf("%s did not start: %w", n.Node, err)
			}
			return nil
		})
	}
	err := calls.Wait()

	// If the caller has canceled, the node that happened to notice first is not to blame.
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return err
}

// visitAll calls f for all nodes in parallel, with a timeout, and joins the errors.
func visitAll(nodes []*node, timeout time.Duration, f func(context.Context, *node) error) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	errs := make([]error, len(nodes))
	var wg sync.WaitGroup
	for i, n := range nodes {
		wg.Go(func() {
			if err := f(ctx, n); err != nil {
				errs[i] = fmt.Errorf("%s: %w", n.Node, err)
			}
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}

// broadcast sends a request to all nodes that are not lost.
func broadcast[In, Out any](g *group, m control.Method[In, Out], in In) error {
	return visitAll(g.listReachable(), requestTimeout, func(ctx context.Context, n *node) error {
		_, err := retryCall(ctx, n, m, in)
		return err
	})
}

func (g *group) listReachable() []*node {
	return slices.DeleteFunc(slices.Clone(g.nodes), (*node).isLost)
}

func (g *group) listServers() (addrs []string) {
	for _, n := range g.nodes {
		addrs = append(addrs, n.RPC)
	}
	return addrs
}

func (g *group) connect(ctx context.Context) (err error) {
	g.client, err = g.dial(ctx)
	return err
}

// dial returns a new client of the cluster, whose calls fail at once if watchQuorum gives up that cluster.
func (g *group) dial(ctx context.Context) (*client.FS, error) {
	fsys, err := control.DialCluster(ctx, g.listServers(), g.clientAuth)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(g.usable, volume.Unwrap(fsys).Abort)
	return fsys, nil
}

// arm tells the agents that the command starts, and how to stage out without this process. t may be nil.
func (g *group) arm(t *control.Takeover) error {
	return visitAll(g.nodes, requestTimeout, func(ctx context.Context, n *node) error {
		n.update(func() { n.state.Takeover = t })
		_, err := retryCall(ctx, n, control.MethodArm, t)
		return err
	})
}

func disarm(ctx context.Context, n *node) error {
	n.update(func() { n.state.Takeover = nil })
	_, err := retryCall(ctx, n, control.MethodArm, nil)
	return err
}

// stop stops all mounts and daemons, and removes the data unless keep is set. A node that it cannot reach cleans up
// when it finds the job gone.
func (g *group) stop(keep bool) error {
	// The first round does what needs all nodes to be still running. Its errors are ignored and its time is short,
	// since a dead node must not keep the others from cleaning up.
	var released sync.WaitGroup

	// This process's own client ends its session too, concurrently so that the two timeouts do not add up.
	released.Go(g.disconnect)
	_ = visitAll(g.nodes, control.ReleaseTimeout, func(ctx context.Context, n *node) (err error) {
		// With keep, the clients end their sessions while there is a quorum. A salvaged cluster would otherwise wait
		// for them to expire.
		//
		// Without it, all agents are disarmed before any removes its data. If this process died between two
		// removals, an armed agent would otherwise take over and stage out from what is left.
		if keep {
			_, err = retryCall(ctx, n, control.MethodRelease, control.None{})
		} else {
			err = disarm(ctx, n)
		}
		return err
	})
	released.Wait()

	// In the second round agents exit, which the pings must not report as faults.
	g.stopping.Store(true)
	return visitAll(g.nodes, requestTimeout, func(ctx context.Context, n *node) error {
		r := control.StopRequest{Keep: keep, IsInterrupted: g.isInterrupted}

		// If the agent is dead or dies now, watch launches another, which sees this and only cleans up.
		n.update(func() { n.state.Stop = &r })
		_, err := retryCall(ctx, n, control.MethodStop, r)

		// An agent that has responded, even with an error, has done what it can and needs no replacement.
		if err == nil || errors.As(err, new(control.RefusedError)) {
			n.update(func() { n.stopped = true })
			return err
		}

		// An unreachable node does not fail the job, whose results no longer depend on it. The user only has to
		// know that data may be left there, unless the node never had an agent.
		// With keep, leaving the data is what was wanted.
		if !keep && n.Control != "" && !n.isUnattached {
			g.log.Printf("%s: cannot remove the job's data: %v", n.Node, err)
		}
		return nil
	})
}

func (g *group) disconnect() {
	control.CloseClient(g.client)
	g.client = nil
}

// close releases the agents and waits for their launchers.
func (g *group) close() {
	g.disconnect()
	g.stopping.Store(true)

	// The watchers end before the launchers are closed, because a relaunch replaces n.launcher.
	g.cancel()
	g.watchers.Wait()
	var wg sync.WaitGroup
	for _, n := range g.nodes {
		timeout := spawn.LauncherTimeout
		n.http.CloseIdleConnections()
		if n.isLost() {
			timeout = spawn.QuitTimeout
		}
		wg.Go(func() { n.launcher.Close(timeout) })
	}
	wg.Wait()
}
