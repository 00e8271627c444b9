package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/discovery"
	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Bounds of the exponential backoff between attempts to reach the leader.
const (
	minBackoff = 20 * time.Millisecond
	maxBackoff = timing.MaxBackoff
)

const (
	// joinTimeout bounds the steps of a join that wait in no queue. A join that times out is retried.
	joinTimeout = 5 * time.Second
	// recordLossTimeout is generous, because the command may scan all inodes.
	recordLossTimeout = time.Minute
	// catchUpInterval is how often a joining node checks its replica. The check is cheap, and a job's start
	// waits for it.
	catchUpInterval = 5 * time.Millisecond
	// catchingUp is the problem reported for a node between its two join requests.
	catchingUp = "catching up with the metadata log"
)

// Join rejoins the node's previous cluster, joins a peer's cluster, or bootstraps a new one. It
// retries until it succeeds, the leader rejects the node, or ctx is canceled. Joining again
// registers targets that were initialized in the meantime.
//
// On success, the node's view of the metadata includes this boot's join, and so every command that
// was committed before the restart. Fencing relies on no chunk being served earlier.
func (m *Member) Join(ctx context.Context) error { return m.retry(ctx, m.tryJoin) }

// retry calls try with backoff until it succeeds or returns a permanentError.
func (m *Member) retry(ctx context.Context, try func(context.Context) error) error {
	delays := backoff.Exponential{Min: minBackoff, Max: maxBackoff}
	start := time.Now()
	for {
		err := try(ctx)
		var permanent *permanentError
		if err == nil || errors.As(err, &permanent) || ctx.Err() != nil {
			return err
		}
		text := err.Error()
		if old := m.joinError.Swap(&text); old == nil || *old != text {
			m.cfg.Log.Info("waiting for the cluster", zap.Error(err))
		}

		// All nodes of a start ask the same few peers, which need CPU time to form the cluster. So the requests become
		// rarer as the start takes longer, which adds at most a tenth to each wait.
		delays.Max = min(max(maxBackoff, time.Since(start)/10), joinTimeout)
		if !delays.Wait(ctx) {
			return ctx.Err()
		}
	}
}

// permanentError is a rejection by the leader that a retry cannot fix.
type permanentError struct{ error }

func (e *permanentError) Unwrap() error { return e.error }

var failCaughtUp = failpoint.New("node.join.caught-up")

// tryJoin registers this node with the leader. After a restart, that announces the node's new boot
// ID and addresses.
func (m *Member) tryJoin(ctx context.Context) error {
	leader, err := m.findLeader(ctx)
	if err != nil {
		return err
	}

	// We have just created the cluster. Chunks from an earlier one must not become the data of new files.
	if leader == m.cfg.Identity.Self().Addr && m.cfg.Identity.ClusterID() == "" {
		if err := m.skipUsedInodes(ctx); err != nil {
			return err
		}
	}

	// Catch up first, and enter the map only then. In the other order, chains would wait for a node that cannot
	// serve yet.
	if err := m.admit(ctx, leader); err != nil {
		return err
	}
	reply, err := m.sendJoin(ctx, leader, true)
	if err != nil {
		return err
	}
	// The map that resulted from the join holds the IDs of this node's targets.
	wait, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()

	// Without a replica, no log brings that map. The node has to fetch it, and all later ones, from the leader.
	if !m.cfg.Meta.Raft.IsRunning() {
		if err := m.follow(wait, leader, false); err != nil {
			return err
		}
		m.startFollowing()
	}
	joined, err := m.cfg.Meta.WaitMap(wait, reply.Epoch-1)
	if err != nil {
		return err
	}

	// An epoch alone does not prove that this map holds our join: the node may have been removed since.
	self := m.cfg.Identity.Self()
	if node, _ := joined.Node(self.ID); node.Boot != self.Boot {
		return errors.New("the cluster map does not list this boot of the node")
	}
	// Only the join has settled in which chains this node's replicas are authoritative.
	report := func(cmd *command.RecordLoss) error { return m.recordLoss(ctx, leader, cmd) }
	return m.cfg.Meta.Disk.ReportDiscarded(report)
}

// recordLoss commits cmd and waits until the local replica, which reads consult, has applied it.
func (m *Member) recordLoss(ctx context.Context, leader string, cmd *command.RecordLoss) error {
	call, cancel := context.WithTimeout(ctx, recordLossTimeout)
	defer cancel()
	reply, err := rpc.Call(call, m.cfg.RPC, leader, wire.RecordLoss, cmd)
	if err != nil {
		return err
	}
	return m.catchUp(ctx, reply)
}

