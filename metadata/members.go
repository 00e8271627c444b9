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

// Member is a node that holds a copy of the metadata.
type Member struct {
	Node  placement.Node // only ID and Addr until the node has joined the cluster map
	Voter bool           // it counts when a majority is needed
}

const (
	memberCheck  = 100 * time.Millisecond // how often the leader looks whether others should vote
	memberGone   = 15 * time.Second       // a voter that did not answer for so long is replaced, if another node can be
	memberBehind = 64                     // log entries a node may lack and yet be given a vote
	changeStart  = 10 * time.Second       // longest wait for an earlier change of the members to end
)

func (s *Service) servers() []raft.Server {
	if !s.takesPart() {
		return nil
	}
	return s.raft.GetConfiguration().Configuration().Servers
}

// Members returns the nodes that hold the metadata, by ID.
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

// AddMember has the metadata sent to a node, which then takes part by [Service.Admit], or to the new address of a member. Only the
// leader can do so. The node gets a vote later: when it has caught up, and if one more voter is useful. A member that has forgotten what it
// knew has no vote in between.
func (s *Service) AddMember(ctx context.Context, n placement.Node, forgot bool) error {
	if _, err := s.leading(ctx); err != nil {
		return err
	}
	id, addr := raft.ServerID(n.ID), raft.ServerAddress(n.Addr)
	_, joined := s.Map().Node(n.ID)
	for _, v := range s.servers() {
		switch {
		case v.ID == id && (forgot || !joined) && n.ID != s.cfg.Node.ID:
			// When it has not joined, it was being removed, or never came: whoever comes now may know nothing of what that one acknowledged.
			if err := s.RemoveMember(ctx, n.ID); err != nil {
				return err
			}
		case v.ID == id && v.Address == addr:
			return nil
		case v.ID != id && v.Address == addr:
			return wire.Busy("address %s is still that of member %s", addr, v.ID) // which may have moved too, and tell so soon
		}
	}
	return s.reconfigured(ctx, "add member", n.ID, s.raft.AddNonvoter(id, addr, 0, changeStart))
}

// RemoveMember has the metadata sent to a node no longer. Only the leader can do so, and not for itself.
func (s *Service) RemoveMember(ctx context.Context, id placement.NodeID) error {
	if _, err := s.leading(ctx); err != nil {
		return err
	}
	if id == s.cfg.Node.ID {
		return fmt.Errorf("remove member %s: it leads the metadata", id)
	}
	return s.reconfigured(ctx, "remove member", id, s.raft.RemoveServer(raft.ServerID(id), 0, changeStart))
}

func (s *Service) reconfigured(ctx context.Context, what string, id placement.NodeID, f raft.Future) error {
	if err := s.await(ctx, f); err != nil {
		return fmt.Errorf("%s %s: %w", what, id, s.status(err))
	}
	s.log.Info("metadata members changed", zap.String("change", what), zap.String("node", string(id)))
	return nil
}

// keepVoters gives and takes votes while this node leads.
func (s *Service) keepVoters(l *leadership) {
	began := time.Now()
	tick := time.NewTicker(memberCheck)
	defer tick.Stop()
	for {
		if err := s.changeVoters(l, began); err != nil && l.ctx.Err() == nil {
			s.log.Warn("metadata voters not changed", zap.Error(err))
		}
		select {
		case <-tick.C:
		case <-l.ctx.Done():
			return
		}
	}
}

func (s *Service) changeVoters(l *leadership, began time.Time) error {
	var all []standing
	for _, v := range s.servers() {
		p := s.lease.peer(v.ID)
		heard := time.Since(later(p.sent, began))
		self := string(v.ID) == string(s.cfg.Node.ID)
		all = append(all, standing{
			Server: v,
			self:   self,
			alive:  self || heard < memberGone,
			ready:  time.Since(p.sent) < time.Second && p.last+memberBehind >= s.raft.LastIndex(),
		})
	}
	v, ok := nextVoter(all)
	switch {
	case !ok:
		return nil
	case v.Suffrage == raft.Voter:
		return s.reconfigured(l.ctx, "take vote", placement.NodeID(v.ID), s.raft.DemoteVoter(v.ID, 0, changeStart))
	}
	return s.reconfigured(l.ctx, "give vote", placement.NodeID(v.ID), s.raft.AddVoter(v.ID, v.Address, 0, changeStart))
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// standing is how the leader sees a member.
type standing struct {
	raft.Server
	self  bool
	alive bool // has answered not long ago
	ready bool // has nearly all of the log
}

func (m standing) votes() bool { return m.Suffrage == raft.Voter }

// nextVoter returns the member whose vote is to be given or taken next. Five of five or more members vote, three of three
// or four, and otherwise all. A voter that is gone is replaced before it loses its vote.
func nextVoter(all []standing) (standing, bool) {
	want := len(all)
	if want > 2 {
		want = min((want-1)|1, 5)
	}
	voters, alive := 0, 0
	for _, m := range all {
		if m.votes() {
			voters++
			if m.alive {
				alive++
			}
		}
	}
	pick := func(fits func(standing) bool) (standing, bool) {
		i := slices.IndexFunc(all, fits)
		if i < 0 {
			return standing{}, false
		}
		return all[i], true
	}
	if alive < want {
		if m, ok := pick(func(m standing) bool { return !m.votes() && m.ready }); ok {
			return m, true
		}
	}
	if voters <= want {
		return standing{}, false
	}
	if m, ok := pick(func(m standing) bool { return m.votes() && !m.alive }); ok {
		return m, true
	}
	return pick(func(m standing) bool { return m.votes() && !m.self })
}
