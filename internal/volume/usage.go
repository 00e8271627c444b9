package volume

import (
	"context"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
)

// reportUsageLoop reports the usage of a client that only looks up and lists, and so has no session. It ends when
// there is a session, whose renewals take over.
func (ss *sessions) reportUsageLoop() {
	for ss.current.Load() == nil && backoff.Sleep(ss.tasks.Ctx, timing.SessionTick) {
		ss.reportUsage(ss.tasks.Ctx)
	}
}

// reportLastUsage is for a client that closes. Statistics are not worth waiting for an election.
func (ss *sessions) reportLastUsage() {
	ctx, cancel := context.WithTimeout(ss.tasks.Ctx, timing.SessionTick)
	defer cancel()
	ss.reportUsage(ctx)
}

// reportUsage sends the unreported usage to the leader, unless there is a session to do so.
func (ss *sessions) reportUsage(ctx context.Context) {
	// The last report must wait for one that is in flight, which closing the connections would cancel.
	select {
	case ss.reporting <- struct{}{}:
		defer func() { <-ss.reporting }()
	case <-ctx.Done():
		return
	}

	// A retried report holds back newer usage, so another follows it.
	for ss.current.Load() == nil && !ss.Usage.Mount.Load() && ss.Usage.HasNews() {
		report, isRetry := ss.Usage.Take(false)
		req := &wire.KeepAliveRequest{Report: report}
		if _, err := route.CallLeader(ctx, ss.Cluster, wire.KeepAlive, req); err != nil {
			return
		}
		ss.Usage.Confirm(report.Seq)
		if !isRetry {
			return
		}
	}
}
