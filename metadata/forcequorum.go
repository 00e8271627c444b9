package metadata

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/rpc/wire"
)

// When a majority of voters is permanently lost, an operator can force a new quorum from one
// member's state. The result is a new cluster whose ID is the old one plus a suffix, so returning
// members cannot exchange Raft messages with it. They detect that their cluster was superseded,
// set their metadata aside and rejoin.

// ErrRestart is wrapped by the error that stops the service when a recovery step must be completed
// by the next [Open].
var ErrRestart = errors.New("node restart required")

// forceQuorumFile is a marker in Dir that makes the next Open force a quorum.
const forceQuorumFile = "alone"

// ForceQuorum makes this node the only member at the next [Open], keeping its current log and
// state. If that log may be incomplete, [Disk.ReportDiscarded] will report all of the node's data.
// On success it stops the service and returns an error that wraps [ErrRestart].
func (d *Disk) ForceQuorum(incomplete bool) error {
	if incomplete {
		if err := d.RequireReport(); err != nil {
			return err
		}
	}
	reason := "forcing a new quorum from this node's metadata"
	marker := filepath.Join(d.cfg.Dir, forceQuorumFile)
	if err := vfs.WriteFile(d.cfg.FS, marker, []byte(reason+"\n"), 0o600); err != nil {
		return err
	}
	return d.replica.requestRestart(reason)
}

// MarkSuperseded stops the service because a quorum was forced without this node, and returns an
// error that wraps [ErrRestart]. The service must be reopened with [Config].Superseded set.
func (d *Disk) MarkSuperseded() error { return d.replica.requestRestart(supersededReason) }

const supersededReason = "a new quorum was forced without this node"

// Supersedes reports whether the cluster ID was derived from old by forcing a quorum.
func Supersedes(cluster, old string) bool { return old != "" && strings.HasPrefix(cluster, old+"+") }

// RaftStatus returns the voters and the last log position known to this node, so that an operator
// can choose the most up-to-date survivor for [Disk.ForceQuorum].
func (s *Service) RaftStatus() (*wire.RaftStatusReply, error) {
	r := &wire.RaftStatusReply{}
	for _, m := range s.Members() {
		if m.Voter {
			r.Voters = append(r.Voters, m.ID)
		}
	}
	last, err := s.Disk.store.LastLog()
	if err != nil {
		return nil, err
	}
	if last.Index > 0 {
		r.Index = last.Index
		r.Term = last.Term

		// The time is only for the operator to read. A snapshot records none, so below it stays 0, for unknown.
		r.LastEntryTime = last.AppendedAt.UnixNano()
		return r, nil
	}

	// The log is empty, as after a snapshot was installed. The newest snapshot then gives the position.
	all, err := s.Disk.store.Snapshots().List()
	if len(all) > 0 {
		r.Term = all[0].Term
		r.Index = all[0].Index
	}
	return r, err
}

// completeForceQuorum makes this node the only member if ForceQuorum has left its marker.
func (d *Disk) completeForceQuorum() error {
	marker := filepath.Join(d.cfg.Dir, forceQuorumFile)
	if _, err := d.cfg.FS.Stat(marker); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	m := &recoveryFSM{newFSM(d.replica.fsm.tables)} // Snapshot returns any failure
	self := raft.Server{ID: raft.ServerID(d.cfg.Node.ID), Address: raft.ServerAddress(d.cfg.Node.Addr)}
	conf := raft.Configuration{Servers: []raft.Server{self}}
	if err := raft.RecoverCluster(d.cfg.raftConfig(), m, d.store, d.store, d.store.Snapshots(), nil, conf); err != nil {
		return fmt.Errorf("force quorum: %w", err)
	}

	// The entries that this member was waiting for will never come, and it has to be able to elect itself.
	if err := d.store.SetVoteFloor(0); err != nil {
		return fmt.Errorf("force quorum: %w", err)
	}

	// The marker goes last, so that the next start repeats a recovery that a crash has interrupted.
	return d.store.RemoveMarker(marker)
}

// recoveryFSM is an fsm whose snapshot becomes the initial state of the successor cluster.
type recoveryFSM struct{ *fsm }

// Snapshot implements [raft.FSM].
func (m *recoveryFSM) Snapshot() (raft.FSMSnapshot, error) {
	st := *m.current.Load()

	// The fork records where the old history ends, so that a storage-only node can tell whether it has discarded
	// data for a later command.
	fork := wire.Fork{Cluster: st.Cluster}
	fork.Version, fork.Epoch = st.State.Position()
	st.forks = append(slices.Clip(st.forks), fork)

	// The suffix only has to differ from that of another quorum forced from the same cluster, for which a few bits
	// of the clock suffice.
	st.Cluster += fmt.Sprintf("+%x", time.Now().UnixNano()&0xffffff)
	st.State.FenceLostHistory()
	m.current.Store(&st)
	return m.fsm.Snapshot()
}
