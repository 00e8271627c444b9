package metadata

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/metadata/raftstore"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Consensus runs Raft for a replica, and tracks whether this node is the leader. It is safe for concurrent use.
type Consensus struct {
	cfg        Config
	log        *zap.Logger
	metrics    *serviceMetrics
	replica    *replica
	store      *raftstore.Store
	appends    watchedLog
	leaderHint func() *wire.Member // the leader that a storage-only node follows, or nil

	lifecycleMu sync.Mutex    // serializes starting and stopping Raft
	started     chan struct{} // closed once raft and lease are set
	raft        *raft.Raft
	lease       *leaderLease
	workers     sync.WaitGroup

	leadership  atomic.Pointer[leadership] // nil unless this node is the leader
	leaderReady signal                     // broadcast when a leadership becomes ready
	snapshotDue chan struct{}              // holds a token when a snapshot is due
}

func newConsensus(cfg Config, r *replica, store *raftstore.Store, leaderHint func() *wire.Member) *Consensus {
	c := &Consensus{
		cfg: cfg, log: cfg.Log, metrics: newServiceMetrics(), replica: r, store: store, leaderHint: leaderHint,
		started: make(chan struct{}), snapshotDue: make(chan struct{}, 1),
	}
	c.appends = watchedLog{LogStore: store, timeout: stallHeartbeats * cfg.Heartbeat, onStall: c.resign}
	r.fsm.onLogGrowth = c.maybeScheduleSnapshot
	return c
}

func (c Config) raftConfig() *raft.Config {
	r := raft.DefaultConfig()
	r.LocalID = raft.ServerID(c.Node.ID)

	// The extra millisecond lets electIfSoleVoter shorten the timeout without going below the lease timeout, which
	// Raft would refuse.
	r.HeartbeatTimeout = c.Heartbeat + time.Millisecond
	r.ElectionTimeout = c.Heartbeat + time.Millisecond
	r.LeaderLeaseTimeout = c.Heartbeat
	r.Logger = newRaftLogger(c.Log)
	r.MaxAppendEntries = maxAppendEntries
	r.NoLegacyTelemetry = true

	// A member that has been removed may be added again, and its Raft must then still be running.
	r.ShutdownOnRemove = false
	r.TrailingLogs = c.trailingLogs

	// maybeScheduleSnapshot triggers snapshots by the log's size in bytes. Raft's own periodic check counts
	// entries, so it is made rare and never true.
	r.SnapshotThreshold = math.MaxUint64
	r.SnapshotInterval = time.Hour
	return r
}

// startRaft starts Raft from the stored state. It does nothing if Raft is already running.
func (c *Consensus) startRaft() error {
	c.lifecycleMu.Lock()
	defer c.lifecycleMu.Unlock()
	select {
	case <-c.replica.stopped:
		return errClosed
	case <-c.started:
		return nil
	default:
	}
	c.lease = c.newLeaderLease()
	if err := c.newRaft(); err != nil {
		return errors.Join(err, c.lease.Close())
	}
	close(c.started)
	c.workers.Go(c.watchLeadership)
	c.workers.Go(c.snapshotLoop)
	return c.electIfSoleVoter()
}

// IsRunning reports whether Raft has been started on this node.
func (c *Consensus) IsRunning() bool { return periodic.IsClosed(c.started) }

func (c *Consensus) newRaft() error {
	cache, err := raft.NewLogCache(logCacheEntries, &c.appends)
	if err != nil {
		return err
	}
	// NewRaft needs its own goroutine: an unreadable log exits the calling goroutine (see
	// raftstore.Store), and a missing entry makes Raft panic.
	done := make(chan struct{})
	go func() {
		defer close(done)
		defer func() {
			if fault := recover(); fault != nil {
				err = fmt.Errorf("log: %w: %v", ErrCorrupt, fault)
			}
		}()
		votes := voteDelayStore{c.store, c.lease}
		c.raft, err = raft.NewRaft(c.cfg.raftConfig(), c.replica.fsm, cache, votes, c.store.Snapshots(), c.lease)
	}()
	<-done
	if c.raft == nil {
		err = cmp.Or(c.replica.Err(), err) // Raft does not say why it could not restore a snapshot
	}
	return err
}

// electIfSoleVoter skips the election timeout if this node is the only voter. It relies on
// hashicorp/raft checking for a leader immediately when a follower's timeout is shortened.
func (c *Consensus) electIfSoleVoter() error {
	if v := c.voters(); len(v) != 1 || v[0].ID != raft.ServerID(c.cfg.Node.ID) {
		return nil
	}
	conf := c.raft.ReloadableConfig()
	conf.HeartbeatTimeout = c.cfg.Heartbeat
	return c.raft.ReloadConfig(conf)
}

