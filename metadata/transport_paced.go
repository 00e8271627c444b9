package metadata

import (
	"io"
	"slices"
	"sync"

	"github.com/hashicorp/raft"
)

// pacedTransport makes Raft retry a failed append or snapshot as soon as the follower can take it.
//
// hashicorp/raft doubles its pause after each such failure, up to 10 s, and a successful heartbeat does not end that
// pause. A follower that returns from a long outage would get its log that much later, and could not serve until then.
// So this transport holds the failure until the follower is back, and a whole outage counts as one failure. Raft sees
// only a late error, so safety does not depend on this. etcd's Raft likewise probes at the response to a heartbeat.
//
// The cost is that a single failure is retried after up to a fifth of Config.Heartbeat, instead of 10 ms.
type pacedTransport struct {
	Transport

	// mayHold reports whether a failure of that term with follower id may be held, and for how long at most.
	mayHold func(term uint64, id raft.ServerID) (until <-chan struct{}, ok bool)

	heartbeatEnded signal // broadcast after each heartbeat to any follower, successful or not

	answered sync.Map // raft.ServerID to its last *answeredHeartbeat
	held     sync.Map // its keys are the heldFollowers
}

// answeredHeartbeat is a heartbeat to which a follower has responded. It is immutable.
type answeredHeartbeat struct {
	addr raft.ServerAddress
	req  raft.AppendEntriesRequest
}

// heldFollower is a follower whose failure is being held. Raft sends it one request at a time in each term.
type heldFollower struct {
	term uint64
	id   raft.ServerID
}

// AppendEntries implements [raft.Transport].
func (t *pacedTransport) AppendEntries(
	id raft.ServerID, addr raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	err := t.Transport.AppendEntries(id, addr, req, resp)
	if !isHeartbeat(req) {
		if err != nil {
			t.awaitRecovery(req.Term, id)
		}
		return err
	}

	// A rejection counts too. It comes from a follower with a later term, and Raft steps down for that only when an
	// append is rejected as well.
	if err == nil {
		t.answered.Store(id, &answeredHeartbeat{addr, *req})
	}
	t.heartbeatEnded.broadcast()
	return err
}

// InstallSnapshot implements [raft.Transport].
func (t *pacedTransport) InstallSnapshot(
	id raft.ServerID, addr raft.ServerAddress, req *raft.InstallSnapshotRequest, resp *raft.InstallSnapshotResponse,
	data io.Reader,
) error {
	err := t.Transport.InstallSnapshot(id, addr, req, resp, data)
	if err != nil {
		t.awaitRecovery(req.Term, id)
	}
	return err
}

// awaitRecovery returns when follower id has responded to another heartbeat and to a probe, or mayHold ends the wait.
// Raft keeps sending heartbeats to id for as long as this call blocks, so mayHold is asked again and again.
func (t *pacedTransport) awaitRecovery(term uint64, id raft.ServerID) {
	t.held.Store(heldFollower{term, id}, nil)
	defer t.held.Delete(heldFollower{term, id})

	seen, _ := t.answered.Load(id)
	for {
		heartbeatEnded := t.heartbeatEnded.next()
		until, ok := t.mayHold(term, id)
		if !ok {
			return
		}
		if last, _ := t.answered.Load(id); last != seen {
			if t.probe(id, last.(*answeredHeartbeat)) == nil {
				return
			}
			seen = last
			continue
		}
		select {
		case <-heartbeatEnded:
		case <-until:
			return
		}
	}
}

// probe sends an empty append, which waits for the follower's disk.
//
// A follower whose disk hangs still responds to heartbeats, because those bypass Raft's main goroutine. A request with
// a PrevLogTerm does not count as one. It has the same effect, since Raft ignores that field if PrevLogEntry is 0.
// The address is the heartbeat's, because the follower may have moved since the failure.
func (t *pacedTransport) probe(id raft.ServerID, h *answeredHeartbeat) error {
	req := h.req
	req.PrevLogTerm = req.Term
	return t.Transport.AppendEntries(id, h.addr, &req, &raft.AppendEntriesResponse{})
}

// isHeld reports whether follower id has yet to recover from a failure in that term.
func (t *pacedTransport) isHeld(term uint64, id raft.ServerID) bool {
	_, held := t.held.Load(heldFollower{term, id})
	return held
}

// isHeartbeat reports whether req comes from Raft's goroutine for heartbeats, and not from the one that replicates.
func isHeartbeat(req *raft.AppendEntriesRequest) bool {
	return req.PrevLogEntry == 0 && req.PrevLogTerm == 0 && len(req.Entries) == 0 && req.LeaderCommitIndex == 0
}

// mayHoldAppend implements mayHold of [pacedTransport].
func (c *Consensus) mayHoldAppend(term uint64, id raft.ServerID) (until <-chan struct{}, ok bool) {
	// A held append would delay Raft's shutdown. It would also keep a former leader sending heartbeats, and those
	// prevent an election.
	l := c.leadership.Load()
	if l == nil || l.term != term {
		return nil, false
	}

	// A leadership transfer may queue a request behind the held append. Raft refuses all commands until that request
	// is taken.
	l.mu.Lock()
	isSuccessor := l.transfers[id] > 0
	l.mu.Unlock()

	isMember := slices.ContainsFunc(c.servers(), func(s raft.Server) bool { return s.ID == id })
	return l.ctx.Done(), isMember && !isSuccessor
}
