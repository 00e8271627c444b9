package launch

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/job/launch/control"
)

var errReplaced = errors.New("another node has taken over this job during an outage")

// isReplaced reports whether another coordinator has taken over the job. That needs most of the nodes, so a candidate
// that has won only a few does not count as long as this coordinator still has half of them.
func (g *group) isReplaced() bool {
	return 2*len(g.listReachable()) < len(g.nodes) && slices.ContainsFunc(g.nodes, (*node).isTaken)
}

// resign takes the place of stop for a coordinator that has been replaced. The successor may need the data of the nodes
// that still serve this coordinator, so none is stopped. Instead, the pings end and the liveness port closes. To its
// agents this coordinator is then dead, and they continue as after any death: they follow the successor, or take
// over themselves if there turns out to be none.
func (g *group) resign() {
	g.log.Printf("%v; leaving the results to that node, and waiting for it", errReplaced)
	g.stopping.Store(true)
	g.stopLeading()
	g.disconnect()
}

// awaitAgents returns when no agent answers any more, or when ctx ends. It must follow resign.
func (g *group) awaitAgents(ctx context.Context) {
	for {
		var hasAnswered atomic.Bool
		_ = visitAll(g.nodes, control.LostAfter, func(callCtx context.Context, n *node) error {
			// A connection from before the outage could fail although the agent is there. The request must not be a
			// ping, which would claim the agent again.
			n.http.CloseIdleConnections()
			_, err := control.MethodEcho.Post(callCtx, n.peer(), nil)
			if err == nil || errors.As(err, new(control.RefusedError)) {
				hasAnswered.Store(true)
			}
			return nil
		})
		if !hasAnswered.Load() || !backoff.Sleep(ctx, control.PingInterval) {
			return
		}
	}
}
