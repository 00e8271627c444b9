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
// So this transport reports a failure only once the follower is back, and Raft never counts a second one. It sees only
// a late error, so safety does not depend on this. etcd's Raft likewise resumes at the response to a heartbeat.
type pacedTransport struct {
	Transport

	// isReplicating reports whether this node is still the leader of term, and id is still a member.
	isReplicating func(term uint64, id raft.ServerID) bool

	// changed is broadcast after each heartbeat, successful or not, and when the leadership ends.
	changed signal

	mu        sync.Mutex
	responses map[raft.ServerID]uint64 // the number of heartbeats to which each follower has responded
}

func newPacedTransport(t Transport, isReplicating func(term uint64, id raft.ServerID) bool) *pacedTransport {
	return &pacedTransport{Transport: t, isReplicating: isReplicating, responses: map[raft.ServerID]uint64{}}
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
	t.changed.broadcast()
	return err
}

// awaitResponse returns when follower id has responded to another heartbeat, or no longer gets the log of term.
//
// The second condition must not be missed. Raft sends a follower heartbeats for as long as this call blocks, even after
// the node has stepped down, and its shutdown waits for this call. A leadership transfer to id would wait too, but Raft
// chooses the follower with the longest log, and one commit without id rules it out.
func (t *pacedTransport) awaitResponse(term uint64, id raft.ServerID) {
	before := t.countResponses(id)
	for {
		changed := t.changed.next()
		if t.countResponses(id) > before || !t.isReplicating(term, id) {
			return
		}
		<-changed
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

// isReplicating implements the field of [pacedTransport].
func (c *Consensus) isReplicating(term uint64, id raft.ServerID) bool {
	// The list is empty until c.raft is set, so it is checked first.
	isMember := slices.ContainsFunc(c.servers(), func(s raft.Server) bool { return s.ID == id })
	return isMember && c.raft.State() == raft.Leader && c.raft.CurrentTerm() == term
}
