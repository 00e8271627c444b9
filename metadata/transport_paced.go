package metadata

import (
	"slices"
	"sync"

	"github.com/hashicorp/raft"
)

// pacedTransport makes Raft retry a failed append when the follower next responds to a heartbeat.
//
// hashicorp/raft doubles its pause after each failed append, up to 10 s, and a successful heartbeat does not end that
// pause. A follower that returns from a long outage would get its log that much later, and could not serve until then.
// So this transport holds the failure until the follower is back, and a whole outage counts as one failure. Raft sees
// only a late error, so safety does not depend on this. etcd's Raft likewise resumes at the response to a heartbeat.
//
// The cost is that a single failure is retried after up to a fifth of Config.Heartbeat, instead of 10 ms. The pause
// still grows while snapshots fail, or while a follower responds to heartbeats only.
type pacedTransport struct {
	Transport

	// mayHold reports whether a failed append of that term to follower id may be held, and for how long at most.
	mayHold func(term uint64, id raft.ServerID) (until <-chan struct{}, ok bool)

	heartbeatEnded signal // broadcast after each heartbeat to any follower, successful or not

	mu        sync.Mutex
	responses map[raft.ServerID]uint64 // the number of heartbeats to which each follower has responded
}

// AppendEntries implements [raft.Transport].
func (t *pacedTransport) AppendEntries(
	id raft.ServerID, addr raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	err := t.Transport.AppendEntries(id, addr, req, resp)
	if !isHeartbeat(req) {
		if err != nil {
			t.awaitResponse(req.Term, id)
		}
		return err
	}

	// A rejection counts too. It comes from a follower with a later term, and Raft steps down for that only when an
	// append is rejected as well.
	if err == nil {
		t.mu.Lock()
		t.responses[id]++
		t.mu.Unlock()
	}
	t.heartbeatEnded.broadcast()
	return err
}

// awaitResponse returns when follower id has responded to another heartbeat, or mayHold ends the wait. Raft keeps
// sending heartbeats to id for as long as this call blocks, so mayHold is asked again and again.
func (t *pacedTransport) awaitResponse(term uint64, id raft.ServerID) {
	before := t.countResponses(id)
	for {
		heartbeatEnded := t.heartbeatEnded.next()
		until, ok := t.mayHold(term, id)
		if !ok || t.countResponses(id) > before {
			return
		}
		select {
		case <-heartbeatEnded:
		case <-until:
			return
		}
	}
}

func (t *pacedTransport) countResponses(id raft.ServerID) uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.responses[id]
}

// isHeartbeat reports whether req comes from Raft's goroutine for heartbeats, and not from the one that replicates.
func isHeartbeat(req *raft.AppendEntriesRequest) bool {
	return req.PrevLogEntry == 0 && len(req.Entries) == 0 && req.LeaderCommitIndex == 0
}

// mayHoldAppend implements mayHold of [pacedTransport].
func (c *Consensus) mayHoldAppend(term uint64, id raft.ServerID) (until <-chan struct{}, ok bool) {
	// A held append would delay Raft's shutdown. It would also keep a former leader sending heartbeats, and those
	// prevent an election.
	l := c.leadership.Load()
	if l == nil || l.term != term {
		return nil, false
	}

	// A leadership transfer may queue a request behind the held append, even after the transfer has timed out. Raft
	// refuses all commands until that request is taken.
	l.mu.Lock()
	hasTriedTransfer := l.transferring
	l.mu.Unlock()

	isMember := slices.ContainsFunc(c.servers(), func(s raft.Server) bool { return s.ID == id })
	return l.ctx.Done(), isMember && !hasTriedTransfer
}
