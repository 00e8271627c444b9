package metadata

import (
	"errors"
	"time"

	"github.com/hashicorp/raft"
	"go.uber.org/zap"
)

// stallHeartbeats is how many multiples of Config.Heartbeat a leader's log append may take.
const stallHeartbeats = 8

var errResigned = errors.New("the leader has resigned because its disk does not respond")

// watchedLog makes the leader resign if an append hangs. Raft would keep sending heartbeats, so no
// follower would start an election.
type watchedLog struct {
	raft.LogStore
	s *Service
}

// StoreLogs implements [raft.LogStore].
func (w watchedLog) StoreLogs(logs []*raft.Log) error {
	start := time.Now()
	w.s.appendStart.Store(&start)
	defer w.s.appendStart.Store(nil)
	defer time.AfterFunc(stallHeartbeats*w.s.cfg.Heartbeat, w.s.resign).Stop()
	return w.LogStore.StoreLogs(logs)
}

// IsLogHung reports whether an append to this node's log has been blocked for so long that a leader
// would resign.
func (s *Service) IsLogHung() bool {
	start := s.appendStart.Load()
	return start != nil && time.Since(*start) >= stallHeartbeats*s.cfg.Heartbeat
}

// resign ends this node's leadership without the help of Raft's main goroutine, which is blocked. The
// node sends nothing more in this term, so the others see a partition. Raft steps down once it runs
// again.
func (s *Service) resign() {
	l := s.leadership.Load()
	voters := 0
	for _, v := range s.servers() {
		if v.Suffrage == raft.Voter {
			voters++
		}
	}
	// With fewer than three voters, the others have no quorum.
	if l == nil || voters < 3 || !s.leadership.CompareAndSwap(l, nil) {
		return
	}
	s.lease.resignedTerm.Store(l.term)
	s.log.Error("metadata disk is not responding; giving up leadership", zap.String("dir", s.cfg.Dir), zap.Uint64("term", l.term))
	close(l.resigned)
	l.cancel()
}

// AppendEntriesPipeline implements [raft.Transport].
func (l *leaderLease) AppendEntriesPipeline(id raft.ServerID, addr raft.ServerAddress) (raft.AppendPipeline, error) {
	p, err := l.overrideTransport.AppendEntriesPipeline(id, addr)
	if err != nil {
		return nil, err
	}
	return resignablePipeline{p, l}, nil
}

// resignablePipeline sends nothing in a term from which the leader has resigned.
type resignablePipeline struct {
	raft.AppendPipeline
	lease *leaderLease
}

// AppendEntries implements [raft.AppendPipeline].
func (p resignablePipeline) AppendEntries(req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) (raft.AppendFuture, error) {
	if req.Term == p.lease.resignedTerm.Load() {
		return nil, errResigned
	}
	return p.AppendPipeline.AppendEntries(req, resp)
}