func (m *Member) sendJoin(ctx context.Context, leader string, caughtUp bool) (*wire.JoinReply, error) {
	// The request may wait behind those of all other nodes, and a retry would only go to the end of that queue. The
	// connection's keepalive detects a dead leader much sooner than this limit.
	ctx, cancel := context.WithTimeout(ctx, timing.OperationTimeout)
	defer cancel()
	r := &wire.JoinRequest{Node: m.cfg.Identity.Self(), CaughtUp: caughtUp, Dirs: m.cfg.Storage.Directories()}
	r.MetadataLost = !m.cfg.Meta.Raft.IsRunning()
	r.NeedsReplica = m.cfg.Meta.Disk.IsReportDue()
	reply, err := rpc.Call(ctx, m.cfg.RPC, leader, wire.Join, r)
	var st *wire.Status
	if errors.As(err, &st) && st.Class == wire.Errno {
		return nil, &permanentError{fmt.Errorf("the cluster rejected this node: %w", st)}
	}
	return reply, err
}

// catchUp waits until the local metadata replica has reached the leader's position. Installing a
// snapshot can take any time, so it gives up only if no leader is in contact.
func (m *Member) catchUp(ctx context.Context, to *wire.JoinReply) error {
	problem := catchingUp
	for leaderSeen := time.Now(); m.cfg.Meta.Raft.AppliedIndex() < to.Index || m.cfg.Meta.Map().Epoch < to.Epoch; {
		m.joinError.Store(&problem)
		if _, leader := m.cfg.Meta.Raft.Leader(); leader != "" {
			leaderSeen = time.Now()
		} else if time.Since(leaderSeen) > joinTimeout {
			return errors.New("the leader is not replicating metadata to this node")
		}
		if !backoff.Sleep(ctx, catchUpInterval) {
			return ctx.Err()
		}
	}
	return nil
}

// findLeader returns the leader's address, querying the peers if Raft does not know it. If no peer
// belongs to a cluster, it tries to bootstrap one.
func (m *Member) findLeader(ctx context.Context) (string, error) {
	if _, addr := m.cfg.Meta.Leader(); addr != "" {
		return addr, nil
	}
	return m.askPeers(ctx, m.listPeers(ctx), true)
}

// listPeers returns the addresses at which this node looks for its cluster.
func (m *Member) listPeers(ctx context.Context) []string {
	var known []placement.Node

	// A node with a metadata replica asks all nodes of the map. Storage-only nodes are too numerous to do the same,
	// and use only their saved and configured peers.
	if !m.cfg.Meta.IsFollowing() {
		known = m.cfg.Meta.Map().Nodes
	}
	return m.cfg.Peers.Addrs(ctx, known...)
}

// askPeers returns the address of the leader that one of peers names. mayBootstrap requires that peers is the whole
// result of listPeers.
func (m *Member) askPeers(ctx context.Context, peers []string, mayBootstrap bool) (string, error) {
	clusterID := m.cfg.Meta.ClusterID()
	candidates := []placement.Node{m.cfg.Identity.Self()}
	var unreachable []string
	clusterExists := clusterID != "" || m.cfg.Meta.Disk.HasState()
	for i, r := range m.cfg.Peers.helloAll(ctx, peers) {
		// If members have restarted at new addresses, Raft cannot elect the leader that would commit those.
		if r != nil && r.ClusterID == clusterID && clusterID != "" {
			m.cfg.Meta.Raft.OverrideAddress(r.Node)
		}
		switch {
		case r == nil:
			unreachable = append(unreachable, peers[i])
		case r.Leader != "" && metadata.Supersedes(r.ClusterID, clusterID):
			// A quorum was forced without us. Our metadata belongs to the abandoned history, and cannot be replaced
			// while it is in use, so the node restarts.
			if m.cfg.Meta.Raft.IsRunning() || m.cfg.Meta.IsFollowing() {
				return "", m.cfg.Meta.Disk.MarkSuperseded()
			}
			return r.Leader, nil
		// The address now belongs to a node of another cluster, which is ignored.
		case r.ClusterID != "" && clusterID != "" && r.ClusterID != clusterID:
		case r.Leader != "" && r.ClusterID != "":
			return r.Leader, nil
		case r.ClusterID != "":
			clusterExists = true
		// Several addresses can lead to one node, including this one.
		case !containsNode(candidates, r.Node):
			candidates = append(candidates, r.Node)
		}
	}
	reason := NoLeader
	if m.lostMetadata {
		reason = "local metadata is corrupt or missing, and a quorum of the other nodes must readmit this node; " +
			NoLeader
	}

	// Bootstrapping beside an existing cluster would split the file system in two. So it needs the word of every
	// peer that there is none: a silent one may be a member.
	switch {
	case clusterExists, !mayBootstrap:
		return "", errors.New(reason + describeUnreachable(unreachable))
	case len(unreachable) > 0:
		return "", errors.New("no peer belongs to a cluster, and bootstrap requires all peers" +
			describeUnreachable(unreachable))
	case len(candidates) == 1 && slices.ContainsFunc(m.cfg.Peers.Configured(), discovery.IsSRV):
		// The other nodes' SRV records may not have appeared yet, and each node would create its own cluster.
		return "", errors.New("DNS lists no other node; " +
			"start the first node of a cluster without dns+srv:// in network.peers")
	}

	// The peers read this list from our Hello response, to agree on who bootstraps.
	m.candidates.Store(&candidates)
	return m.cfg.Identity.Self().Addr, m.bootstrap(ctx, candidates)
}

