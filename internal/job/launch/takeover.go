package launch

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"io"
	"log"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/job/drain"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/launch/agent"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/job/store"
)

// findUnseen sets t.Unseen. stagingDirs has those of the drains to directories, in order.
func (g *group) findUnseen(t *control.Takeover, stagingDirs []string) error {
	probes, remove := placeProbes(t.StageOut, stagingDirs)
	defer remove()
	if len(probes) == 0 {
		return nil
	}

	var mu sync.Mutex
	t.Unseen = map[string][]int{}
	return visitAll(g.nodes, requestTimeout, func(ctx context.Context, n *node) error {
		unseen, err := retryCall(ctx, n, control.MethodListUnseen, probes)

		mu.Lock()
		defer mu.Unlock()
		if len(unseen) > 0 {
			t.Unseen[n.Node] = unseen
		}
		return err
	})
}

// placeProbes returns a path in or above each destination directory that only this job can have created, by the index
// of its spec. remove deletes those that were created for this purpose.
func placeProbes(specs []stage.Spec, stagingDirs []string) (probes map[int]store.RawString, remove func()) {
	probes = map[int]store.RawString{}
	var created []string
	for i, spec := range specs {
		if spec.IsS3() {
			continue
		}

		// A new file would change the mtime of a drained directory, and be restored if the job were killed now. The
		// staging directory serves instead.
		if spec.Drain {
			probes[i] = store.RawString(stagingDirs[0])
			stagingDirs = stagingDirs[1:]
			continue
		}

		dir := spec.External
		for _, err := os.Stat(dir); err != nil && dir != "/"; _, err = os.Stat(dir) {
			dir = filepath.Dir(dir)
		}
		name := filepath.Join(dir, ".benchfs-probe-"+rand.Text())
		_ = os.WriteFile(name, nil, 0o600) // if this fails, no agent sees the probe, and all keep the data
		probes[i] = store.RawString(name)
		created = append(created, name)
	}

	return probes, func() {
		for _, name := range created {
			_ = os.Remove(name)
		}
	}
}

// preventTakeover disarms at least half of the agents, and waits up to timeout for that. If the coordinator left while
// it is cut off from most of them, they would later stage out again without its node's data, and report results as lost
// that have arrived. isGone reports whether the instance of a rank is gone.
func (g *group) preventTakeover(ctx context.Context, timeout time.Duration, isGone func(rank int) bool) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	var disarmed atomic.Int64
	var calls sync.WaitGroup
	defer calls.Wait()
	for rank, n := range g.nodes {
		calls.Go(func() {
			isDisarmed := awaitDisarmed(ctx, n, func() bool { return isGone(rank) })
			if isDisarmed && 2*int(disarmed.Add(1)) >= len(g.nodes) {
				cancel()
			}
		})
	}
	if backoff.Sleep(ctx, control.LostAfter) {
		g.log.Printf("stage-out has ended; waiting up to %v to notify the unreachable nodes", timeout)
	}
}

// awaitDisarmed disarms n's agent. It reports whether that has succeeded, or the agent is gone, before ctx ends.
func awaitDisarmed(ctx context.Context, n *node, isInstanceGone func() bool) bool {
	for {
		// Lost nodes are tried too, since one that refuses the connection has no agent to wait for.
		callCtx, cancel := context.WithTimeout(ctx, control.PingTimeout)
		_, err := control.MethodArm.Post(callCtx, n.peer(), nil)
		cancel()
		if err == nil || errors.Is(err, syscall.ECONNREFUSED) {
			return true
		}

		// An agent that refuses the request serves a candidate, and is still armed. That candidate either steps back,
		// and the agent accepts a later attempt, or it finishes the job, for which it needs this coordinator's node.
		//
		// The scheduler has given up a silent node that it has replaced, and the replacement is waiting for this job to
		// end. That is checked only after an attempt, because an agent may outlive its instance.
		if !errors.Is(err, control.ErrOtherCoordinator) && isInstanceGone() {
			return true
		}
		if !backoff.Sleep(ctx, timing.PollInterval) {
			return false
		}
	}
}

