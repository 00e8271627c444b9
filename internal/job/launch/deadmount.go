package launch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/job/drain/round"
	"github.com/benchfs/benchfs/internal/job/launch/control"
)

// recordMountEnd takes the outcome of a request for the result of [mount.explainEnd].
func (g *group) recordMountEnd(n *node, reason string, err error) {
	n.mu.Lock()
	defer n.mu.Unlock()

	// A refusal shows that the agent is gone, and there may never be another to report what that means. That does
	// not apply after a takeover, when n.state is empty: the previous coordinator may have finalized and stopped the
	// node.
	if errors.Is(err, syscall.ECONNREFUSED) && n.state.Mount.Point != "" {
		reason = control.AgentDied
	}
	if reason == "" || n.mountEnd != "" {
		return
	}
	n.mountEnd = reason
	g.failMounts(fmt.Errorf("%s: %s", n.Node, reason))
}

// checkMounts returns an error if a mount has ended before this call, as far as the reachable agents know.
func (g *group) checkMounts() error {
	// Calls on a silent node wait instead of failing, so its programs cannot have skipped any output.
	_ = visitAll(g.nodes, control.PingTimeout, func(ctx context.Context, n *node) error {
		// The first attempt may find a connection of a dead agent, and only the next one is refused.
		for n.HasMount && g.mounts.Err() == nil {
			reply, err := call(ctx, n, control.MethodCheck, control.None{})
			g.recordMountEnd(n, reply.End, err)
			if err == nil {
				n.update(func() { n.pageReports = reply.PageReports })
			}
			if err == nil || errors.Is(err, errNodeLost) || !backoff.Sleep(ctx, timing.PollInterval) {
				break
			}
		}
		return nil
	})
	return context.Cause(g.mounts)
}

// checkSnapshot follows a snapshot of the drain. It fails if that may lack changes without listing their files.
func (g *group) checkSnapshot() (err error) {
	if err := g.checkMounts(); err != nil {
		return err
	}

	// During an outage, msync fails before the leader has heard of the loss. A report that has ended by now may still
	// have followed the snapshot, so only those that had ended at the previous check are certain to be in it.
	for _, n := range g.nodes {
		n.update(func() {
			switch reports := n.pageReports; {
			case reports.Begun > reports.Ended:
				err = fmt.Errorf("%s: its mount has lost mapped pages, and has yet to report their files", n.Node)
			case reports.Begun > n.knownReports:
				err = cmp.Or(err, round.ErrRetry)
			}
			n.knownReports = n.pageReports.Ended
		})
	}
	return err
}
