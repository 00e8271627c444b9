package metadata

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/raft"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Member is a node that holds a replica of the metadata.
type Member struct {
	Node  placement.Node // only ID and Addr are set until the node is in the cluster map
	Voter bool           // counts toward the quorum
}

const (
	voterCheckInterval  = 100 * time.Millisecond // how often the leader reviews the set of voters
	voterTimeout        = 15 * time.Second       // silence after which a voter is replaced, if possible
	maxPromotionLag     = 64                     // log entries by which a new voter may lag
	configChangeTimeout = 10 * time.Second       // maximum wait for a pending configuration change
)

func (s *Service) servers() []raft.Server {
	if !s.raftStarted() {
		return nil
	}
	return s.raft.GetConfiguration().Configuration().Servers
}

// Members returns the members of the Raft configuration, sorted by ID.
func (s *Service) Members() []Member {
	var ms []Member
	for _, v := range s.servers() {
		n, _ := s.Map().Node(placement.NodeID(v.ID))
		n.ID, n.Addr = placement.NodeID(v.ID), string(v.Address)
		ms = append(ms, Member{n, v.Suffrage == raft.Voter})
	}
	slices.SortFunc(ms, func(a, b Member) int { return cmp.Compare(a.Node.ID, b.Node.ID) })
	return ms
}

// AddMember adds n to the Raft configuration as a nonvoter, or updates a member's address. It must
// be called on the leader; the new node then calls [Service.Admit]. The leader promotes the node
// once it has caught up, if another voter is needed.
//
// lostState indicates an existing member that has lost its Raft state. It is removed and added
// again, so that it cannot vote until it has caught up.
func (s *Service) AddMember(ctx context.Context, n placement.Node, lostState bool) error {
	if _, err := s.requireLeader(ctx); err != nil {
		return err
	}
	id, addr := raft.ServerID(n.ID), raft.ServerAddress(n.Addr)
	_, joined := s.Map().Node(n.ID)
	for _, v := range s.servers() {
		switch {
		case v.ID == id && (lostState || !joined) && n.ID != s.cfg.Node.ID:
			// A member that is not in the cluster map was being removed or never finished joining.
			// The node now using its ID may lack the entries that it acknowledged.
			if err := s.RemoveMember(ctx, n.ID); err != nil {
				return err
			}
		case v.ID == id && v.Address == addr:
			return nil
		case v.ID != id && v.Address == addr:
			// Transient: that member may also have moved and not yet reported its new address.
			return wire.Busy("address %s is still in use by member %s", addr, v.ID)
		}
	}
	return s.awaitConfigChange(ctx, "add member", n.ID, s.raft.AddNonvoter(id, addr, 0, configChangeTimeout))
}

// RemoveMember removes a node from the Raft configuration. It must be called on the leader, which
// cannot remove itself.
func (s *Service) RemoveMember(ctx context.Context, id placement.NodeID) error {
	if _, err := s.requireLeader(ctx); err != nil {
		return err
	}
	if id == s.cfg.Node.ID {
		return fmt.Errorf("remove member %s: node is the metadata leader", id)
	}
	return s.awaitConfigChange(ctx, "remove member", id, s.raft.RemoveServer(raft.ServerID(id), 0, configChangeTimeout))
}

func (s *Service) awaitConfigChange(ctx context.Context, action string, id placement.NodeID, f raft.Future) error {
	if err := s.awaitFuture(ctx, f); err != nil {
		return fmt.Errorf("%s %s: %w", action, id, s.translateRaftError(err))
	}
	s.log.Info("metadata membership changed", zap.String("change", action), zap.String("node", string(id)))
	return nil
}

// manageVoters promotes and demotes members until leadership ends.
func (s *Service) manageVoters(l *leadership) {
	electedAt := time.Now()
	tick := time.NewTicker(voterCheckInterval)
	defer tick.Stop()
	for {
		if err := s.adjustVoters(l, electedAt); err != nil && l.ctx.Err() == nil {
			s.log.Warn("metadata voter change failed; retrying", zap.Error(err))
		}
		select {
		case <-tick.C:
		case <-l.ctx.Done():
			return
		}
	}
}

func (s *Service) adjustVoters(l *leadership, electedAt time.Time) error {
	var all []memberStatus
	for _, v := range s.servers() {
		p := s.lease.lastAck(v.ID)
		silence := time.Since(maxTime(p.sent, electedAt))
		self := string(v.ID) == string(s.cfg.Node.ID)
		all = append(all, memberStatus{
			Server:   v,
			self:     self,
			alive:    self || silence < voterTimeout,
			caughtUp: time.Since(p.sent) < time.Second && p.lastIndex+maxPromotionLag >= s.raft.LastIndex(),
		})
	}
	v, ok := nextVoterChange(all)
	switch {
	case !ok:
		return nil
	case v.Suffrage == raft.Voter:
		return s.awaitConfigChange(l.ctx, "demote voter", placement.NodeID(v.ID), s.raft.DemoteVoter(v.ID, 0, configChangeTimeout))
	}
	return s.awaitConfigChange(l.ctx, "promote to voter", placement.NodeID(v.ID), s.raft.AddVoter(v.ID, v.Address, 0, configChangeTimeout))
}

func maxTime(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// memberStatus is the leader's view of a member.
type memberStatus struct {
	raft.Server
	self     bool
	alive    bool // responded within voterTimeout
	caughtUp bool // responsive and at most maxPromotionLag entries behind
}

func (m memberStatus) isVoter() bool { return m.Suffrage == raft.Voter }

// nextVoterChange returns the next member to promote or demote, if any. The goal is five voters
// with five or more members, three with three or four, and otherwise all members. An unresponsive
// voter is demoted only after its replacement has been promoted.
func nextVoterChange(all []memberStatus) (memberStatus, bool) {
	want := len(all)
	if want > 2 {
		want = min((want-1)|1, 5)
	}
	voters, alive := 0, 0
	for _, m := range all {
		if m.isVoter() {
			voters++
			if m.alive {
				alive++
			}
		}
	}
	pick := func(match func(memberStatus) bool) (memberStatus, bool) {
		i := slices.IndexFunc(all, match)
		if i < 0 {
			return memberStatus{}, false
		}
		return all[i], true
	}
	if alive < want {
		if m, ok := pick(func(m memberStatus) bool { return !m.isVoter() && m.caughtUp }); ok {
			return m, true
		}
	}
	if voters <= want {
		return memberStatus{}, false
	}
	if m, ok := pick(func(m memberStatus) bool { return m.isVoter() && !m.alive }); ok {
		return m, true
	}
	return pick(func(m memberStatus) bool { return m.isVoter() && !m.self })
}
