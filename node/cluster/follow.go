package cluster

import (
	"context"
	"errors"
	"slices"
	"sync"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// The search must take a small part of timing.NodeLease, or a node would lose its lease after each election.
const (
	// followWait bounds the leader's wait for a new map, and so the age of the other control state.
	followWait = 5 * time.Second
	// searchInterval is the time between a node's requests to a member while it looks for the leader.
	searchInterval = timing.NodeLease / 10
)

// RunFollower keeps the cluster map of a storage-only node up to date, from its join until it has a
// metadata replica or ctx is canceled.
func (m *Member) RunFollower(ctx context.Context) error {
	select {
	case <-m.following:
	case <-ctx.Done():
	}
	for ctx.Err() == nil && m.cfg.Meta.IsFollowing() {
		if _, leader := m.cfg.Meta.Leader(); leader != "" {
			poll, cancel := context.WithTimeout(ctx, followWait+timing.NodeLease)
			m.cancelPoll.Store(&cancel)
			err := m.follow(poll, leader, true)
			cancel()
			if err == nil {
				continue
			}
		}
		m.searchLeader(ctx)
	}
	return nil
}

// suspectLeader makes a storage-only node check whether another member has been elected. A hung leader
// would otherwise keep it waiting until its targets fail over.
func (m *Member) suspectLeader() { cancelStored(&m.cancelPoll) }

// follow applies the changes that the leader at addr knows of.
func (m *Member) follow(ctx context.Context, addr string, wait bool) error {
	base := m.cfg.Meta.Map()
	reply, err := m.askLeader(ctx, addr, base, wait)
	if err != nil {
		return err
	}
	m.followMu.Lock()
	defer m.followMu.Unlock()
	_, former := m.cfg.Meta.Leader()

	// Under a new map, the node deletes the chunks that have moved away, so the discard mark is raised before the
	// map takes effect.
	err = m.cfg.Meta.Follower.Follow(base, addr, reply, func(e placement.Epoch) error {
		_, err := m.discards.raise(wire.Position{Epoch: e}, !reply.Ephemeral)
		return err
	})
	if err != nil {
		m.cfg.Log.Warn("cluster map not updated; will retry", zap.Error(err))
	} else if former != addr {
		// A heartbeat may be stuck on the former leader. The next one must reach the new leader before our lease
		// ends.
		cancelStored(&m.cancelHeartbeat)
	}
	return err
}

func (m *Member) askLeader(ctx context.Context, addr string, base *placement.Map, wait bool,
) (*wire.FollowReply, error) {
	self := m.cfg.Identity
	r := &wire.FollowRequest{ClusterID: self.ClusterID(), Node: self.Self().ID, Base: base.Epoch, Wait: wait}
	return rpc.Call(ctx, m.cfg.RPC, addr, wire.Follow, r)
}

// searchLeader asks all members, and those that they redirect to, until one responds as the leader. If
// none does for the duration of a lease, the node no longer has a leader.
func (m *Member) searchLeader(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, timing.NodeLease)
	defer cancel()

	// Haste serves only to keep the lease. Once a whole search has failed, it would take CPU time from the election.
	// Each member is then asked once per search, at evenly spaced times, and any of them can name the new leader.
	_, leader := m.cfg.Meta.Leader()
	isUrgent := leader != ""

	// Members are asked in parallel, since the former leader may hang for longer than our lease lasts.
	var wg sync.WaitGroup
	members := m.cfg.Meta.Members()
	for i, member := range members {
		wg.Go(func() {
			if !isUrgent {
				backoff.Sleep(ctx, timing.NodeLease*time.Duration(i)/time.Duration(len(members)))
			}
			for ctx.Err() == nil {
				err := m.follow(ctx, member.Addr, false)
				// The leader may be a new member. An urgent search is asking the others anyway, which may hang.
				st, ok := errors.AsType[*wire.Status](err)
				isRedirected := func(o wire.Member) bool { return o.Addr == st.Addr }
				if ok && st.Addr != "" && (!isUrgent || !slices.ContainsFunc(members, isRedirected)) {
					err = m.follow(ctx, st.Addr, false)
				}
				if err == nil {
					cancel()
				}
				if !isUrgent {
					return
				}
				backoff.Sleep(ctx, searchInterval)
			}
		})
	}

	// If no member is known, nothing was started, and this alone makes the search last until its deadline.
	<-ctx.Done()
	wg.Wait()

	// Success cancels ctx, so only the deadline means failure. A valid lease shows that heartbeats still reach a
	// leader, which we then keep.
	if ctx.Err() == context.DeadlineExceeded && !m.HasLease() {
		m.cfg.Meta.Follower.ForgetLeader()
	}
}