// RunAgent is [agent.Run] for an agent that can replace its coordinator.
func RunAgent(in io.Reader, out io.Writer, self, daemonProgram string) error {
	return agent.Run(in, out, self, daemonProgram, takeOver)
}

// takeOver is the [agent.TakeOverFunc]. If stage-out does not complete, the agents keep their data.
func takeOver(t *control.Takeover, failed []string, p control.Plan, credentials *auth.Credentials) (done bool) {
	// The agent's own output went to the dead coordinator, so messages go to the job's log, if this node sees that
	// file. They are discarded until this agent has won: a failed candidate must not write to the log of a live
	// job.
	out := io.Discard

	// The file is not created, since on a node that does not share it, nobody would read it.
	if f, err := os.OpenFile(t.LogFile, os.O_WRONLY|os.O_APPEND, 0); err == nil {
		defer f.Close()
		out = f
	}
	g := newGroup(p.SecretFile, credentials, log.New(io.Discard, "benchfs: ", 0))
	g.isInterrupted = true
	defer g.close()

	// The other agents watch this coordinator as they did the first, so that the next candidate follows if it dies.
	var err error
	g.livenessPort, err = control.OpenLivenessPort(g.leading, p.Loopback, p.Interface)
	if err != nil {
		return false
	}
	for _, h := range t.Agents {
		g.add(h)
	}

	isInstance := p.HasInstance()
	switch g.seekMajority(control.ChoosePatience(p, failed)) {
	case claimRefused:
		return false
	case claimNeedless:
		// The agents that are still armed need not keep their data, or try in their turns.
		_ = visitAll(g.listReachable(), control.PingTimeout, disarm) // one that misses this keeps its data
		return true
	case claimLost:
		if isInstance {
			g.log.SetOutput(instanceLog{g})
			g.log.Printf("%s cannot continue with stage-out, because it reaches only %d of the %d nodes",
				p.Node, len(g.listReachable()), len(g.nodes))
		}
		return !g.withdraw(p.Node, t.ListCandidates(failed))
	}

	isRelayed := out == io.Discard && isInstance
	if isRelayed {
		out = instanceLog{g}
	}
	g.log.SetOutput(out)
	g.log.Printf("'benchfs run' is gone; %s continues with stage-out. If it does not finish, %s",
		p.Node, t.Salvage.Repeat)

	// The replacements of lost instances may be waiting for this job to end. No successor can tell which instances the
	// scheduler has given up, so only time can.
	if isInstance && t.Voters != nil {
		g.voters.Store(&t.Voters)
		g.watchQuorum(func(rank int) bool { return g.nodes[rank].isLostFor(control.GoneAfter) }, g.findVoters)
	}

	// This cannot use the agent's context, which ends when g.stop reaches this very node.
	ctx := context.Background()
	s := newFinalizer(g, t.StageOut)

	// The coordinator's death has sent SIGTERM to the command, so its tasks get the grace period, as after any
	// termination.
	waitCtx, endWait := context.WithCancel(g.usable)
	open := sync.OnceValues(func() (*outputs, error) { return g.takeOverOutputs(g.usable, t, p) })
	served := make(chan struct{})
	var release sync.WaitGroup
	release.Go(func() {
		fsys, err := g.releaseWaiters(waitCtx, t)
		if err != nil && waitCtx.Err() == nil {
			g.log.Printf("cannot tell 'benchfs drain wait' that the job is ending: %v", err)
		}
		if fsys != nil {
			defer fsys.Close()
			warn := func(text string) { g.log.Print(text) }
			freeSpace(waitCtx, fsys, open, drain.Options{Outage: p.Outage, Warn: warn})
		}
		close(served)
	})
	s.awaitGrace(ctx, p.Grace)
	endWait()

	// The last round must not overlap one for space.
	<-served
	salvageable := true
	o, err := open()
	hasLostDestination := errors.Is(err, publish.ErrSuperseded)
	if err == nil {
		_, salvageable, err = s.saveResults(ctx, o)
		hasLostDestination = o.isSuperseded()
		if _, unsaved := t.SelectOutputs(p.Node); unsaved != nil {
			err = errors.Join(err, unsaved)
			salvageable = true
			o.keepLocks()
		}
		o.close(salvageable)
	}

	// If stage-out could not begin, the mounts must still commit their changes for a salvage run. Otherwise this only
	// retries those that have failed.
	s.finalize(ctx)

	// Closing its client can take as long as an election, so this wait comes after all that is urgent.
	release.Wait()
	if g.mustResign(salvageable, err) {
		if !errors.Is(err, errReplaced) {
			g.log.Print(err)
		}
		g.resign()
		return false
	}
	if salvageable {
		err = describeIncomplete(err, t.Salvage, hasLostDestination)
	}

	// An agent that has stopped relays nothing.
	if isRelayed && err != nil {
		g.log.Print(err)
		err = nil
	}
	if err = errors.Join(g.stop(salvageable), err); err != nil {
		g.log.Print(err)
	}
	return true
}

