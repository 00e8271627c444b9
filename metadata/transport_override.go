package metadata

import (
	"errors"
	"io"
	"sync"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/model/placement"
)

// overrideTransport reaches members whose address differs from the one in the Raft configuration.
// Only a leader can update the configuration, so without overrides a cluster in which all addresses
// have changed could never elect one.
type overrideTransport struct {
	Transport
	overrides sync.Map // raft.ServerID to addressOverride
	preVotes  sync.Map // its keys are the addresses to which a pre-vote request is under way
}

type addressOverride struct{ from, to raft.ServerAddress }

// OverrideAddress directs Raft traffic for member n.ID to n.Addr. The override is local to this
// node and applies until the member's address changes in the Raft configuration.
func (c *Consensus) OverrideAddress(n placement.Node) {
	for _, m := range c.servers() {
		if to := raft.ServerAddress(n.Addr); m.ID == raft.ServerID(n.ID) && m.Address != to {
			c.lease.overrideTransport.overrides.Store(m.ID, addressOverride{m.Address, to})
		}
	}
}

// resolveAddress applies any override to addr and returns it in the format of [memberAddress].
func (m *overrideTransport) resolveAddress(id raft.ServerID, addr raft.ServerAddress) raft.ServerAddress {
	if v, ok := m.overrides.Load(id); ok && v.(addressOverride).from == addr {
		addr = v.(addressOverride).to
	}
	return memberAddress(id, addr)
}

// AppendEntries implements [raft.Transport].
func (m *overrideTransport) AppendEntries(
	id raft.ServerID, addr raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	return m.Transport.AppendEntries(id, m.resolveAddress(id, addr), req, resp)
}

// RequestVote implements [raft.Transport].
func (m *overrideTransport) RequestVote(
	id raft.ServerID, addr raft.ServerAddress, req *raft.RequestVoteRequest, resp *raft.RequestVoteResponse,
) error {
	return m.Transport.RequestVote(id, m.resolveAddress(id, addr), req, resp)
}

// RequestPreVote implements [raft.WithPreVote].
func (m *overrideTransport) RequestPreVote(
	id raft.ServerID, addr raft.ServerAddress, req *raft.RequestPreVoteRequest, resp *raft.RequestPreVoteResponse,
) error {
	// A candidate asks again after each election timeout, and each concurrent request needs a new connection. Among
	// slow members, those handshakes would take all CPU time, so that no request ever completed.
	addr = m.resolveAddress(id, addr)
	if _, isPending := m.preVotes.LoadOrStore(addr, nil); isPending {
		return errPreVotePending
	}
	defer m.preVotes.Delete(addr)
	return m.Transport.RequestPreVote(id, addr, req, resp)
}

var errPreVotePending = errors.New("the member has not responded to the previous request yet")

// InstallSnapshot implements [raft.Transport].
func (m *overrideTransport) InstallSnapshot(
	id raft.ServerID, addr raft.ServerAddress, req *raft.InstallSnapshotRequest, resp *raft.InstallSnapshotResponse,
	data io.Reader,
) error {
	return m.Transport.InstallSnapshot(id, m.resolveAddress(id, addr), req, resp, data)
}

// TimeoutNow implements [raft.Transport].
func (m *overrideTransport) TimeoutNow(
	id raft.ServerID, addr raft.ServerAddress, req *raft.TimeoutNowRequest, resp *raft.TimeoutNowResponse,
) error {
	return m.Transport.TimeoutNow(id, m.resolveAddress(id, addr), req, resp)
}