// sweepRounds is the most rounds that rediscovery takes to ask every peer. With more, a node would be slow to find the
// only peer that knows the leader.
const sweepRounds = 16

// peersPerRound is how many peers a round may always ask, so a small cluster finds its leader in the first round.
const peersPerRound = 4

// selectPeers returns the peers to ask in a round of rediscovery.
//
// All nodes lose their leader together, often because of overload, and most peers need a new connection. If each node
// asked all of its peers at once, the handshakes would prevent the election that they wait for.
func selectPeers(peers []string, round int) (selected []string) {
	stride := min((len(peers)+peersPerRound-1)/peersPerRound, sweepRounds)
	for i, peer := range slices.Sorted(slices.Values(peers)) { // DNS returns them in varying order
		if i%stride == round%stride {
			selected = append(selected, peer)
		}
	}
	return selected
}

// roundsPerSearch is the number of heartbeats during one call of searchLeader.
const roundsPerSearch = int(timing.NodeLease / timing.HeartbeatInterval)

// rediscover queries some peers, which may have moved, forced a new quorum, or replaced this node's replica.
func (m *Member) rediscover(ctx context.Context, round int) {
	// A storage-only node is asking the members already, and there may be hundreds of such nodes.
	if m.cfg.Meta.IsFollowing() {
		if round%roundsPerSearch != 0 {
			return
		}
		round /= roundsPerSearch
	}

	leader, err := m.askPeers(ctx, selectPeers(m.listPeers(ctx), round), false)
	if err != nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, timing.NodeLease)
	defer cancel()
	if m.cfg.Meta.IsFollowing() {
		_ = m.follow(ctx, leader, false) // the next round tries again
		return
	}
	reply, err := m.askLeader(ctx, leader, m.cfg.Meta.Map(), false)
	if err == nil && !hasMember(reply.Members, m.cfg.Identity.Self().ID) {
		m.requestAdmission(leader)
	}
}

func hasMember(members []wire.Member, id placement.NodeID) bool {
	return slices.ContainsFunc(members, func(m wire.Member) bool { return m.ID == id })
}

func (m *Member) handleFollow(ctx context.Context, r *wire.FollowRequest) (*wire.FollowReply, error) {
	meta := m.cfg.Meta
	if err := meta.RequireLeader(); err != nil {
		return nil, err
	}
	if r.Wait {
		wait, cancel := context.WithTimeout(ctx, followWait)
		defer cancel()
		_, _ = meta.WaitMap(wait, r.Base) // without a change, the response only confirms the leader
	}
	cmap := meta.Map()
	if _, known := cmap.Node(r.Node); !known || r.ClusterID != meta.ClusterID() {
		return nil, wire.Failf(syscall.ENOENT, "cluster %s has no node %q", r.ClusterID, r.Node)
	}
	reply := &wire.FollowReply{Leader: m.cfg.Identity.Self().ID, Deltas: m.history.since(r.Base, cmap)}
	control, err := meta.Control()
	if err != nil {
		return nil, err
	}
	reply.Control = *control

	// This node may have been deposed during the wait, and a success would confirm it as the leader.
	return reply, meta.RequireLeader()
}

// Remote implements [metadata.Remote].
type Remote struct{ RPC *rpc.Client }

// DataStates calls [wire.DataStates].
func (c Remote) DataStates(ctx context.Context, addr string, r *wire.DataStatesRequest) (*wire.DataStatesReply, error) {
	return rpc.Call(ctx, c.RPC, addr, wire.DataStates, r)
}

// MarkDiscard calls [wire.MarkDiscard].
func (c Remote) MarkDiscard(ctx context.Context, addr string, r *wire.MarkDiscardRequest,
) (*wire.MarkDiscardReply, error) {
	return rpc.Call(ctx, c.RPC, addr, wire.MarkDiscard, r)
}

// Park calls [rpc.Park].
func (Remote) Park(ctx context.Context) error { return rpc.Park(ctx) }
