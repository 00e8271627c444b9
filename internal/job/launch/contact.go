package launch

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/job/launch/control"
)

const (
	// relaunchEvery is the number of refused pings from one attempt to replace an agent to the next.
	relaunchEvery = 3

	// maxRelaunches is arbitrary. It keeps a broken node from loading Slurm or sshd for the rest of the job.
	maxRelaunches = 10
)

// attach makes this process the coordinator of n's agent. ctx bounds only the wait for the first response. The
// pings continue until this coordinator resigns or closes the group, even after an error.
func (g *group) attach(ctx context.Context, n *node) error {
	err := g.ping(ctx, n)
	g.watchers.Go(func() { g.watch(n) })

	// A failed first ping is not final. The agent may have yet to notice the loss of its last coordinator, or have
	// died, in which case watch launches another. Only waiting for an unknown name is futile.
	for end := time.Now().Add(control.LostAfter); n.isLost(); {
		if errors.As(err, new(*net.DNSError)) || time.Now().After(end) || !backoff.Sleep(ctx, timing.PollInterval) {
			return err
		}
	}
	return nil
}

// ping sends one ping, logs the node's new events and marks it as reachable.
func (g *group) ping(ctx context.Context, n *node) error {
	// Two pings with the same cursor would both print its events.
	n.pinging.Lock()
	defer n.pinging.Unlock()
	r, err := control.MethodPing.Post(ctx, n.peer(), control.PingRequest{LivenessPort: g.livenessPort, Seen: n.seen})
	defer g.recordMountEnd(n, r.MountEnd, err) // after the events, which give the cause
	n.update(func() { n.pingErr = err })
	if errors.Is(err, control.ErrOtherCoordinator) {
		n.markTaken()
	}
	if err != nil {
		return err
	}
	for _, event := range r.Events {
		g.report(n, event)
	}
	g.printSourceErrors(n, r.SourceErrors, false)
	n.seen = r.Seen

	// The return is counted before the node is reachable. Otherwise retryAfterFaults could find all nodes back without
	// an event and give up, or charge the event to its next attempt.
	if n.hasServed() && n.isLost() {
		g.report(n, "node is back")
	}
	n.markReached(r)
	return nil
}

func (g *group) report(n *node, event string) {
	g.events.Add(1)
	if !g.stopping.Load() {
		g.log.Printf("%s: %s", n.Node, event)
	}
}

// watch pings an agent until this coordinator resigns or closes the group, and launches another agent if that one is
// certainly gone.
func (g *group) watch(n *node) {
	var silence time.Duration
	refusals := 0
	relaunches := 0
	for start := time.Now(); backoff.Sleep(g.leading, control.PingInterval); start = time.Now() {
		ctx, cancel := context.WithTimeout(g.leading, control.PingTimeout)
		err := g.ping(ctx, n)
		cancel()
		if err == nil {
			// relaunches is not reset, or an agent that dies soon after each start would be replaced forever.
			silence = 0
			refusals = 0
			continue
		}

		// After an outage or a new agent, all pooled connections are dead, and each would fail one more request.
		n.http.CloseIdleConnections()

		// Marking the node as lost ends the requests that wait for it. The pings continue, because it may return
		// with its data. Silence is added up per attempt, so that a suspension of this process does not count.
		silence += control.MeasureWait(start)
		if silence >= control.LostAfter && !n.isLost() {
			n.markLost()
			g.report(n, "node lost; calls that need it wait for its return")
			g.reportLostQuorum(n)
		}

		// Only a refusal shows that the host is up and the agent is not. A silent host may still have its agent,
		// and could not be reached to start another. An agent that was told to stop is meant to be gone, and a
		// successor may have told it so. relaunch is nil for a service, and in an agent that has taken over, which
		// does not know how to launch others.
		if !errors.Is(err, syscall.ECONNREFUSED) || n.relaunch == nil || n.isStopped() || g.isReplaced() {
			continue
		}

		// A relaunch can take as long as a start, so it runs beside the pings, and only one at a time.
		refusals++
		if refusals%relaunchEvery == 1 && relaunches < maxRelaunches && n.relaunching.TryLock() {
			relaunches++
			g.watchers.Go(func() {
				defer n.relaunching.Unlock()
				if err := n.relaunch(g.ctx); err != nil {
					g.report(n, "cannot start another agent: "+err.Error())
				}
			})
		}
	}
}

// recordVoters notes which nodes replicate the metadata, and reports whether a leader has responded. Once the cluster
// has lost its quorum, no leader can tell.
func (g *group) recordVoters(ctx context.Context, fsys *client.FS) bool {
	status, err := admin.New(fsys).Status(ctx)
	if err != nil {
		return false // the list only explains and shortens waits, and must not fail the start
	}

	var voters []string
	for _, n := range status.Nodes {
		if n.IsVoter() {
			voters = append(voters, n.ID)
		}
	}
	g.voters.Store(&voters)
	return true
}

