package cluster

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// rediscoverAfter is how long a node waits for an election before it queries its peers.
const rediscoverAfter = timing.ElectionWait

// Run sends heartbeats, and gains or gives up the metadata replica as the leader asks, until ctx is
// canceled.
func (m *Member) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return m.runAdmissions(ctx) })
	g.Go(func() error { return m.sendHeartbeats(ctx) })
	return g.Wait()
}

func (m *Member) sendHeartbeats(ctx context.Context) error {
	tick := time.NewTicker(timing.HeartbeatInterval)
	defer tick.Stop()
	var probes sync.WaitGroup
	defer probes.Wait()
	var probing sync.Map // addresses with a probe in flight
	leaderSeen := time.Now()

	// The random start keeps all nodes from asking the same peer in the same round.
	for round := rand.N(sweepRounds); ; round++ {
		// Raft finds a new leader by itself, unless the members have moved or have removed this node. Then only the
		// peers can tell. A node whose log is hung could not act on their response, so it does not ask.
		if _, leader := m.cfg.Meta.Leader(); leader != "" || m.cfg.Meta.Raft.IsLogHung() {
			leaderSeen = time.Now()
		} else if time.Since(leaderSeen) > rediscoverAfter ||
			m.cfg.Meta.Raft.IsRunning() && !hasMember(m.cfg.Meta.Members(), m.cfg.Identity.Self().ID) {
			m.rediscover(ctx, round)
		}
		m.SendHeartbeat(ctx)
		m.saveMembers()

		// Traffic avoids an unreachable peer, so only a probe reveals its recovery. Probes run in the background,
		// one per peer: waiting for a dead one would cost us our own lease.
		for _, node := range m.unreachablePeers() {
			if _, busy := probing.LoadOrStore(node.Addr, nil); !busy {
				probes.Go(func() {
					defer probing.Delete(node.Addr)
					m.cfg.RPC.Reconnect(ctx, node.Addr)
				})
			}
		}
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
	}
}

// unreachablePeers returns the members that this node has tried and failed to contact.
func (m *Member) unreachablePeers() (nodes []placement.Node) {
	self := m.cfg.Identity.Self().ID
	for _, node := range m.cfg.Meta.Map().Nodes {
		if node.ID != self && m.cfg.RPC.Unreachable(node.Addr) {
			nodes = append(nodes, node)
		}
	}
	return nodes
}

// SendHeartbeat reports target usage and unreachable peers to the leader, and renews the node lease
// if the leader grants it.
func (m *Member) SendHeartbeat(ctx context.Context) {
	// Targets depend on the local metadata replica, so they must fail over if it is stuck.
	// A leader in that state resigns (see IsLogHung), and reports the stall to its successor from then on.
	if stall := m.findStall(); stall != "" && !m.cfg.Meta.IsLeader() {
		m.reportStall(ctx, stall)
		return
	}
	_, leader := m.cfg.Meta.Leader()
	if leader == "" {
		return
	}

	// The lease counts from before the request. The leader counts from its arrival, so ours ends first, however
	// long either message takes. A response after that time would be worthless.
	sent := time.Now()
	ctx, cancel := context.WithTimeout(ctx, timing.NodeLease)
	defer cancel()

	// A leader that hangs returns no error. On a node without a metadata replica, an overdue response starts the
	// search for its successor, and finding one cancels this call, in time to renew the lease there.
	m.cancelHeartbeat.Store(&cancel)
	overdue := time.AfterFunc(timing.HeartbeatInterval, m.suspectLeader)
	r := &wire.HeartbeatRequest{Node: m.cfg.Identity.Self().ID, Targets: m.cfg.Storage.TargetUsage(m.cfg.Meta.Map())}
	r.Epoch = m.cfg.Meta.Map().Epoch
	for _, node := range m.unreachablePeers() {
		r.Unreachable = append(r.Unreachable, node.ID)
	}
	r.Relayed = m.tunnels.listClients()
	r.Store = m.cfg.Store()
	settings := m.cfg.Settings.latest.Load()
	r.Shared = settings.shared
	r.Warnings = settings.warnings
	reply, err := rpc.Call(ctx, m.cfg.RPC, leader, wire.Heartbeat, r)
	overdue.Stop()
	if err != nil {
		m.suspectLeader()
	} else {
		m.flushVersion.Store(reply.FlushVersion)
		m.cfg.Settings.conflicts.Store(&reply.Conflicts)
		m.problem.Store(&reply.Problem)
		for i, n := range reply.Sharers[:min(len(reply.Sharers), len(r.Targets))] {
			m.cfg.Storage.SetSharers(m.cfg.Meta.Map(), r.Targets[i].Target, int(n))
		}
	}
	if err == nil && reply.Epoch > m.cfg.Meta.Map().Epoch {
		// A stale local map may still list this node in chains that it has been removed from.
		_, err = m.cfg.Meta.WaitMap(ctx, reply.Epoch-1)
	}
	if err != nil {
		m.cfg.Log.Debug("heartbeat not delivered", zap.String("peer", leader), zap.Error(err))
		return
	}
	if !reply.Lease {
		return
	}

	// The leader has chosen this node for a replica of the metadata. If Raft is running, it has one already. The
	// admission runs elsewhere, because heartbeats must continue while the replica catches up.
	if reply.Recruit && !m.cfg.Meta.Raft.IsRunning() {
		m.requestAdmission(leader)
	}
	m.leaseEnd.Store(int64(sent.Add(timing.NodeLease).Sub(m.started)))
	m.cfg.Storage.ExtendLease(sent.Add(timing.NodeLease))
}