// findVoters is recordVoters for a coordinator that may have no client yet.
func (g *group) findVoters(ctx context.Context) bool {
	fsys, err := control.DialCluster(ctx, g.listServers(), g.clientAuth)
	if err != nil {
		return false
	}
	defer control.CloseClient(fsys)
	return g.recordVoters(ctx, fsys)
}

// releaseWaiters keeps 'benchfs drain wait' from using up the grace period. It has a client of its own, since a
// cluster that is still electing a leader must not delay the wait for the other programs. It returns that, if any.
func (g *group) releaseWaiters(ctx context.Context, t *control.Takeover) (*client.FS, error) {
	if !slices.ContainsFunc(t.StageOut, func(s stage.Spec) bool { return s.Drain }) {
		return nil, nil
	}
	fsys, err := g.dial(ctx)
	if err != nil {
		return nil, err
	}
	return fsys, drain.ReleaseWaiters(ctx, fsys)
}

// freeSpace drains until ctx ends, if programs need that for the space of their last checkpoint.
func freeSpace(ctx context.Context, fsys *client.FS, open func() (*outputs, error), options drain.Options) {
	if !drain.AwaitShortage(ctx, fsys) {
		return
	}
	o, err := open()
	if err == nil {
		err = drain.RunSuccessor(ctx, o.g.client, o.engine, options)
	}
	if err != nil {
		options.Warn("writes get ENOSPC, since the drain cannot free any space: " + err.Error())
		drain.RefuseWriters(fsys)
	}
}

// takeOverOutputs takes over the destinations that this node can save.
func (g *group) takeOverOutputs(ctx context.Context, t *control.Takeover, p control.Plan) (*outputs, error) {
	// Stage-out would succeed into a local directory of the same name, and the results would then be removed.
	specs, unsaved := t.SelectOutputs(p.Node)
	if len(specs) == 0 {
		return nil, unsaved
	}
	if err := g.connect(ctx); err != nil {
		return nil, cmp.Or(context.Cause(ctx), err)
	}

	// This fails if the job has been requeued meanwhile, whose newer state must not be replaced by this one.
	o := &outputs{g: g, specs: specs}
	if err := o.open(ctx, p, true, 0); err != nil {
		return nil, err
	}

	// The agents' fetchers are still running, but the dead coordinator may have been the only one of a source.
	if err := o.serveReleased(ctx, t.AttachRequests); err != nil {
		g.log.Print(err)
	}

	// Only the dead coordinator knew how the command has ended, so the job counts as failed.
	o.hurry(true)
	return o, nil
}

// findLogFile returns the path of this process's standard error, or "" if it is not a regular file.
func findLogFile() string {
	if info, err := os.Stderr.Stat(); err != nil || !info.Mode().IsRegular() {
		return ""
	}
	name, _ := os.Readlink("/proc/self/fd/2") // optional
	return name
}

// instanceLog is the log of an agent that has taken over. An instance relays the output of its agent, but this node's
// may be the one that has died. So each message goes to the first node that can print it.
type instanceLog struct{ g *group }

func (l instanceLog) Write(text []byte) (int, error) {
	ctx, cancel := context.WithTimeout(context.Background(), control.PingTimeout)
	defer cancel()
	written, err := os.Stdout.Write(text)
	for _, n := range l.g.nodes[:min(len(l.g.nodes), control.NumCandidates)] {
		if err != nil {
			written, err = call(ctx, n, control.MethodPrint, text)
		}
	}
	return written, err
}
