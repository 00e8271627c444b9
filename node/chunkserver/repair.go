package chunkserver

import (
	"context"
	"errors"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/node/replication"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// repairInterval is the time between maintenance rounds of a target. It must far exceed a write and its commit notice,
// because a chunk that stays dirty for a round is reconciled.
const repairInterval = 500 * time.Millisecond

// repairLoop resyncs lagging replicas, repairs corrupt chunks, and deletes chunks that the target
// no longer needs, until ctx is canceled.
func (s *Server) repairLoop(ctx context.Context, t *target) error {
	var known placement.Epoch
	for next := time.Now(); ; {
		wait, cancel := context.WithDeadline(ctx, next)
		m, err := s.cfg.Meta.WaitMap(wait, known)
		cancel()

		// A new map may need a resync, which starts at once. But a stream of maps must not postpone the round below
		// for more than an interval.
		if err == nil && time.Since(next) < repairInterval {
			known = m.Epoch
			s.resync(ctx, t)
			continue
		}
		if ctx.Err() != nil || err != nil && !errors.Is(err, context.DeadlineExceeded) {
			return nil // shutting down
		}
		next = time.Now().Add(periodic.Until(repairInterval))
		t.checkMounted(s.storage.cfg.FS)
		s.repairCorrupt(ctx, t)
		if err := t.RequestReconcile(ctx); err != nil && ctx.Err() == nil {
			s.cfg.Log.Debug("cannot reconcile uncommitted chunk writes with the chain head; will retry", zap.Error(err))
		}

		// Restoring redundancy has priority over freeing space. Without a lease, our map may be too old to say
		// which chunks are strays.
		if s.resync(ctx, t) && s.cfg.Member.HasLease() {
			removed, err := t.RemoveStrays(ctx)
			if removed > 0 {
				s.cfg.Log.Info("removed chunks of migrated placement groups and deleted files",
					zap.Int("chunks", removed), zap.Error(err))
			}
		}
	}
}

// leaveLoop drops the leaving members of t's chains, until ctx is canceled. It is not part of repairLoop, because a
// resync can take hours. A member that is leaving because it is full would refuse writes for that long.
func (s *Server) leaveLoop(ctx context.Context, t *target) error {
	for ctx.Err() == nil {
		m := s.cfg.Meta.Map()
		done, err := t.ConfirmLeaving(ctx, m)
		if err != nil && ctx.Err() == nil {
			s.cfg.Log.Debug("a replica that is leaving its chains has not confirmed that; will retry", zap.Error(err))
		}
		s.reportSynced(ctx, done...)

		// Only a new map brings new work. But a request or a report may have been lost, and is then repeated.
		wait, cancel := ctx, func() {}
		if len(done) > 0 || err != nil {
			wait, cancel = context.WithTimeout(ctx, repairInterval)
		}
		_, err = s.cfg.Meta.WaitMap(wait, m.Epoch)
		cancel()
		if err != nil && !errors.Is(err, context.DeadlineExceeded) {
			break // shutting down
		}
	}
	return nil
}

// resync updates the lagging replicas in t's chains. It returns true if there were none.
func (s *Server) resync(ctx context.Context, t *target) bool {
	done, err := t.Resync(ctx)
	if err != nil && ctx.Err() == nil {
		s.cfg.Log.Info("resync incomplete; will retry", zap.Error(err))
	}
	for i := range done {
		s.cfg.Log.Info("target resync complete",
			zap.Uint32("target", uint32(done[i].Target)), zap.Int("chains", len(done[i].Chains)))
	}
	s.reportSynced(ctx, done...)
	return len(done) == 0 && err == nil
}

func (s *Server) compareChunks(ctx context.Context, r *wire.CompareChunksRequest) (*wire.CompareChunksReply, error) {
	t, err := s.enterTarget(ctx, r.Target)
	if err != nil {
		return nil, err
	}
	reply, err := t.Compare(ctx, r)
	return reply, chunkError(err)
}

// repairCorrupt requests a resync of the chains in which t has corrupt chunks.
func (s *Server) repairCorrupt(ctx context.Context, t *target) {
	chains, err := t.PrepareRepair(ctx)
	if err != nil && ctx.Err() == nil {
		s.cfg.Log.Warn("repair of corrupt chunks incomplete; will retry", zap.Error(err))
	}
	if len(chains) > 0 {
		s.cfg.Log.Warn("restoring corrupt chunks from replicas", zap.Int("chains", len(chains)))
		s.reportSynced(ctx, command.SyncReport{Target: t.ID(), Chains: chains, Stale: true})
	}
}

// reportSynced sends resync state to the leader. A lost report is regenerated in a later round.
func (s *Server) reportSynced(ctx context.Context, reports ...command.SyncReport) {
	if len(reports) == 0 {
		return
	}
	_, leader := s.cfg.Meta.Leader()
	if _, err := rpc.Call(ctx, s.cfg.RPC, leader, wire.Synced, &command.Synced{Reports: reports}); err != nil {
		s.cfg.Log.Debug("cannot report resynced or corrupt replicas to the leader; will retry", zap.Error(err))
	}
}

// lookupFiles implements [replication.Config].LookupFiles.
func (s *Server) lookupFiles(ctx context.Context, inos []posix.Ino) ([]replication.File, error) {
	states, err := s.cfg.Meta.ListDataStates(ctx, inos)
	files := make([]replication.File, len(states))
	for i, d := range states {
		files[i] = replication.File{
			Layout: d.Layout, Unlinked: d.Unlinked, Pending: d.Pending,
			Deleted: d.MinToken == deletedToken,
		}
	}
	return files, err
}
