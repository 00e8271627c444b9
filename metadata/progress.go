package metadata

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/cluster/placement"
)

// replicationTimeout bounds [Service.AwaitReplication].
const replicationTimeout = 2 * time.Second

// followerProgress tracks how far each follower's log matches the leader's, which hashicorp/raft
// does not expose.
type followerProgress struct {
	advanced signal
	mu       sync.Mutex
	term     uint64
	matched  map[raft.ServerID]uint64
}

// record notes that a follower has accepted req.
func (p *followerProgress) record(id raft.ServerID, req *raft.AppendEntriesRequest) {
	p.mu.Lock()
	if req.Term > p.term {
		p.term, p.matched = req.Term, map[raft.ServerID]uint64{}
	}
	if req.Term == p.term {
		p.matched[id] = max(p.matched[id], req.PrevLogEntry+uint64(len(req.Entries)))
	}
	p.mu.Unlock()
	p.advanced.broadcast()
}

func (p *followerProgress) hasEntry(id raft.ServerID, term, index uint64) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.term == term && p.matched[id] >= index
}

// AwaitReplication waits until the nodes of the given targets have logged every command that this
// node, the leader, has applied. Data may be discarded only after that: if a quorum is later forced
// from such a node, or without it, its log must show what has happened to its chunks.
func (s *Service) AwaitReplication(ctx context.Context, m *placement.Map, targets []placement.TargetID) error {
	if _, err := s.requireLeader(ctx); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, replicationTimeout)
	defer cancel()
	term, index, progress := s.raft.CurrentTerm(), s.raft.CommitIndex(), s.lease.progress
	for _, id := range targets {
		for t, _ := m.Target(id); t.Node != s.cfg.Node.ID; {
			advanced := progress.advanced.next()
			if progress.hasEntry(raft.ServerID(t.Node), term, index) {
				break
			}
			select {
			case <-advanced:
			case <-ctx.Done():
				return fmt.Errorf("the metadata log of node %s lags: %w", t.Node, ctx.Err())
			}
		}
	}
	return nil
}
