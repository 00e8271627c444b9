package agent

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/resources"
	"github.com/benchfs/benchfs/internal/base/supervisor"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/nodedir"
	"github.com/benchfs/benchfs/internal/job/localcluster"
)

// Free ports are chosen below the ephemeral range, so that no outgoing connection can take one
// between its release and the daemon's bind.
const minPort, numPorts = 10000, 10000

// daemon manages a node's benchfsd.
type daemon struct {
	plan         control.Plan
	program      string
	dir          string
	livenessPipe *os.File
	events       *eventLog
	ready        atomic.Bool // it has joined its cluster at some time
	crashed      atomic.Bool // it has ended unexpectedly at some time
	failed       atomic.Bool // it has exited, and is not restarted

	// Set by reservePorts.
	host, bindHost string
	port           int // RPC; the next one is for HTTP

	assigned atomic.Pointer[string] // the RPC address that the coordinator has settled on, once it has

	// mu guards the fields below. It is held while a process is started, so that a concurrent stop either prevents
	// the start or finds the process.
	mu       sync.Mutex
	reserved []net.Listener     // hold the ports until the daemon starts
	peers    []string           // RPC addresses of all nodes
	node     *localcluster.Node // nil until it is configured
	stopped  bool               // a late request must not start the daemon
}

// addr returns the address at which other nodes and clients reach the daemon.
func (d *daemon) addr() string {
	if d.plan.Prepared {
		return d.node.Config.Network.BindAddr
	}
	if addr := d.assigned.Load(); addr != nil {
		return *addr
	}
	return localcluster.JoinPort(d.host, d.port)
}

// isNew reports whether no daemon has used the node's data directory yet.
func (d *daemon) isNew() bool {
	data := filepath.Join(d.dir, nodedir.DataName)
	if d.plan.Prepared {
		data = d.dir
	}
	_, err := os.Stat(filepath.Join(data, "identity.json"))
	return errors.Is(err, fs.ErrNotExist)
}

func (d *daemon) httpAddr() string {
	if d.plan.Prepared {
		return d.node.Config.Metrics.HTTPAddr
	}
	return localcluster.JoinPort(d.host, d.port+1)
}

// reservePorts chooses the daemon's address. A service keeps the one it has, and so does a relaunched agent.
func (d *daemon) reservePorts() (err error) {
	// This is needed even if the daemon has an address already, because the agent's own server uses the host too.
	d.host, d.bindHost, err = chooseHost(d.plan)
	if err != nil {
		return err
	}

	// A node that exists is known to its peers by its address, so it gets no new one. Its daemon may be running on
	// those ports, so they are not bound here either.
	if d.plan.Prepared {
		d.node, err = localcluster.OpenNode(d.dir)
		return err
	}
	if d.plan.Mode == control.ModeService {
		// Only a missing configuration makes a service's node a new one.
		if err := d.openService(); !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}

	// This agent succeeds one that has already announced the daemon's address. The first agent of a salvaged job
	// does not, and takes new ports below, since all nodes of that job are configured again.
	if addr := d.plan.State.Hello.RPC; addr != "" {
		d.host, d.port, err = localcluster.SplitPort(addr)
		return err
	}

	// A new node's address is sent to all others before its daemon starts, so the kernel cannot choose the port
	// then. Listening on it meanwhile keeps other agents on this host from choosing the same.
	// A port that the user has chosen is not replaced if it is taken.
	if d.plan.Port != 0 {
		return d.listen(d.plan.Port)
	}

	// Random choices keep concurrent agents from contending for the same ports, and even ones keep their pairs from
	// overlapping. The number of attempts is arbitrary; they all fail only if the range is nearly full.
	const attempts = 100
	for range attempts {
		if err = d.listen(minPort + 2*rand.IntN(numPorts/2)); !errors.Is(err, syscall.EADDRINUSE) {
			break
		}
	}
	return err
}

