package cluster

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"syscall"
	"time"

	"go.uber.org/zap"
	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// ControllerConfig holds the dependencies of a [Controller]. All are required.
type ControllerConfig struct {
	Self     placement.NodeID
	DataDir  string // for log messages
	Meta     *metadata.Service
	RPC      *rpc.Client
	Log      *zap.Logger
	Settings func() config.Cluster   // current settings
	Layout   func() placement.Layout // default file layout

	StoreReplicas func() int // current number of metrics stores; 0 with an external one
}

// Controller maintains the cluster map while this node is the metadata leader. On other nodes its
// RPCs return a redirect.
type Controller struct {
	cfg      ControllerConfig
	detector *metadata.PerTerm[failureDetector]
	planner  *planner
	resyncs  chan pendingReports

	// removing is held between marking targets out and deleting them from the map, so that
	// failure detection does not mark them up again. A removal may span a re-election.
	removing chan struct{} // semaphore
	// probing limits the concurrent probes of joining nodes.
	probing *semaphore.Weighted
	// lastStepDown rate-limits stepDownIfFull across terms.
	lastStepDown time.Time
}

// probesPerCPU keeps a CPU busy while probes wait for the network. With fewer, a few unreachable nodes would delay the
// joins of all others.
const probesPerCPU = 4

// NewController returns a controller. It starts no goroutines.
func NewController(cfg ControllerConfig) *Controller {
	downAfter := func() time.Duration { return time.Duration(cfg.Settings().DownAfter) }
	create := func(metadata.Term, *state.State) *failureDetector {
		return newFailureDetector(cfg.Meta.Map().Nodes, downAfter)
	}
	return &Controller{
		cfg: cfg, detector: metadata.NewPerTerm(cfg.Meta, create), planner: newPlanner(cfg.Meta, cfg.Log),
		removing: make(chan struct{}, 1), probing: semaphore.NewWeighted(probesPerCPU * int64(runtime.NumCPU())),
		resyncs: make(chan pendingReports),
	}
}

// Register installs the cluster RPCs that the leader serves.
func (c *Controller) Register(s *rpc.Server) {
	rpc.Handle(s, wire.Join, c.handleJoin)
	rpc.Handle(s, wire.RecordLoss, c.handleRecordLoss)
	rpc.Handle(s, wire.Heartbeat, c.handleHeartbeat, rpc.Inline)
	rpc.Handle(s, wire.Synced, c.handleSynced)
	rpc.Handle(s, wire.Administer, c.administer)
	rpc.Handle(s, wire.ClusterStatus, c.handleStatus)
}

// Run monitors targets and free space whenever this node is the leader, until ctx is canceled.
func (c *Controller) Run(ctx context.Context) error {
	// This outlasts the terms, so that a report which arrives at the end of one gets its redirect.
	ctx, cancel := context.WithCancel(ctx)
	var committer sync.WaitGroup
	defer committer.Wait()
	defer cancel()
	committer.Go(func() { c.commitResyncs(ctx) })

	return c.detector.Run(ctx, func(d *failureDetector, ctx context.Context) error {
		// Failure detection must not share a loop with a job that can wait for a dead node.
		var wg sync.WaitGroup
		wg.Go(func() { RunJobs(ctx, c.cfg.Log, c.stepDownIfFull, c.newRecruitJob(d)) })
		wg.Go(func() { RunJobs(ctx, c.cfg.Log, c.newMarkDurableJob(d)) })
		wg.Go(func() { RunJobs(ctx, c.cfg.Log, func(ctx context.Context) error { return c.updateStores(ctx, d) }) })
		detect := func(ctx context.Context) error { return c.updateTargetStates(ctx, d) }
		nearFull := func(ctx context.Context) error { return c.updateFillLevels(ctx, d) }
		RunJobs(ctx, c.cfg.Log, detect, c.newDecommissionJob(d), nearFull, c.moveEmptiedPools)
		wg.Wait()
		return nil
	})
}

