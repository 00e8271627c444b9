package launch

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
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
	"github.com/benchfs/benchfs/internal/job/drain"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/job/store"
)

// takeover is what an agent needs to stage out in place of a coordinator that was killed. Slurm kills the coordinator
// as soon as the batch script exits, and a shell exits on SIGTERM. The agents' steps live on until KillWait is over.
type takeover struct {
	Agents   []hello
	StageOut []stage.Spec
	LogFile  string // the coordinator's standard error, if that is a file
	Salvage  salvageAdvice

	AttachRequests int // see Job

	// Unseen has, by node, the indexes in StageOut of the directories that the node does not share with the
	// coordinator. It would write those results to its own disk, where the user would not look.
	Unseen map[string][]int
}

// findUnseen sets t.Unseen. stagingDirs has those of the drains to directories, in order.
func (t *takeover) findUnseen(g *group, stagingDirs []string) error {
	probes, remove := placeProbes(t.StageOut, stagingDirs)
	defer remove()
	if len(probes) == 0 {
		return nil
	}

	var mu sync.Mutex
	t.Unseen = map[string][]int{}
	return visitAll(g.nodes, requestTimeout, func(ctx context.Context, n *node) error {
		unseen, err := methodListUnseen.retry(ctx, n, probes)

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

// listUnseen returns the indexes of the probes that do not exist on this host.
func listUnseen(probes map[int]store.RawString) (unseen []int) {
	for i, name := range probes {
		if _, err := os.Lstat(string(name)); err != nil {
			unseen = append(unseen, i)
		}
	}
	return unseen
}

// selectOutputs returns the outputs that a node can save, and an error about the others if there are any.
func (t *takeover) selectOutputs(node string) (specs []stage.Spec, err error) {
	lacksDrain := false
	for i, spec := range t.StageOut {
		if !slices.Contains(t.Unseen[node], i) {
			specs = append(specs, spec)
			continue
		}
		lacksDrain = lacksDrain || spec.Drain
		cause := fmt.Errorf("%s does not share this directory with the launching host", node)
		err = errors.Join(err, spec.WrapError(cause))
	}

	// The next job resumes from all drains, so they must stay at the same snapshot. A stage-out may need released
	// files, whose only data is in the drain's directory.
	if lacksDrain {
		return nil, err
	}
	return specs, err
}

// findRank returns a node's turn to take over, from 0. Those that can save the most outputs come first. All agents
// have the same lists, which gives them an order without an election.
func (t *takeover) findRank(node string) int {
	order := slices.Clone(t.Agents)
	slices.SortStableFunc(order, func(a, b hello) int {
		ofA, _ := t.selectOutputs(a.Node)
		ofB, _ := t.selectOutputs(b.Node)
		return len(ofB) - len(ofA)
	})
	return slices.IndexFunc(order, func(h hello) bool { return h.Node == node })
}

const (
	// The first numCandidates agents try to replace a lost coordinator, takeoverDelay apart. The first node often dies
	// with the coordinator, which runs there. The delay exceeds pingTimeout, by which agents can differ in noticing the
	// loss, and all turns must fit well into the time before Slurm's SIGKILL.
	numCandidates = 3
	takeoverDelay = pingTimeout + pingInterval
	// takeoverTimeout is how long the others wait for that.
	takeoverTimeout = (numCandidates + 1) * takeoverDelay
)

// followCoordinators returns when the coordinator is gone, and so are its replacements if any are needed.
func (a *agent) followCoordinators(ctx context.Context) {
	for tried := false; ; {
		a.coordinator.awaitLoss(ctx, a.plan.Outage)

		// Unless the agent is armed, there are no results to save, and it can clean up at once.
		t := a.getState().Takeover
		if t == nil || ctx.Err() != nil {
			return
		}

		rank := t.findRank(a.plan.Node)

		// An agent that is not a candidate must keep its daemon running for the one that is, so it waits until all
		// have had their turn. A ping means that there is a new coordinator, which can be lost in its turn.
		if tried || rank >= numCandidates {
			if !a.coordinator.awaitPing(ctx, takeoverTimeout) {
				return
			}
			continue
		}

		// Candidates that started together would each win some agents, and all give up. So each leaves those before
		// it time to ping it.
		if a.coordinator.awaitPing(ctx, time.Duration(rank)*takeoverDelay) {
			continue
		}

		// Each tries only once, so that rivals cannot keep each other, and the nodes, busy forever.
		tried = true

		// awaitPing also returns false if ctx has ended. The node has then been stopped, and there is no job to
		// take over.
		if ctx.Err() != nil || t.run(a.plan, a.credentials) {
			return
		}
	}
}

// preventTakeover disarms at least half of the agents, and waits up to timeout for that. If the coordinator left while
// it is cut off from most of them, they would later stage out again without its node's data, and report results as lost
// that have arrived.
func (g *group) preventTakeover(ctx context.Context, timeout time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	var disarmed atomic.Int64
	var calls sync.WaitGroup
	defer calls.Wait()
	for _, n := range g.nodes {
		calls.Go(func() {
			if awaitDisarmed(ctx, n) && 2*int(disarmed.Add(1)) >= len(g.nodes) {
				cancel()
			}
		})
	}
	if backoff.Sleep(ctx, lostAfter) {
		g.log.Printf("stage-out has ended; waiting up to %v to notify the unreachable nodes", timeout)
	}
}

// awaitDisarmed disarms n's agent. It reports whether that has responded, or is gone, before ctx ends.
func awaitDisarmed(ctx context.Context, n *node) bool {
	for {
		// Lost nodes are tried too, since one that refuses the connection has no agent to wait for.
		callCtx, cancel := context.WithTimeout(ctx, pingTimeout)
		_, err := methodArm.post(callCtx, n, nil)
		cancel()
		if err == nil || errors.As(err, new(refusedError)) || errors.Is(err, syscall.ECONNREFUSED) {
			return true
		}
		if !backoff.Sleep(ctx, pollInterval) {
			return false
		}
	}
}

// run finishes the job as its new coordinator. If stage-out does not complete, the agents keep their data. It
// returns false if this agent should keep serving, because another coordinator is at work or a later candidate may
// succeed.
func (t *takeover) run(p plan, credentials *auth.Credentials) (done bool) {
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
	defer g.close()

	// The other agents watch this coordinator as they did the first, so that the next candidate follows if it dies.
	var err error
	g.livenessPort, err = openLivenessPort(g.ctx, p.Loopback, p.Interface)
	if err != nil {
		return false
	}
	for _, h := range t.Agents {
		g.add(h)
	}

	// Two coordinators must not stage out to the same destination, or finalize a job that is still running. An agent
	// refuses the ping while it has another, so a single refusal makes this one step back.
	err = visitAll(g.nodes, takeoverDelay+pingInterval, g.attach)

	// Other errors are those of unreachable agents, which the count below deals with.
	if errors.As(err, new(refusedError)) {
		return false
	}

	// Without a majority, this node may be the one that is cut off, or the job has ended without it. It then only
	// stops itself, and keeps its data.
	if 2*len(g.listReachable()) <= len(g.nodes) {
		return true
	}

	isRelayed := out == io.Discard && p.Host != ""
	if isRelayed {
		out = instanceLog{g}
	}
	g.log.SetOutput(out)
	g.log.Printf("'benchfs run' is gone; %s continues with stage-out. If it does not finish, %s",
		p.Node, t.Salvage.Repeat)

	// This cannot use the agent's context, which ends when g.stop reaches this very node.
	ctx := context.Background()
	s := newFinalizer(g, t.StageOut)

	// The coordinator's death has sent SIGTERM to the command, so its tasks get the grace period, as after any
	// termination.
	waitCtx, endWait := context.WithCancel(ctx)
	servers := g.listServers()
	open := sync.OnceValues(func() (*outputs, error) { return t.openOutputs(ctx, g, p) })
	served := make(chan struct{})
	var release sync.WaitGroup
	release.Go(func() {
		fsys, err := t.releaseWaiters(waitCtx, servers, g.clientAuth)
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
	s.awaitWriters(ctx, p.Grace)
	endWait()

	// The last round must not overlap one for space.
	<-served
	salvageable := true
	o, err := open()
	if err == nil {
		_, salvageable, err = s.saveResults(ctx, o)
		if _, unsaved := t.selectOutputs(p.Node); unsaved != nil {
			err = errors.Join(err, unsaved)
			salvageable = true
			o.engine.MarkSalvageable()
		}
		o.close(salvageable)
	}

	// If stage-out could not begin, the mounts must still commit their changes for a salvage run. Otherwise this only
	// retries those that have failed.
	s.finalize(ctx)

	// Closing its client can take as long as an election, so this wait comes after all that is urgent.
	release.Wait()
	if salvageable {
		err = describeIncomplete(err, t.Salvage)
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

// releaseWaiters keeps 'benchfs drain wait' from using up the grace period. It has a client of its own, since a
// cluster that is still electing a leader must not delay the wait for the other programs. It returns that, if any.
func (t *takeover) releaseWaiters(ctx context.Context, servers []string, files auth.Files) (*client.FS, error) {
	if !slices.ContainsFunc(t.StageOut, func(s stage.Spec) bool { return s.Drain }) {
		return nil, nil
	}
	fsys, err := dialCluster(ctx, servers, files)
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

// openOutputs takes over the destinations that this node can save.
func (t *takeover) openOutputs(ctx context.Context, g *group, p plan) (*outputs, error) {
	// Stage-out would succeed into a local directory of the same name, and the results would then be removed.
	specs, unsaved := t.selectOutputs(p.Node)
	if len(specs) == 0 {
		return nil, unsaved
	}
	if err := g.connect(ctx); err != nil {
		return nil, err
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
