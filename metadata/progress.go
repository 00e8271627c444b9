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

// replicationTimeout bounds [Service.AwaitReplication]. It is a judgment: far above a healthy follower's lag, but
// short enough that the caller soon retries with a map in which a dead node is down.
const replicationTimeout = 2 * time.Second

// followerProgress tracks how far each follower's log matches the leader's, which hashicorp/raft
// does not expose.
type followerProgress struct {
	voters   func() []raft.Server
	advanced signal
	waiters  atomic.Int32 // calls of awaitEntry; no follower pauses meanwhile
	awaited  signal       // broadcast when one begins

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

// isSpareLocked reports whether the leader and the other unpaused voters are a quorum that has all that id has.
func (p *followerProgress) isSpareLocked(id raft.ServerID, now time.Time) bool {
	voters := p.voters()
	ahead := 1
	for _, v := range voters {
		if v.ID != id && p.matched[v.ID] >= p.matched[id] && !now.Before(p.pausedTo[v.ID]) {
			ahead++
		}
	}
	return ahead > len(voters)/2
}

func (p *followerProgress) hasEntry(id raft.ServerID, term, index uint64) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.term == term && p.matched[id] >= index
}

// AwaitReplication waits until the nodes of the given targets have a record of every command that this
// node, the leader, has applied. Data may be discarded only after that: if a quorum is later forced
// from such a node, or without it, it must be able to tell whether its chunks have run ahead. A member's
// record is its log. A storage-only node keeps only the version of the last command.
func (s *Service) AwaitReplication(ctx context.Context, m *placement.Map, targets []placement.TargetID) error {
	l, err := s.Raft.requireLeader(ctx)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, replicationTimeout)
	defer cancel()

	// A commit needs only a quorum, so a node may lack the command for which it is about to delete chunks. If its
	// state later became the cluster's, the file would be back with holes for data. Everything applied so far is at
	// or below this position.
	mark := &wire.MarkDiscardRequest{ClusterID: s.ClusterID(), Version: s.Position().Version}
	term := s.Raft.raft.CurrentTerm()
	index := s.Raft.raft.CommitIndex()
	voters := map[placement.NodeID]bool{}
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
			// A node that does not rely on its log stores the version instead. A recruit may be promoted before it
			// switches to its log, so even a voter is asked, until it has said once that it does.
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
	// the responsive voters a moment to catch up.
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
		if progress.hasEntry(raft.ServerID(id), term, index) {
			return nil
		}
		select {
		case <-advanced:
		case <-ctx.Done():
			return fmt.Errorf("the metadata log of node %s lags: %w", id, ctx.Err())
		}
	}
}