func (d *daemon) openService() (err error) {
	d.node, err = localcluster.OpenNode(filepath.Join(d.dir, nodedir.DataName))
	if err != nil {
		return err
	}
	d.host, d.port, err = localcluster.SplitPort(d.node.Config.Network.AdvertiseAddr)
	if err != nil {
		return fmt.Errorf("network.advertise_addr: %w", err)
	}

	// The agent is reached at the node's saved address, which this run's flags may not select. Listening where the
	// daemon does covers that address, without exposing the agent on networks that the user has excluded.
	d.bindHost, _, err = net.SplitHostPort(d.node.Config.Network.BindAddr)
	if err != nil {
		return fmt.Errorf("network.bind_addr: %w", err)
	}
	return nil
}

func (d *daemon) listen(port int) error {
	for i := range 2 {
		l, err := net.Listen("tcp", localcluster.JoinPort(d.bindHost, port+i))
		if err != nil {
			d.releasePorts()
			return err
		}
		d.reserved = append(d.reserved, l)
	}
	d.port = port
	return nil
}

func (d *daemon) releasePorts() {
	for _, l := range d.reserved {
		_ = l.Close()
	}
	d.reserved = nil
}

// start starts the daemon and waits until it has joined the cluster.
func (d *daemon) start(ctx context.Context, r control.StartRequest) (control.StartReply, error) {
	if err := d.spawn(r.Peers); err != nil {
		return control.StartReply{}, err
	}
	ctx, cancel := context.WithTimeout(ctx, r.Timeout)
	defer cancel()

	// A daemon that was already running may have been removed from its cluster by another user, which leaves no mark
	// in its directory. It will never be ready, and must not keep the others from being restarted.
	wasRunning := d.plan.Mode == control.ModeService && d.getChild() == nil
	err := d.node.WaitReady(ctx, d.httpAddr(), wasRunning, d.isAlive)
	if err != nil {
		if ctx.Err() != nil {
			err = fmt.Errorf("daemon not ready within %v: %w", r.Timeout, err)
		}
		return control.StartReply{}, localcluster.WithLog(d.getChild().ExplainFullDisk(err), d.node.LogFile())
	}
	d.ready.Store(true)
	return control.StartReply{ID: d.node.ID(), WasRunning: wasRunning}, nil
}

// isAlive reports whether the daemon is running, or is about to be restarted.
func (d *daemon) isAlive() bool {
	if d.plan.Mode == control.ModeService {
		return d.node.Running()
	}
	return !d.failed.Load()
}

// watch returns an error when a daemon that start has found ready is gone, or nil when ctx ends.
func (d *daemon) watch(ctx context.Context) error {
	// Only a daemon that was running already is polled. The polls of 64 agents take a seventh of a CPU.
	if child := d.getChild(); child != nil {
		select {
		case <-child.Exited():
		case <-ctx.Done():
			return nil
		}
	}
	for d.isAlive() {
		if !backoff.Sleep(ctx, timing.PollInterval) {
			return nil
		}
	}
	return localcluster.WithLog(d.getChild().ExplainFullDisk(localcluster.ErrExited), d.node.LogFile())
}

// spawn starts the daemon, unless this agent or its predecessor has.
func (d *daemon) spawn(peers []string) (err error) {
	d.mu.Lock()
	defer d.mu.Unlock()

	// A request that the coordinator has given up on can arrive after its request to stop, and would leave a daemon
	// that nothing ends. A retried request must not start a second one.
	if d.stopped {
		return errStopped
	}
	if d.node != nil && d.node.Child != nil {
		return nil
	}

	// d.node is already set if the node belongs to an existing service, or a predecessor has configured it.
	if d.node == nil {
		d.node, err = d.configure(peers)
		if err != nil {
			return err
		}
	}

	// An existing node keeps its file. The user must not believe that a requested transport applies when it does
	// not, since only one of them encrypts file data.
	has := d.node.Config.Network.Transport
	if s := d.plan.Settings; s != nil && s.IsSet(&s.Network.Transport) && s.Network.Transport != has {
		return fmt.Errorf("the node has the transport %s: to change that, run 'benchfs down' and set "+
			"network.transport in %s", has, d.node.ConfigFile())
	}

	// The ports are released as late as possible, since another process can take them until the daemon listens.
	d.releasePorts()
	d.peers = peers

	// The registration lets this user's clients find the secret by a server's address. A prepared cluster's plan
	// has no SecretFile to register.
	if !d.plan.Prepared {
		// The error is ignored, because the registration only serves shells outside the job. The job's own commands
		// have the secret in their environment.
		_ = auth.Register(peers, auth.Files{Secret: d.plan.SecretFile})
	}

	// A service's daemon must outlive this agent, and so gets neither a liveness pipe nor a supervisor.
	if d.plan.Mode == control.ModeService {
		return d.node.EnsureRunning(d.program)
	}
	if err := d.node.Start(d.program, d.livenessPipe); err != nil {
		return err
	}
	go d.supervise(d.node.Child)
	return nil
}

