package metadata

import (
	"io"
	"sync"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/cluster/placement"
)

// moved is a transport to members whose addresses have changed since the cluster last had a leader, who could have noted that. When
// all have, nobody would find the others otherwise.
type moved struct {
	Transport
	moves sync.Map // a [move] by raft.ServerID
}

type move struct{ from, to raft.ServerAddress }

// Moved tells that a member answers at its node's address now. It counts until the cluster has noted another one.
func (s *Service) Moved(n placement.Node) {
	for _, m := range s.servers() {
		if to := raft.ServerAddress(n.Addr); m.ID == raft.ServerID(n.ID) && m.Address != to {
			s.lease.moved.moves.Store(m.ID, move{m.Address, to})
		}
	}
}

// now returns where to reach a member that had an address once, see [memberAt].
func (m *moved) now(id raft.ServerID, addr raft.ServerAddress) raft.ServerAddress {
	if v, ok := m.moves.Load(id); ok && v.(move).from == addr {
		addr = v.(move).to
	}
	return memberAt(id, addr)
}

// AppendEntriesPipeline implements [raft.Transport].
func (m *moved) AppendEntriesPipeline(id raft.ServerID, addr raft.ServerAddress) (raft.AppendPipeline, error) {
	return m.Transport.AppendEntriesPipeline(id, m.now(id, addr))
}

// AppendEntries implements [raft.Transport].
func (m *moved) AppendEntries(id raft.ServerID, addr raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) error {
	return m.Transport.AppendEntries(id, m.now(id, addr), req, resp)
}

// RequestVote implements [raft.Transport].
func (m *moved) RequestVote(id raft.ServerID, addr raft.ServerAddress, req *raft.RequestVoteRequest, resp *raft.RequestVoteResponse) error {
	return m.Transport.RequestVote(id, m.now(id, addr), req, resp)
}

// RequestPreVote implements [raft.WithPreVote].
func (m *moved) RequestPreVote(id raft.ServerID, addr raft.ServerAddress, req *raft.RequestPreVoteRequest, resp *raft.RequestPreVoteResponse) error {
	return m.Transport.RequestPreVote(id, m.now(id, addr), req, resp)
}

// InstallSnapshot implements [raft.Transport].
func (m *moved) InstallSnapshot(id raft.ServerID, addr raft.ServerAddress, req *raft.InstallSnapshotRequest, resp *raft.InstallSnapshotResponse, data io.Reader) error {
	return m.Transport.InstallSnapshot(id, m.now(id, addr), req, resp, data)
}

// TimeoutNow implements [raft.Transport].
func (m *moved) TimeoutNow(id raft.ServerID, addr raft.ServerAddress, req *raft.TimeoutNowRequest, resp *raft.TimeoutNowResponse) error {
	return m.Transport.TimeoutNow(id, m.now(id, addr), req, resp)
}