// handleJoin adds a node to the cluster, or records that a member has restarted or moved.
func (c *Controller) handleJoin(ctx context.Context, r *wire.JoinRequest) (*wire.JoinReply, error) {
	d, err := c.detector.Current()
	if err != nil {
		return nil, err
	}
	m := c.cfg.Meta.Map()

	// The first join sets up the cluster, and must be that of the node that has created it.
	if _, bootstrapped := m.Node(c.cfg.Self); !bootstrapped && r.Node.ID != c.cfg.Self {
		return nil, wire.Busy("node %s is bootstrapping the cluster", c.cfg.Self)
	}
	if err := r.Node.Features.Check(m.FeatureVersion); err != nil {
		return nil, wire.Failf(syscall.EPROTONOSUPPORT, "%v", err)
	}

	// The chains count on the data behind this ID. With another directory, the node would serve them empty.
	known, ok := m.Node(r.Node.ID)
	if ok && known.Instance != r.Node.Instance {
		return nil, wire.Failf(syscall.EEXIST, "node %[1]s is already a member with a different data directory: "+
			"mount the right one, choose another node_id, or, if its disk is lost, "+
			"run 'benchfs cluster remove %[1]s' and restart it", r.Node.ID)
	}
	sameBoot := known.Boot == r.Node.Boot

	// The old process is dead, so its reports are void, and no chain may fail over to its targets. The time of its
	// last lease stays: a node that keeps restarting must still be marked down.
	if !sameBoot {
		d.update(r.Node.ID, func(h *nodeHealth) {
			*h = nodeHealth{
				deadBoot: known.Boot, last: h.last, expired: h.expired,
				joinProblem: h.joinProblem, reachedBoot: h.reachedBoot,
			}
		})
	}

	// Only the second request changes the map, so no chain waits for a node that is still installing a snapshot.
	if !r.CaughtUp {
		return c.admitNode(ctx, d, r)
	}

	// MetadataLost is also set by a storage-only node, which is no Raft member. Any other node must still be one.
	if !r.MetadataLost && !hasMember(c.cfg.Meta.Members(), r.Node.ID) {
		return nil, wire.Busy("node %s was removed while it was joining", r.Node.ID)
	}

	// The node sends heartbeats only after the join. Without this, the detector would mark it down again at once.
	// Peers may still report it as unreachable from while it was down, so brokenLinks ignores that for a while
	// after joined.
	d.update(r.Node.ID, func(h *nodeHealth) {
		h.last = time.Now()
		h.joined = time.Now()
		h.expired = false
		h.joinProblem = ""
	})
	if err := c.planner.join(ctx, d, command.JoiningNode{Node: r.Node, Dirs: r.Dirs}); err != nil {
		return nil, err
	}
	return &wire.JoinReply{
		ClusterID: c.cfg.Meta.ClusterID(), Epoch: c.cfg.Meta.Map().Epoch, Term: c.cfg.Meta.Raft.Term(),
	}, nil
}

func (c *Controller) handleRecordLoss(ctx context.Context, r *command.RecordLoss) (*wire.JoinReply, error) {
	if err := c.cfg.Meta.Submit(ctx, r); err != nil {
		return nil, err
	}
	return &wire.JoinReply{Epoch: c.cfg.Meta.Map().Epoch}, nil
}

// admitNode checks that a joining node is reachable, and starts replicating the metadata to it if it is to
// be a member. The cluster map does not change, so no request waits for the node yet.
func (c *Controller) admitNode(ctx context.Context, d *failureDetector, r *wire.JoinRequest) (*wire.JoinReply, error) {
	// A join that times out starts over. If each attempt cost another TLS handshake, the retries would keep an
	// overloaded leader overloaded. A node that has joined and is recruited later is probed again.
	health, _ := d.health(r.Node.ID)
	known, _ := c.cfg.Meta.Map().Node(r.Node.ID)
	isRetry := health.reachedBoot == r.Node.Boot && known.Boot != r.Node.Boot
	if r.Node.ID != c.cfg.Self && !isRetry {
		if err := c.probeNode(ctx, r.Node.Addr); err != nil {
			problem := fmt.Sprintf("the leader cannot reach node %s at its advertised address %s",
				r.Node.ID, r.Node.Addr)
			d.update(r.Node.ID, func(h *nodeHealth) { h.joinProblem = problem })
			return nil, wire.Busy("%s: %v", problem, err)
		}
	}
	d.update(r.Node.ID, func(h *nodeHealth) {
		h.reachedBoot = r.Node.Boot
		h.joinProblem = catchingUp
	})
	index := c.cfg.Meta.Raft.AppliedIndex()
	replica, err := c.cfg.Meta.Membership.AddMember(ctx, r)
	if err != nil {
		return nil, err
	}
	at := c.cfg.Meta.Position()
	return &wire.JoinReply{
		ClusterID: c.cfg.Meta.ClusterID(), Term: c.cfg.Meta.Raft.Term(), Index: index, Version: at.Version,
		Epoch:   at.Epoch,
		Replica: replica, Forks: c.cfg.Meta.Forks(),
	}, nil
}

