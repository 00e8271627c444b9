package launch

import (
	"context"
	"errors"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/job/launch/control"
)

var errReplaced = errors.New("another node has taken over this job during an outage")

// isReplaced reports whether another coordinator has taken over the job. That needs most of the nodes, so a candidate
// that has won only a few does not count as long as this coordinator still has half of them.
func (g *group) isReplaced() bool {
	return 2*len(g.listReachable()) < len(g.nodes) && slices.ContainsFunc(g.nodes, (*node).isTaken)
}

// mustResign reports whether a coordinator has to call resign instead of stop. The arguments are results of
// [finalizer.saveResults].
func (g *group) mustResign(salvageable bool, stageErr error) bool {
	// Once the results have been left to a successor, that holds even if its agents have come back meanwhile. If all
	// has been saved here, a successor needs nothing from this coordinator's nodes.
	return errors.Is(stageErr, errReplaced) || salvageable && g.isReplaced()
}

// resign takes the place of stop for a coordinator that has been replaced. The successor may need the data of the nodes
// that still serve this coordinator, so none is stopped. Instead, the pings end and the liveness port closes. The
// agents cannot tell that from the death of this coordinator, and continue as they would after it: they follow the
// successor, or the remaining candidates try to take over.
func (g *group) resign() {
	g.log.Printf("%v; leaving the results to that node", errReplaced)
	g.stopping.Store(true)
	g.stopLeading()
	g.disconnect()
}

// awaitAgents returns when all agents have exited or are silent, or when ctx ends. An agent that has responded during
// this call may be silent for outage, and any other for [control.LostAfter]. It must follow resign.
func (g *group) awaitAgents(ctx context.Context, outage time.Duration) {
	var waits sync.WaitGroup
	for _, n := range g.nodes {
		waits.Go(func() { awaitAgent(ctx, n, outage) })
	}
	waits.Wait()
}

func awaitAgent(ctx context.Context, n *node, outage time.Duration) {
	patience := control.LostAfter
	for silence := time.Duration(0); silence < patience; {
		// The request must not be a ping, which would claim the agent again.
		start := time.Now()
		callCtx, cancel := context.WithTimeout(ctx, control.PingTimeout)
		_, err := control.MethodEcho.Post(callCtx, n.peer(), nil)
		cancel()
		if errors.Is(err, syscall.ECONNREFUSED) || !backoff.Sleep(ctx, control.PingInterval) {
			return
		}

		// The network has failed once already, and may do so again while the successor is still at work.
		if err == nil || errors.As(err, new(control.RefusedError)) {
			silence = 0
			patience = outage
			continue
		}
		n.http.CloseIdleConnections()
		silence += control.MeasureWait(start)
	}
}