// findStall describes a hung metadata disk, or returns "".
func (m *Member) findStall() string {
	if !m.cfg.Meta.Raft.IsLogHung() {
		return ""
	}
	return "data directory " + m.cfg.Identity.dir + ": " + HungDisk
}

// reportStall lets the leader name the reason why the heartbeats have ended. It tries all members, because
// a replica that cannot write does not learn of elections.
func (m *Member) reportStall(ctx context.Context, stall string) {
	ctx, cancel := context.WithTimeout(ctx, timing.HeartbeatInterval)
	defer cancel()
	r := &wire.HeartbeatRequest{Node: m.cfg.Identity.Self().ID, Stalled: stall}
	var calls sync.WaitGroup
	for _, member := range m.cfg.Meta.Members() {
		calls.Go(func() { _, _ = rpc.Call(ctx, m.cfg.RPC, member.Addr, wire.Heartbeat, r) }) // repeated next round
	}
	calls.Wait()
}

func cancelStored(p *atomic.Pointer[context.CancelFunc]) {
	if cancel := p.Load(); cancel != nil {
		(*cancel)()
	}
}

// FlushVersion returns the version that a target may report once it has flushed after this call, or 0 if no
// flush is needed.
func (m *Member) FlushVersion() uint64 { return m.flushVersion.Load() }

// savedNeighbors is how many other nodes can lead a node to the cluster if all members have been replaced.
const savedNeighbors = 8

// saveMembers persists the addresses of the Raft members and of the next nodes in the map.
func (m *Member) saveMembers() {
	var addrs []string
	nodes := m.cfg.Meta.Map().Nodes
	members := m.cfg.Meta.Members()
	self := slices.IndexFunc(nodes, func(n placement.Node) bool { return n.ID == m.cfg.Identity.Self().ID })
	for i, node := range nodes {
		if i != self && ((i-self+len(nodes))%len(nodes) <= savedNeighbors || hasMember(members, node.ID)) {
			addrs = append(addrs, node.Addr)
		}
	}
	if err := m.cfg.Identity.setMembers(addrs); err != nil {
		m.cfg.Log.Warn("cannot save member addresses; rejoining after metadata loss may require network.peers",
			zap.Error(err))
	}
}

// HasLease reports whether the node lease is valid. It takes no lock.
func (m *Member) HasLease() bool { return int64(time.Since(m.started)) < m.leaseEnd.Load() }
