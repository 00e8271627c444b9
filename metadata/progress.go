package metadata

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

// replicationTimeout bounds [Service.AwaitReplication]. It is far above a healthy follower's lag, but short enough that
// the caller soon retries with a map in which a dead node is down.
const replicationTimeout = 2 * time.Second

// followerProgress tracks how far each follower's log matches the leader's, which hashicorp/raft
// does not expose.
type followerProgress struct {
	voters   func() []raft.Server
	advanced signal

	// waiters counts the running calls of awaitEntry. No follower is paused while there is one.
	waiters atomic.Int32
	awaited signal // broadcast when such a call begins, which ends the current pauses

	mu       sync.Mutex
	term     uint64
	matched  map[raft.ServerID]uint64
	pausedTo map[raft.ServerID]time.Time
}

// record notes that a follower has accepted req, and returns how long its next request should wait.
func (p *followerProgress) record(id raft.ServerID, req *raft.AppendEntriesRequest) (pause time.Duration) {
	defer p.advanced.broadcast()
	p.mu.Lock()
	defer p.mu.Unlock()
	if req.Term < p.term {
		return 0
	}
	if req.Term > p.term {
		p.term = req.Term
		p.matched = map[raft.ServerID]uint64{}
		p.pausedTo = map[raft.ServerID]time.Time{}
	}
	n := len(req.Entries)
	now := time.Now()
	p.matched[id] = max(p.matched[id], req.PrevLogEntry+uint64(n))
	// Heartbeats must be on time, and a follower that gets full requests is catching up.
	if n == 0 || n >= maxAppendEntries || p.waiters.Load() > 0 || !p.isSpareLocked(id, now) {
		return 0
	}
	p.pausedTo[id] = now.Add(sparePause)
	return sparePause
}

// isSpareLocked reports whether commits can do without follower id for now. That is so if a quorum of other voters
// is not paused and has every entry that id has.
func (p *followerProgress) isSpareLocked(id raft.ServerID, now time.Time) bool {
	voters := p.voters()
	ahead := 1 // the leader, which has no entry in matched
	for _, v := range voters {
		if v.ID != id && p.matched[v.ID] >= p.matched[id] && !now.Before(p.pausedTo[v.ID]) {
			ahead++
		}
	}
	return ahead > len(voters)/2
}

// getMatched returns the last index that follower id has accepted in term, or 0.
func (p *followerProgress) getMatched(id raft.ServerID, term uint64) uint64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.term != term {
		return 0
	}
	return p.matched[id]
}

// AwaitReplication waits until the nodes of the given targets, which must be in m, have a record of every command
// that this node, the leader, has applied. Callers may delete or truncate chunks there only afterwards.
//
// A forced quorum can undo a committed deletion, and the file would then be back with holes in place of its data.
// With the record, a node can notice that and report the data as lost. A Raft member's record is its log. A
// storage-only node stores only the version of the last command.
func (s *Service) AwaitReplication(ctx context.Context, m *placement.Map, targets []placement.TargetID) error {
	l, err := s.Raft.requireLeader(ctx)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, replicationTimeout)
	defer cancel()

	// Everything applied so far is at or below this version and this index. The version is read first, so that a
	// log which has reached the index includes it.
	mark := &wire.MarkDiscardRequest{ClusterID: s.ClusterID(), Version: s.Position().Version}
	term := s.Raft.raft.CurrentTerm()
	index := s.Raft.raft.CommitIndex()
	voters := map[placement.NodeID]bool{}

	// The leader has applied the commands, so its own log has them.
	seen := map[placement.NodeID]bool{s.cfg.Node.ID: true}
	for _, member := range s.Members() {
		voters[member.ID] = member.Voter
	}

	// Each other node is handled once, however many of the targets it has.
	var g errgroup.Group
	var marked atomic.Bool
	for _, id := range targets {
		t, _ := m.Target(id)
		if seen[t.Node] {
			continue
		}
		seen[t.Node] = true
		g.Go(func() error {
			// Only the node knows which record it keeps. A storage-only node that is added to Raft still stores
			// versions until it has switched to its own replica, and may become a voter before that. So each node
			// is asked, except a voter that has already replied that it uses its log. A nonvoter's reply is not
			// reused, since it can be removed from Raft at any time and become storage-only again.
			if _, usesLog := l.usesLog.Load(t.Node); !usesLog || !voters[t.Node] {
				reply, err := s.cfg.Remote.MarkDiscard(ctx, m.Addr(id), mark)
				if err != nil || !reply.UsesLog {
					marked.Store(true)
					return err
				}
				l.usesLog.Store(t.Node, nil)
			}
			return s.Raft.awaitEntry(ctx, t.Node, term, index)
		})
	}
	if err := g.Wait(); err != nil || !marked.Load() {
		return err
	}

	// Some node has stored only the version. If a quorum were forced from a voter that lacks it, that node could
	// not tell which files are affected, and would report all its data as lost. That is safe but drastic, so give
	// the responsive voters a moment to catch up. The leader sends itself no heartbeats, so it is not among them.
	ctx, cancel = context.WithTimeout(ctx, s.cfg.Heartbeat)
	defer cancel()
	for id, isVoter := range voters {
		if isVoter && time.Since(s.Raft.lease.lastAck(raft.ServerID(id)).sent) < s.cfg.Heartbeat {
			_ = s.Raft.awaitEntry(ctx, id, term, index) // safety does not depend on it
		}
	}
	return nil
}

// awaitEntry waits until another member has logged the entry at index.
func (c *Consensus) awaitEntry(ctx context.Context, id placement.NodeID, term, index uint64) error {
	progress := c.lease.progress
	progress.waiters.Add(1)
	defer progress.waiters.Add(-1)

	// The follower may be one whose entries thriftyTransport is holding back.
	progress.awaited.broadcast()
	for {
		advanced := progress.advanced.next()
		if progress.getMatched(raft.ServerID(id), term) >= index {
			return nil
		}
		select {
		case <-advanced:
		case <-ctx.Done():
			return fmt.Errorf("the metadata log of node %s lags: %w", id, ctx.Err())
		}
	}
}