// Bootstrap creates a cluster with this node as its only member and returns once the node is the
// leader. On an existing member it only waits for leadership, so it can be retried after a crash.
func (c *Consensus) Bootstrap(ctx context.Context) error {
	if !c.IsRunning() {
		// The first configuration is stored with a single append, so that a crash leaves either no cluster or one
		// that can start.
		self := raft.Server{ID: raft.ServerID(c.cfg.Node.ID), Address: raft.ServerAddress(c.cfg.Node.Addr)}
		members := raft.EncodeConfiguration(raft.Configuration{Servers: []raft.Server{self}})
		first := &raft.Log{Index: 1, Term: 1, Type: raft.LogConfiguration, Data: members}
		if err := c.store.StoreLog(first); err != nil {
			return fmt.Errorf("bootstrap cluster: %w", err)
		}
		if err := c.startRaft(); err != nil {
			return fmt.Errorf("bootstrap cluster: %w", err)
		}
	}
	_, err := c.waitForLeadership(ctx)
	return err
}

// Admit starts Raft on a node that the leader added with [Membership.AddMember] in term or earlier.
// The node starts in term, so it rejects leaders of earlier terms, and does not vote until its log has
// reached index. Admit does nothing if Raft is already running.
func (c *Consensus) Admit(cluster string, term, index uint64) error {
	if c.IsRunning() {
		return nil
	}
	c.replica.SetClusterID(cluster)
	if err := c.store.InitTerm(term, index); err != nil {
		return fmt.Errorf("join cluster: %w", err)
	}
	return c.startRaft()
}

// shutdown stops Raft for good.
func (c *Consensus) shutdown() {
	c.lifecycleMu.Lock()
	defer c.lifecycleMu.Unlock()
	if c.IsRunning() {
		_ = c.raft.Shutdown().Error()
	} else if c.cfg.Streams != nil {
		// Raft closes the streams when it shuts down, but it was never started.
		_ = c.cfg.Streams.Close()
	}
	close(c.replica.stopped)
	c.workers.Wait()
}

func (c *Consensus) servers() []raft.Server {
	if !c.IsRunning() {
		return nil
	}
	return c.raft.GetConfiguration().Configuration().Servers
}

func (c *Consensus) voters() []raft.Server {
	return slices.DeleteFunc(slices.Clone(c.servers()), func(v raft.Server) bool { return v.Suffrage != raft.Voter })
}

// awaitFuture waits until f resolves, ctx ends or the service stops. Raft leaves some futures
// unresolved at shutdown.
func (c *Consensus) awaitFuture(ctx context.Context, f raft.Future) error {
	done := make(chan error, 1)
	go func() { done <- f.Error() }()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	case <-c.replica.stopped:
		return raft.ErrRaftShutdown
	}
}

// translateRaftError converts a Raft error to a wire status.
func (c *Consensus) translateRaftError(err error) error {
	switch {
	case errors.Is(err, raft.ErrNotLeader):
		return c.notLeader()
	case errors.Is(err, raft.ErrLeadershipTransferInProgress):
		return wire.Busy("metadata leadership transfer in progress")
	case errors.Is(err, raft.ErrEnqueueTimeout):
		return wire.Busy("metadata membership change in progress")
	}
	return ErrUnknownOutcome
}

// snapshotRetryDelay is the pause after a failed snapshot. The usual cause is a full disk, which each attempt fills
// again. The log cannot be compacted meanwhile.
const snapshotRetryDelay = 10 * time.Second

// maybeScheduleSnapshot requests a snapshot once the log has outgrown both SnapshotBytes and the last snapshot. A
// restart reads the snapshot and replays the log, so neither should dominate.
//
// A namespace on disk is not read at a restart, and does not count toward the snapshot's size. But its changes stay
// in memory until the next snapshot, so one is also requested when they take too much.
func (c *Consensus) maybeScheduleSnapshot() {
	m := c.replica.fsm
	limit := max(c.cfg.SnapshotBytes, c.store.Snapshots().NewestBytes())
	if m.logBytes.Load() < limit && !m.tables.needsCheckpoint(m.current.Load().State) {
		return
	}
	select {
	case c.snapshotDue <- struct{}{}:
	default:
	}
}

// snapshotLoop takes the requested snapshots, which compacts the log, until the service stops.
func (c *Consensus) snapshotLoop() {
	for {
		select {
		case <-c.snapshotDue:
		case <-c.replica.stopped:
			return
		}
		start := time.Now()
		err := c.raft.Snapshot().Error()
		if err == nil || errors.Is(err, raft.ErrNothingNewToSnapshot) || errors.Is(err, raft.ErrRaftShutdown) {
			c.metrics.snapshot.Observe(time.Since(start).Seconds())
			continue
		}
		c.log.Warn("metadata snapshot failed; retrying later", zap.Error(err))
		select {
		case <-time.After(snapshotRetryDelay):
		case <-c.replica.stopped:
			return
		}
	}
}