// adopt takes over the daemon that a predecessor has configured, if it runs.
func (d *daemon) adopt(peers []string) {
	node, err := localcluster.OpenNode(filepath.Join(d.dir, nodedir.DataName))

	// Each run has its own secret. A file with another one is left from the job that this one salvages, and has that
	// job's addresses, so spawn must write it again.
	if err != nil || node.Config.Network.SecretFile != d.plan.SecretFile {
		return
	}
	d.node = node
	d.peers = peers
	d.ready.Store(true)
	node.Child = localcluster.Adopt("--supervised", node.ConfigFile())
	if node.Child != nil {
		go d.supervise(node.Child)
	}
}

// daemonRestarts is the restart policy of a daemon. Its ten delays add up to 100 s, which outlasts a passing shortage
// of memory. It gives up then, so that the job's output shows the daemon's log instead of one more restart.
var daemonRestarts = supervisor.Policy{
	MinDelay: 100 * time.Millisecond, MaxDelay: time.Minute, StableAfter: time.Minute, MaxRestarts: 10,
}

// supervise restarts a job's daemon whenever it exits. child is its current process.
func (d *daemon) supervise(child *localcluster.Child) {
	defer d.failed.Store(true)

	// The flag d.stopped ends the supervision, and not a context. restart tests it under the same lock as retire sets
	// it, so no process can start after retire has returned the last one.
	run := func() (err error) {
		if child == nil {
			child, err = d.restart()
			if child == nil {
				return err
			}
		}

		// This blocks until the daemon exits. A stopped daemon would neither serve nor be restarted, so it is
		// continued.
		limitPauses(context.Background(), child.Process.Pid, child.Exited())
		err = child.ExplainFullDisk(child.Wait())
		child = nil

		// A daemon that exits with an error before it was ever ready has a bad setting or disk. Restarts would only
		// delay the report, which start makes once it sees d.failed. One that a signal has killed gets another chance.
		exit, _ := errors.AsType[*exec.ExitError](err)

		// The status of an adopted daemon is unknown, so exit is nil for it, and it is restarted.
		cannotStart := !d.ready.Load() && exit != nil && exit.Exited()
		if cannotStart || d.isStopped() {
			return nil
		}

		// Nothing has asked the daemon to stop, so even a clean exit needs a restart, and nil would end the
		// supervision.
		if err == nil {
			return errors.New("exit status 0")
		}
		return err
	}
	err := daemonRestarts.Run(context.Background(), run, func(err error, _ time.Duration) {
		d.crashed.Store(true)
		d.events.add(fmt.Sprintf("daemon ended unexpectedly (%v); restarting it. Its log is %s", err, d.node.LogFile()))
	})
	if err != nil {
		err = fmt.Errorf("daemon ended unexpectedly (%w); giving up after %d restarts", err, daemonRestarts.MaxRestarts)
		d.events.add(localcluster.WithLog(err, d.node.LogFile()).Error())
	}
}

// checkRejoined fails unless a daemon that has crashed serves its cluster again within
// [timing.InspectTimeout]. That is all the time that the daemon gets if the job's grace period is already over.
func (d *daemon) checkRejoined(ctx context.Context) error {
	d.mu.Lock()
	node := d.node
	d.mu.Unlock()

	// An agent that succeeds another may have failed to configure the daemon, which it has reported.
	if node == nil {
		return errNotBack
	}

	ctx, cancel := context.WithTimeout(ctx, timing.InspectTimeout)
	defer cancel()
	if err := node.WaitReady(ctx, d.httpAddr(), false, d.isAlive); err != nil {
		// The job's directories are about to be removed, and this log is the only trace of the cause.
		return localcluster.WithLog(fmt.Errorf("%w (%v)", errNotBack, err), node.LogFile())
	}
	return nil
}

