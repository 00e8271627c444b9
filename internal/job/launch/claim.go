package launch

import (
	"context"
	"errors"
	"slices"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/job/launch/control"
)

// claim is the state of a candidate's attempt to become the coordinator.
type claim int

const (
	claimOpen     claim = iota // silent agents could still make a majority
	claimWon                   // a majority of the agents serve the candidate
	claimRefused               // an agent serves another coordinator
	claimLost                  // no majority is within reach
	claimNeedless              // an agent is not armed, so no results await stage-out
)

// judgeClaim decides a claim from the error of the latest ping to each agent, in the order of the job's nodes.
func judgeClaim(pingErrs []error) claim {
	admitted := 0
	silent := 0
	for i, err := range pingErrs {
		switch {
		case err == nil:
			admitted++

		// Two coordinators must not stage out to the same destination, or finalize a job that is still running. So a
		// single refusal makes the candidate step back.
		case errors.As(err, new(control.RefusedError)):
			return claimRefused

		// Nobody restarts an agent that has exited. The first node is that of the lost coordinator, which the agents
		// have already waited for, or which the scheduler has replaced.
		case !errors.Is(err, syscall.ECONNREFUSED) && i > 0:
			silent++
		}
	}

	switch {
	case 2*admitted > len(pingErrs):
		return claimWon
	case 2*(admitted+silent) > len(pingErrs):
		return claimOpen
	}
	return claimLost
}

// seekMajority asks all agents to serve this coordinator, and waits up to patience for those that are silent. It never
// returns claimOpen.
func (g *group) seekMajority(patience time.Duration) claim {
	c := g.collectVotes(patience)

	// A coordinator that has saved the results disarms at least half of the agents before it leaves, and this candidate
	// may be among the others. Any majority includes one that knows. Without this test, the candidate would stage out
	// again from what is left of the cluster, and report results as lost that have arrived.
	//
	// An agent is also unarmed if the coordinator has died while arming them. The command has not started then, so
	// there are no results either.
	isDisarmed := func(n *node) bool { return !n.getLastPing().IsArmed }
	if c != claimRefused && slices.ContainsFunc(g.listReachable(), isDisarmed) {
		return claimNeedless
	}
	return c
}

// collectVotes does the asking and waiting of seekMajority.
func (g *group) collectVotes(patience time.Duration) claim {
	deadline := time.Now().Add(patience)

	// The pings continue after this call. Those to a slow agent may fail in other ways, and hide its refusal.
	if errors.As(visitAll(g.nodes, control.AttachTimeout, g.attach), new(control.RefusedError)) {
		return claimRefused
	}
	if c := judgeClaim(g.listPingErrs()); c != claimOpen {
		return c
	}

	for time.Now().Before(deadline) && backoff.Sleep(g.ctx, timing.PollInterval) {
		c := judgeClaim(g.listPingErrs())

		// An outage has just ended, and the pings find that out seconds apart. An agent that has yet to be asked may
		// still serve a live coordinator. The timeout allows for a ping that is already under way.
		if c == claimWon {
			// A node records only its latest error. While this round waits for a slow agent, a periodic ping to one
			// that has refused can fail in another way, and the refusal would be forgotten.
			if errors.As(visitAll(g.nodes, control.LostAfter, g.ping), new(control.RefusedError)) {
				return claimRefused
			}
			c = judgeClaim(g.listPingErrs())
		}
		if c != claimOpen {
			return c
		}
	}
	return claimLost
}

// withdraw follows a lost claim of the candidate on the node own. It tells the agents that it has reached, including
// its own, so that they do not wait for the silent nodes again. It reports whether one of them is another of the
// candidates, which may have better links, and then needs this node.
//
// The agents are not stopped, which would kill their tasks and mounts at once. Once no candidate is left, they clean up
// as after any loss of the coordinator, and keep their data.
func (g *group) withdraw(own string, candidates []control.Hello) (hasOtherCandidate bool) {
	reachable := g.listReachable()
	_ = visitAll(reachable, control.PingTimeout, func(ctx context.Context, n *node) error {
		_, err := call(ctx, n, control.MethodWithdraw, own)
		return err // that agent then only waits for longer
	})

	return slices.ContainsFunc(candidates, func(h control.Hello) bool {
		return h.Node != own && slices.ContainsFunc(reachable, func(n *node) bool { return n.Node == h.Node })
	})
}

// listPingErrs returns the argument of judgeClaim.
func (g *group) listPingErrs() []error {
	errs := make([]error, len(g.nodes))
	for i, n := range g.nodes {
		// An agent that serves this coordinator still does so after a ping has timed out.
		if n.isLost() {
			errs[i] = n.getPingErr()
		}
	}
	return errs
}
