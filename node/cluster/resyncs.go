package cluster

import (
	"context"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// pausePerChain, times the number of chains in the map, is the least time between two commits of resync reports. It is
// six to ten times what a commit costs each metadata replica in BenchmarkScaleRepair. A shorter pause would take more
// CPU time from other commands, and a longer one would delay the resyncs that wait for a slot.
const pausePerChain = time.Microsecond

// pendingReports is a request that waits for commitResyncs.
type pendingReports struct {
	reports []command.SyncReport
	result  chan error // buffered
}

func (c *Controller) handleSynced(ctx context.Context, r *command.Synced) (*wire.Empty, error) {
	if err := c.cfg.Meta.RequireLeader(); err != nil {
		return nil, err
	}
	if err := rpc.Park(ctx); err != nil {
		return nil, err
	}
	p := pendingReports{r.Reports, make(chan error, 1)}
	select {
	case c.resyncs <- p:
		return &wire.Empty{}, <-p.result
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// commitResyncs commits the waiting reports as one command, again and again until ctx is canceled.
//
// Each command makes a new cluster map. However little has changed, every metadata replica then copies and scans the
// pools, and every target looks for its chains in them. In a large cluster, a map for each report would leave no time
// for other commands.
func (c *Controller) commitResyncs(ctx context.Context) {
	for {
		var batch []pendingReports
		select {
		case p := <-c.resyncs:
			batch = append(batch, p)
		case <-ctx.Done():
			return
		}
		for hasMore := true; hasMore; {
			select {
			case p := <-c.resyncs:
				batch = append(batch, p)
			default:
				hasMore = false
			}
		}

		cmd := &command.Synced{}
		for _, p := range batch {
			cmd.Reports = append(cmd.Reports, p.reports...)
		}
		err := c.cfg.Meta.Submit(ctx, cmd)
		for _, p := range batch {
			p.result <- err
		}

		chains := 0
		for _, pool := range c.cfg.Meta.Map().Pools {
			chains += len(pool)
		}
		backoff.Sleep(ctx, time.Duration(chains)*pausePerChain)
	}
}