// bootstrap creates the cluster if this is the chosen node, and otherwise returns an error that
// names the chosen node.
func (m *Member) bootstrap(ctx context.Context, candidates []placement.Node) error {
	chosen, err := m.chooseBootstrapNode(ctx, candidates)
	if err != nil {
		return err
	}
	if chosen.Instance != m.cfg.Identity.Self().Instance {
		return fmt.Errorf("node %s will bootstrap the cluster", chosen.ID)
	}
	m.cfg.Log.Info("bootstrapping a new cluster")
	return m.cfg.Meta.Raft.Bootstrap(ctx)
}

// chooseBootstrapNode returns the node with the lowest ID among those that appear in every peer
// list, over the transitive closure of the lists. A node's list includes itself.
//
// Two connected nodes cannot both choose themselves: each would have to list the other, so both
// would compute the same closure. A node that no other node lists joins after the bootstrap.
func (m *Member) chooseBootstrapNode(ctx context.Context, candidates []placement.Node) (placement.Node, error) {
	all := slices.Clone(candidates)
	common := slices.Clone(candidates)

	// all grows as peers name further nodes, while common shrinks. Any missing list ends the attempt, because nodes
	// that decide from different lists could choose differently.
	for i := 0; i < len(all); i++ {
		if all[i].Instance == m.cfg.Identity.Self().Instance {
			continue
		}
		r, err := m.cfg.Peers.hello(ctx, all[i].Addr)
		if err != nil {
			return placement.Node{}, fmt.Errorf("node %s is unreachable at its advertised address: %w", all[i].ID, err)
		}

		// The list is of no use if another node has responded at that address, or if the node has not published one
		// yet. If the node has a cluster by now, the next attempt joins that.
		if r.Node.Instance != all[i].Instance || r.ClusterID != "" || len(r.Peers) == 0 {
			return placement.Node{}, fmt.Errorf("node %s has not reached all of its peers yet", all[i].ID)
		}
		common = slices.DeleteFunc(common, func(p placement.Node) bool { return !containsNode(r.Peers, p) })
		for _, p := range r.Peers {
			if !containsNode(all, p) {
				all = append(all, p)
			}
		}
	}
	if len(common) == 0 {
		return placement.Node{}, errors.New("cannot bootstrap the cluster: " +
			"no node is listed in network.peers of all other nodes")
	}

	// The instance breaks the tie between nodes that were given the same ID by mistake.
	return slices.MinFunc(common, func(a, b placement.Node) int {
		return cmp.Or(cmp.Compare(a.ID, b.ID), cmp.Compare(a.Instance, b.Instance))
	}), nil
}

func describeUnreachable(unreachable []string) string {
	if len(unreachable) == 0 {
		return ""
	}
	return "; no response from " + strings.Join(unreachable, ", ")
}

func containsNode(nodes []placement.Node, node placement.Node) bool {
	return slices.ContainsFunc(nodes, func(n placement.Node) bool { return n.Instance == node.Instance })
}

// skipUsedInodes advances a new cluster's inode counter if the targets already hold chunks, so that
// new files do not inherit them.
func (m *Member) skipUsedInodes(ctx context.Context) error {
	chunks := m.cfg.Storage.Usage().Chunks
	if chunks == 0 {
		return nil
	}
	m.cfg.Log.Warn("found chunks without metadata; load a dump before writing any data", zap.Int64("chunks", chunks))
	root, err := metadata.ReadLocal(m.cfg.Meta, (*state.State).Root)
	if err != nil {
		return err
	}
	return m.cfg.Meta.Replace(ctx, state.NewWithRoot(m.cfg.Layout(), root), &state.Holders{}, false)
}

var failBeforeRemove = failpoint.New("node.corrupt.before-remove")

// RemoveTarget requests that the leader remove the local target with the given path and instance ID
// from the cluster map. It retries transient errors, and fails if the target holds the only replica
// of any data.
func (m *Member) RemoveTarget(ctx context.Context, path string, instance uint64) error {
	return m.retry(ctx, func(ctx context.Context) error { return m.tryRemoveTarget(ctx, path, instance) })
}

func (m *Member) tryRemoveTarget(ctx context.Context, path string, instance uint64) error {
	if _, ok := FindTarget(m.cfg.Meta.Map(), m.cfg.Identity.Self().ID, instance); !ok {
		return nil
	}
	if err := failBeforeRemove.Pass(); err != nil {
		return err
	}
	_, leader := m.cfg.Meta.Leader()
	r := &wire.AdministerRequest{Action: wire.Remove, Node: m.cfg.Identity.Self().ID, Dir: path}
	_, err := rpc.Call(ctx, m.cfg.RPC, leader, wire.Administer, r)
	var st *wire.Status
	switch {
	case errors.Is(err, syscall.ENOENT): // an earlier attempt succeeded but its response was lost
		return nil
	case errors.As(err, &st) && st.Class == wire.Errno:
		return &permanentError{err}
	}
	return err
}
