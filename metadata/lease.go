package metadata

import (
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/metadata/raftstore"
)

// Transport is the set of Raft transport interfaces that the service requires.
type Transport interface {
	raft.Transport
	raft.WithPreVote
	raft.WithClose
}

// leaderLease is a Transport that observes heartbeats to implement lease-based reads (Ongaro,
// "Consensus: Bridging Theory and Practice", section 6.4.1), which need no round trip to a quorum.
//
// A node withholds its vote for the lease duration after acknowledging a heartbeat. It also does so
// after startup, because it may have acknowledged one before the restart. No other leader can
// therefore be elected within that duration of sending heartbeats that a quorum acknowledged.
type leaderLease struct {
	*overrideTransport
	progress      *followerProgress
	paced         *pacedTransport
	addr          raft.ServerAddress
	duration      time.Duration
	opened        time.Time
	lastHeartbeat atomic.Int64  // time of the last incoming heartbeat, in ns since opened
	resignedTerm  atomic.Uint64 // see Consensus.resign

	renewed signal
	mu      sync.Mutex
	term    uint64
	acks    map[raft.ServerID]heartbeatAck
}

// heartbeatAck describes the last heartbeat that a follower acknowledged.
type heartbeatAck struct {
	sent      time.Time // when the heartbeat was sent
	lastIndex uint64    // last index in the follower's log
}

func (c *Consensus) newLeaderLease() *leaderLease {
	cfg := c.cfg
	t := cfg.Transport
	if t == nil {
		t = raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
			Stream: newStreamLayer(cfg.Streams, raft.ServerID(cfg.Node.ID), c.replica.ClusterID),
			Logger: newRaftLogger(cfg.Log), MaxPool: 3, Timeout: 4 * cfg.Heartbeat,
			MaxRPCsInFlight: 1, // renewingConn cannot reconnect within a pipeline
		})
	}

	// The two outer transports return late on purpose, which must not count as the follower's latency.
	t = observedTransport{t, cfg.Zones}
	paced := &pacedTransport{Transport: t, mayHold: c.mayHoldAppend}
	progress := &followerProgress{voters: c.voters}
	t = thriftyTransport{paced, progress}

	// The lease must be shorter than the election timeout, which is Heartbeat, or withholding votes would delay
	// each failover. It must be longer than the interval of Raft's heartbeats, which is a tenth to a fifth of that
	// timeout, or it would lapse between them.
	return &leaderLease{
		overrideTransport: &overrideTransport{Transport: t}, progress: progress, paced: paced,
		addr: raft.ServerAddress(cfg.Node.Addr), duration: cfg.Heartbeat * 3 / 10, opened: time.Now(),
	}
}

// LocalAddr returns the advertised address, which may differ from the listen address.
func (l *leaderLease) LocalAddr() raft.ServerAddress { return l.addr }

// SetHeartbeatHandler implements [raft.Transport].
func (l *leaderLease) SetHeartbeatHandler(handle func(raft.RPC)) {
	l.Transport.SetHeartbeatHandler(func(rpc raft.RPC) {
		l.lastHeartbeat.Store(int64(time.Since(l.opened)))
		handle(rpc)
	})
}

// AppendEntries implements [raft.Transport].
func (l *leaderLease) AppendEntries(
	id raft.ServerID, addr raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	if req.Term == l.resignedTerm.Load() {
		return errResigned
	}

	// The follower's promise not to vote starts when it receives the heartbeat. The leader cannot know when that
	// was, so it counts from the earliest possible time. Other requests bypass the follower's heartbeat handler,
	// and promise nothing.
	sent := time.Now()
	err := l.overrideTransport.AppendEntries(id, addr, req, resp)
	if err == nil && isHeartbeat(req) && resp.Success {
		l.recordAck(req.Term, id, heartbeatAck{sent, resp.LastLog})
	}
	return err
}

func (l *leaderLease) recordAck(term uint64, id raft.ServerID, p heartbeatAck) {
	l.mu.Lock()
	if term > l.term {
		l.term = term
		l.acks = map[raft.ServerID]heartbeatAck{}
	}
	if term == l.term {
		l.acks[id] = p
	}
	l.mu.Unlock()
	l.renewed.broadcast()
}

// earliestVote returns the earliest time at which this node may vote, either for itself (self) or
// for another candidate.
func (l *leaderLease) earliestVote(self bool) time.Time {
	var last time.Time
	if h := l.lastHeartbeat.Load(); h > 0 {
		last = l.opened.Add(time.Duration(h))
	}

	// A restart has erased the time of the last heartbeat, so assume the latest possible one. A node needs no such
	// delay for itself: it stands only after an election timeout, which is longer, or as the sole voter.
	if !self && last.Before(l.opened) {
		last = l.opened
	}
	return last.Add(l.duration)
}

// quorumTime returns the latest time at which a quorum of voters is known to have accepted this
// node as the leader of term, or the zero time if there is none.
func (l *leaderLease) quorumTime(term uint64, servers []raft.Server, self raft.ServerID) time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	var sent []time.Time
	for _, s := range servers {
		switch {
		case s.Suffrage != raft.Voter:
		case s.ID == self:
			sent = append(sent, time.Now())
		case term == l.term:
			sent = append(sent, l.acks[s.ID].sent)
		default:
			sent = append(sent, time.Time{})
		}
	}
	if len(sent) == 0 {
		return time.Time{}
	}

	// With the newest first, the middle element and those before it are a majority.
	slices.SortFunc(sent, func(a, b time.Time) int { return b.Compare(a) })
	return sent[len(sent)/2]
}

// lastAck returns a follower's last acknowledged heartbeat, or the zero value. Those of earlier terms are dropped
// once any follower has acknowledged one in a later term.
func (l *leaderLease) lastAck(id raft.ServerID) heartbeatAck {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.acks[id]
}

// voteDelayStore enforces the follower's side of the leader lease. Raft persists a vote before
// granting it, so delaying that write delays the vote.
type voteDelayStore struct {
	*raftstore.Store
	lease *leaderLease
}

// Set implements [raft.StableStore]. It blocks a vote until any lease that this node may have
// granted has expired, and refuses it while the log may lack entries that this node once acknowledged.
func (s voteDelayStore) Set(key, value []byte) error {
	if string(key) == raftstore.KeyLastVoteCand {
		if !s.MayVote() {
			return errors.New("this member has not caught up since it was added")
		}
		self := string(value) == string(s.lease.LocalAddr())
		time.Sleep(time.Until(s.lease.earliestVote(self)))
	}
	return s.Store.Set(key, value)
}