// lacksQuorum reports whether half or more of the last known voters are missing. isMissing gets an index of g.nodes.
func (g *group) lacksQuorum(isMissing func(int) bool) bool {
	voters := g.voters.Load()
	if voters == nil {
		return false
	}

	missing := 0
	for i, n := range g.nodes {
		if slices.Contains(*voters, n.Node) && isMissing(i) {
			missing++
		}
	}
	return 2*missing >= len(*voters)
}

// reportLostQuorum tells the user if the loss of a node has stopped the whole file system. Calls and stage-out would
// say so only after their timeouts, and the scheduler may have killed the job by then.
func (g *group) reportLostQuorum(latest *node) {
	voters := g.voters.Load()
	if voters == nil || !slices.Contains(*voters, latest.Node) {
		return
	}
	if g.lacksQuorum(func(i int) bool { return g.nodes[i].isLost() }) {
		g.report(latest, fmt.Sprintf("no quorum of the metadata members (%s) is reachable; no results can be saved "+
			"until more than half of them are", strings.Join(*voters, ", ")))
	}
}

var errQuorumGone = errors.New("half or more of the metadata members are gone for good")

// watchQuorum gives up the cluster once its quorum cannot return. Each step of the job's end would otherwise wait for a
// leader until its own timeout, while the replacements of the lost nodes are idle. isGone reports whether the instance
// of a rank counts as gone. refresh must update g.voters if a leader responds, and report whether one has.
//
// Only calls to the cluster are cut short. A round that has its record is still completed at the destination, and the
// last round fails as it would have after the timeouts, so the nodes keep their data.
func (g *group) watchQuorum(isGone func(rank int) bool, refresh func(context.Context) bool) {
	g.watchers.Go(func() {
		if g.awaitQuorumGone(isGone, refresh) {
			g.log.Printf("%v; no longer waiting for the cluster", errQuorumGone)
			g.giveUp(errQuorumGone)
		}
	})
}

// awaitQuorumGone returns true when the quorum cannot return, and false if the group is stopped first.
func (g *group) awaitQuorumGone(isGone func(rank int) bool, refresh func(context.Context) bool) bool {
	// A silent node may return while its instance has a seat, and an agent may outlive its instance.
	isMissing := func(i int) bool { return isGone(i) && g.nodes[i].isLost() }
	for backoff.Sleep(g.ctx, control.PingInterval) {
		if !g.lacksQuorum(isMissing) {
			continue
		}

		// The list may be out of date, since a leader replaces silent members by other nodes. The missing ones have
		// been silent for long enough that a quorum without them would have elected a leader by now.
		ctx, cancel := context.WithTimeout(g.ctx, control.LostAfter)
		hasLeader := refresh(ctx)
		cancel()
		if !hasLeader && g.lacksQuorum(isMissing) {
			return !g.stopping.Load()
		}
	}
	return false
}

// isWhole reports whether no node is lost.
func (g *group) isWhole() bool { return !slices.ContainsFunc(g.nodes, (*node).isLost) }

// maxAttempts bounds the attempts at a step that faults have disturbed. A node that keeps failing must not use up the
// job's time.
const maxAttempts = 3

// retryAfterFaults repeats step if it fails while some node has a fault, provided that all are back within patience.
func (g *group) retryAfterFaults(ctx context.Context, what string, patience time.Duration, step func() error) error {
	for attempt := 1; ; attempt++ {
		events := g.events.Load()
		err := step()
		if err == nil || attempt == maxAttempts {
			return err
		}

		// The error itself does not say whether a fault has caused it. So the step is retried only if a node has
		// reported an event since it began, and all are back. Anything else, such as an unreadable source, would
		// fail again.
		for end := time.Now().Add(patience); !g.isWhole() && time.Now().Before(end) && ctx.Err() == nil; {
			backoff.Sleep(ctx, control.PingInterval)
		}
		if ctx.Err() != nil || !g.isWhole() || g.events.Load() == events {
			return err
		}
		g.log.Printf("repeating %s after a node's fault", what)
	}
}

// retryWhileUnavailable repeats step for as long as it finds the cluster unavailable, up to patience after the first
// time. Daemons can be unable to reach each other although every agent answers.
func (g *group) retryWhileUnavailable(ctx context.Context, patience time.Duration, step func() error) error {
	err := step()
	for end := time.Now().Add(patience); errors.Is(err, client.ErrUnavailable) && g.isWhole(); err = step() {
		if time.Now().After(end) || !backoff.Sleep(ctx, control.PingInterval) {
			break
		}
		g.log.Print("the cluster was unavailable; trying again")
	}
	return err
}

// retryStep performs a repeatable step of the start. It retries after faults that agents report, and after those that
// only clients see, such as a partition between the daemons.
func (g *group) retryStep(ctx context.Context, what string, patience time.Duration, step func() error) error {
	return g.retryAfterFaults(ctx, what, patience, func() error { return g.retryWhileUnavailable(ctx, patience, step) })
}
