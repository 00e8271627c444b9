package metadata

import (
	"errors"
	"time"

	"github.com/hashicorp/raft"
	"go.uber.org/zap"
)

// snapshotRetryDelay is the backoff after a failed snapshot. The usual cause is a full disk.
const snapshotRetryDelay = 10 * time.Second

// maybeScheduleSnapshot requests a snapshot once the log has outgrown both SnapshotBytes and the
// last snapshot. A restart reads the snapshot and replays the log, so neither should dominate. A
// namespace on disk does not count toward that size, but its changes in memory are limited.
func (s *Service) maybeScheduleSnapshot() {
	if s.fsm.logBytes.Load() < max(s.cfg.SnapshotBytes, s.store.Snapshots().NewestBytes()) && !s.fsm.tables.needsCheckpoint(s.fsm.current.Load().State) {
		return
	}
	select {
	case s.snapshotDue <- struct{}{}:
	default:
	}
}

// snapshotLoop takes the requested snapshots, which compacts the log, until the service stops.
func (s *Service) snapshotLoop() {
	for {
		select {
		case <-s.snapshotDue:
		case <-s.stopped:
			return
		}
		start := time.Now()
		err := s.raft.Snapshot().Error()
		if err == nil || errors.Is(err, raft.ErrNothingNewToSnapshot) || errors.Is(err, raft.ErrRaftShutdown) {
			s.metrics.snapshot.Observe(time.Since(start).Seconds())
			continue
		}
		s.log.Warn("metadata snapshot failed; retrying later", zap.Error(err))
		select {
		case <-time.After(snapshotRetryDelay):
		case <-s.stopped:
			return
		}
	}
}