// probeNode checks that the leader can connect to a joining node.
func (c *Controller) probeNode(ctx context.Context, addr string) error {
	// Each probe is a TLS handshake. If all nodes of a start were probed at once, an overloaded leader would complete
	// none of the handshakes in time, and would miss Raft's heartbeats too.
	if err := rpc.Park(ctx); err != nil {
		return err
	}
	if err := c.probing.Acquire(ctx, 1); err != nil {
		return err
	}
	defer c.probing.Release(1)

	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	return c.cfg.RPC.Probe(ctx, addr)
}

func (c *Controller) handleHeartbeat(_ context.Context, r *wire.HeartbeatRequest) (*wire.HeartbeatReply, error) {
	d, err := c.detector.Current()
	if err != nil {
		return nil, err
	}
	return d.recordHeartbeat(r, c.cfg.Self, c.cfg.Meta.Map), nil
}

func (c *Controller) handleStatus(ctx context.Context, _ *wire.Empty) (*wire.ClusterStatusReply, error) {
	// Only the leader receives heartbeats, so other nodes redirect.
	d, err := c.detector.Current()
	if err != nil {
		return nil, err
	}
	m := c.cfg.Meta.Map()
	reply := &wire.ClusterStatusReply{
		ClusterID: c.cfg.Meta.ClusterID(), Durability: c.cfg.Meta.Durability(), Leader: c.cfg.Self, Epoch: m.Epoch,
		Chains: m.Health(),
	}
	reply.FeatureVersion = m.FeatureVersion
	var factors []uint8

	// A report need not be linearizable, so the local state suffices.
	err = c.cfg.Meta.View(ctx, metadata.Local, func(s *state.State) error {
		if slices.ContainsFunc(m.Targets, func(t placement.Target) bool { return !t.State.Online() }) {
			// This scans all open files, and is needed only to describe an outage.
			factors = s.ReplicationFactors()
		}
		reply.DefaultReplicas = s.RootLayout().Replicas
		reply.Files = s.CountFiles()
		return nil
	})
	if err != nil {
		return nil, err
	}

	// These are indexed once, to avoid a scan of all targets and chains for each node.
	voters := map[placement.NodeID]bool{}
	for _, member := range c.cfg.Meta.Members() {
		voters[member.ID] = member.Voter
	}
	stores := newStorePlanner(m, d.health)
	impacts := m.MeasureImpacts()
	targets := map[placement.NodeID][]placement.Target{}
	for _, t := range m.Targets {
		targets[t.Node] = append(targets[t.Node], t)
	}
	for _, node := range m.Nodes {
		h, up := d.health(node.ID)
		s := wire.NodeStatus{
			Node: node, State: "down", Role: "storage", Problem: h.problem(d.downAfter()), Warnings: h.warnings,
			Store: stores.describe(node.ID),
		}
		for _, t := range targets[node.ID] {
			status := wire.TargetStatus{
				TargetUsage: h.usage(t.ID), State: t.State, Directory: t.Directory, NearFull: t.NearFull,
			}
			s.Targets = append(s.Targets, status)
		}

		// The count bounds the redundancy that status reports show. A target that is down keeps its replicas and is
		// expected back, whereas one that is decommissioning or out is giving them up.
		inService := func(t wire.TargetStatus) bool { return t.State == placement.Up || t.State == placement.Down }
		if slices.ContainsFunc(s.Targets, inService) {
			reply.StorageNodes++
		}
		if impact := impacts[node.ID]; impact != nil {
			s.Outage = c.describeOutage(d, m, node.ID, *impact, factors)
		}
		if up {
			s.State = "up"
		}
		switch isVoter, isMember := voters[node.ID]; {
		case node.ID == c.cfg.Self:
			s.Role = "leader"
		case isVoter:
			s.Role = "voter"
		case isMember:
			s.Role = "follower"
		}
		reply.Nodes = append(reply.Nodes, s)
	}
	divideSharedDisks(reply.Nodes)
	return reply, nil
}