var errNotBack = errors.New("its daemon has not come back after a crash")

// restart returns neither a process nor an error if the node is stopping.
func (d *daemon) restart() (*localcluster.Child, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.stopped {
		return nil, nil
	}
	if err := d.node.Start(d.program, d.livenessPipe); err != nil {
		return nil, err
	}
	return d.node.Child, nil
}

func (d *daemon) isStopped() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.stopped
}

// getChild returns the latest process, or nil.
func (d *daemon) getChild() *localcluster.Child {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.node == nil {
		return nil
	}
	return d.node.Child
}

var errStopped = errors.New("the node is stopping")

// configure writes the daemon's configuration file.
func (d *daemon) configure(peers []string) (*localcluster.Node, error) {
	// A salvaged node keeps the settings under which its data was written. A new one reads an empty file, because an
	// empty path would select any benchfs.toml in the working directory.
	base := os.DevNull
	if d.plan.Mode == control.ModeSalvage {
		base = filepath.Join(d.dir, nodedir.DataName+".toml")
	}

	// The environment is left out, because the user's variables have arrived in the plan's Settings.
	cfg, err := config.Load(base, nil)
	if err != nil {
		return nil, err
	}

	// A mount loses its queued changes with its session, so that must outlast an outage. The user's settings come
	// afterwards, and can override this.
	// A service keeps the default: its Outage is not the user's choice, and only limits the life of its agent.
	if d.plan.Mode != control.ModeService {
		cfg.Cluster.SessionTimeout = config.Duration(d.plan.Outage.Round(time.Second))
	}

	if d.plan.Mode == control.ModeJob {
		cfg.Cache.ChunkCacheMB = int(resources.Divide(resources.Memory()).ReadCache >> 20)
	}
	if d.plan.Drains {
		cfg.Storage.ReserveSpace = true
	}
	cfg.Apply(d.plan.Settings)

	// These come last, because a salvaged node's file has the ports, peers and secret of the earlier run.
	cfg.Node.NodeID = d.plan.Node
	cfg.Node.DataDir = filepath.Join(d.dir, nodedir.DataName)
	cfg.Storage.Dirs = nodedir.ListTargets(d.dir)
	cfg.Network.BindAddr = localcluster.JoinPort(d.bindHost, d.port)
	cfg.Metrics.HTTPAddr = localcluster.JoinPort(d.bindHost, d.port+1)
	cfg.Network.AdvertiseAddr = d.addr()
	cfg.Network.SecretFile = d.plan.SecretFile
	cfg.Network.Peers = localcluster.ChooseSeeds(peers)
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	return localcluster.CreateNode(cfg)
}

// retire ends the restarts of a job's daemon, and returns its process if that runs.
func (d *daemon) retire() *localcluster.Child {
	d.mu.Lock()
	defer d.mu.Unlock()

	// If this fails, the next registration prunes the entries.
	_ = auth.Unregister(d.peers, auth.Files{Secret: d.plan.SecretFile})
	d.stopped = true
	if d.node == nil || d.node.Child == nil || !d.node.Child.Running() {
		return nil
	}
	return d.node.Child
}

func (d *daemon) stopService(onlyIfStarted bool) (outcome string, err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.stopped = true
	if d.node == nil || onlyIfStarted && d.node.Child == nil {
		return localcluster.NotRunning, nil
	}
	return d.node.Stop()
}

// listServers returns the daemons' addresses, this node's first.
func (d *daemon) listServers() []string {
	d.mu.Lock()
	defer d.mu.Unlock()
	others := slices.DeleteFunc(slices.Clone(d.peers), func(p string) bool { return p == d.addr() })
	return append([]string{d.addr()}, others...)
}