// updateTargetStates marks unresponsive targets down and recovered ones up, and marks out those
// that have been down for cluster.out_after.
func (c *Controller) updateTargetStates(ctx context.Context, d *failureDetector) error {
	// A target that an administrator is removing is out but alive, and we would mark it up again.
	c.removing <- struct{}{}
	defer func() { <-c.removing }()
	change := map[placement.TargetState][]placement.TargetID{}
	var restarting []placement.TargetID
	m := c.cfg.Meta.Map()

	// From here on, expired nodes get no lease, so none can be granted between our decision and its commit.
	d.review(m, c.cfg.Self)
	for _, t := range m.Targets {
		h, _ := d.health(t.Node)
		if node, _ := m.Node(t.Node); h.deadBoot == node.Boot && t.State.Online() {
			restarting = append(restarting, t.ID)
		}

		// A new leader has no reports yet. It then assumes that a target is up, but does not bring back an offline
		// one on that assumption.
		up := !h.expired && (!h.reported || h.serves(t.ID))
		downtime := d.trackDowntime(t.ID, up)

		// All failed targets go into one command, so that no chain fails over to another dead target.
		if !up && t.State.Online() {
			change[placement.Down] = append(change[placement.Down], t.ID)
		}

		// Marking a target out starts re-replication, so that waits for a possible restart, unless the target was
		// being decommissioned anyway.
		switch {
		// A node with a fault sends heartbeats but gets no lease, so its targets would only fail again.
		case up && !t.State.Online() && h.reported && h.fault == "":
			change[t.OnlineState()] = append(change[t.OnlineState()], t.ID)
		case !up && t.State == placement.Decommissioning,
			!up && t.State == placement.Down && downtime > time.Duration(c.cfg.Settings().OutAfter):
			change[placement.Out] = append(change[placement.Out], t.ID)
		}
	}

	// Failures are committed first, so that returning targets are not told to resync from dead ones.
	states := []placement.TargetState{placement.Down, placement.Out, placement.Up, placement.Decommissioning}
	for _, state := range states {
		ids := change[state]
		if len(ids) == 0 {
			continue
		}
		if state == placement.Down { // a restarting target may have lost data: never fail over to it
			ids = append(ids, restarting...)
		}

		// The change is logged only after it is submitted. If the node's disk is hung, writing the message could
		// block, and it takes a stuck command to make this leader resign.
		err := c.planner.submit(ctx, &command.SetTargets{Targets: ids, State: state}, 0)
		c.cfg.Log.Warn("changing target state based on heartbeats",
			zap.Stringer("state", state), zap.Any("targets", ids), zap.Error(err))
		if err != nil {
			return err
		}
	}
	return nil
}

// moveEmptiedPools takes the pools that have become empty during an outage off the offline targets. New files would
// otherwise avoid those pools, and get more replicas than they ask for.
func (c *Controller) moveEmptiedPools(ctx context.Context) error {
	needed, err := metadata.ReadLocal(c.cfg.Meta, (*state.State).HasUnavailableEmptyPool)
	if err != nil || !needed {
		return err
	}

	// The plan for a failure moves the empty pools, and no others.
	return c.planner.submit(ctx, &command.SetTargets{State: placement.Down}, 0)
}

// markDurableInterval limits how often flushes are committed. Each commit scans all unsynced ranges.
const markDurableInterval = 2 * time.Second

// newMarkDurableJob returns a job that asks for flushes in heartbeats, and commits those that nodes report.
func (c *Controller) newMarkDurableJob(d *failureDetector) func(context.Context) error {
	last := time.Now()
	return func(ctx context.Context) error {
		version, err := metadata.ReadLocal(c.cfg.Meta, (*state.State).FlushVersion)
		d.flushVersion.Store(version)
		if version == 0 || time.Since(last) < markDurableInterval {
			return err
		}
		last = time.Now()
		cmd := &command.MarkDurable{}
		for _, t := range c.cfg.Meta.Map().Targets {
			h, _ := d.health(t.Node)
			cmd.Targets = append(cmd.Targets, command.TargetFlush{Target: t.ID, Version: h.usage(t.ID).Flushed})
		}
		needed, err := metadata.ReadLocal(c.cfg.Meta, func(s *state.State) bool { return s.NeedsMarkDurable(cmd) })
		if err != nil || !needed {
			return err
		}
		return c.cfg.Meta.Submit(ctx, cmd)
	}
}

// Liveness tells for each member whether it holds a node lease. It omits a node about which a new
// leader cannot tell yet, and returns a redirect if this node is not the leader.
func (c *Controller) Liveness() (map[placement.NodeID]bool, error) {
	d, err := c.detector.Current()
	if err != nil {
		return nil, err
	}
	m := c.cfg.Meta.Map()
	up := make(map[placement.NodeID]bool, len(m.Nodes))
	for _, node := range m.Nodes {
		// Until the first heartbeat, the detector only assumes that a node is up.
		if h, recent := d.health(node.ID); h.reported || !recent {
			up[node.ID] = recent
		}
	}
	return up, nil
}
