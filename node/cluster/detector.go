package cluster

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

// failureDetector tracks heartbeats during one leader term.
type failureDetector struct {
	downAfter func() time.Duration

	candidate    atomic.Value  // placement.NodeID of the node that is to ask for a metadata replica
	flushVersion atomic.Uint64 // see state.State.FlushVersion; heartbeats must not wait for the state

	mu        sync.Mutex
	members   map[placement.NodeID]nodeHealth
	downSince map[placement.TargetID]time.Time
}

// newFailureDetector treats every node as seen just now, so that node leases granted by earlier
// leaders expire before any target is marked down.
func newFailureDetector(nodes []placement.Node, downAfter func() time.Duration) *failureDetector {
	d := &failureDetector{
		downAfter: downAfter,
		members:   map[placement.NodeID]nodeHealth{},
		downSince: map[placement.TargetID]time.Time{},
	}
	now := time.Now()
	for _, node := range nodes {
		d.members[node.ID] = nodeHealth{last: now}
	}
	return d
}

// update modifies a node's record under the lock.
func (d *failureDetector) update(id placement.NodeID, change func(*nodeHealth)) {
	d.mu.Lock()
	defer d.mu.Unlock()
	h := d.members[id]
	change(&h)
	d.members[id] = h
}

// health returns a node's record, and whether its lease was renewed within cluster.down_after.
func (d *failureDetector) health(id placement.NodeID) (nodeHealth, bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	h := d.members[id]
	return h, time.Since(h.last) < d.downAfter()
}

// recordHeartbeat stores a node's report and decides whether to renew its lease.
func (d *failureDetector) recordHeartbeat(
	r *wire.HeartbeatRequest, leader placement.NodeID, current func() *placement.Map,
) *wire.HeartbeatReply {
	d.mu.Lock()
	defer d.mu.Unlock()
	h := d.members[r.Node]
	now := time.Now()
	h.stall = r.Stalled
	h.stallHeard = now

	// A node with a hung metadata disk only gives its reason. It must time out like a silent one.
	if h.stall != "" {
		d.members[r.Node] = h
		return &wire.HeartbeatReply{}
	}

	// The time of the first report is kept. Only a peer that we have heard from since then is behind a broken link,
	// and not dead.
	unreachable := map[placement.NodeID]time.Time{}
	for _, id := range r.Unreachable {
		unreachable[id] = cmp.Or(h.unreachable[id], now)
	}

	// The previous response to a node that returns from an outage predates its failover. Measured against that, the
	// node would return while it is still catching up, and be failed over again.
	if h.expired && now.Sub(h.heard) >= d.downAfter() {
		h.sentEpoch = current().Epoch
	}
	h.heard = now
	h.reported = true
	h.targets = r.Targets
	h.unreachable = unreachable
	h.relayed = r.Relayed
	h.store = r.Store

	// A node that still lacks the map named in the previous response cannot accept requests routed with it.
	h.lagging = r.Epoch < h.sentEpoch

	// The node uses the lease only once it has the map of this epoch. The epoch is read under the lock: an earlier
	// value could predate a failover that has just completed, and the node would serve chains that it has left.
	h.sentEpoch = current().Epoch

	// Only a renewal counts as a sign of life. A node that is denied one is thus failed over by the same timeout as
	// a dead one, after its last lease has ended.
	lease := h.fault == "" && !h.failingOver && !h.lagging
	if lease {
		h.last = now
		h.joinProblem = ""
	}
	h.settings = r.Shared

	// The record is stored twice, because findConflicts may read this node's own settings from it.
	d.members[r.Node] = h
	conflicts := d.findConflicts(r.Shared, leader, current())
	h.warnings = slices.Concat(r.Warnings, conflicts)
	d.members[r.Node] = h
	return &wire.HeartbeatReply{
		Epoch: h.sentEpoch, Lease: lease, Problem: h.problem(d.downAfter()), Conflicts: conflicts,
		Sharers:      d.countSharers(r, current()),
		FlushVersion: d.flushVersion.Load(), Recruit: d.candidate.Load() == r.Node,
	}
}

// beingRemoved is the fault of a node whose lease has been revoked.
const beingRemoved = "it is being removed"

// revokeLease returns nil if a node's targets can be taken out of their chains at once. Otherwise it stops renewing
// the node's lease, and returns a transient error until that has ended. With a lease and an old map, the targets would
// serve reads while they miss writes.
func (d *failureDetector) revokeLease(m *placement.Map, node placement.NodeID, ids []placement.TargetID) (err error) {
	d.update(node, func(h *nodeHealth) {
		mayServe := func(id placement.TargetID) bool {
			t, _ := m.Target(id)
			return t.State.Online() && m.UsesTarget(id) && (!h.reported || h.serves(id))
		}
		if !slices.ContainsFunc(ids, mayServe) {
			return
		}

		// The removal may be committed long after its request has failed. Unless restoreLease ends the hold, the hold
		// therefore lasts until the node has been failed over, so that it gets no new lease for its old chains.
		h.setFault(beingRemoved, d.downAfter())
		if end := time.Now().Add(d.downAfter()); end.After(h.holdUntil) {
			h.holdUntil = end
		}
		if time.Since(h.last) < timing.MinDownAfter {
			err = wire.Busy("waiting for the lease of node %s to end", node)
		}
	})
	return err
}

// restoreLease undoes revokeLease once the targets have left their chains.
func (d *failureDetector) restoreLease(node placement.NodeID) {
	d.update(node, func(h *nodeHealth) {
		if h.fault == beingRemoved {
			h.fault = ""
			h.holdUntil = time.Time{}
		}
	})
}

// trackDowntime records whether a target is up and returns how long it has been down in this term.
func (d *failureDetector) trackDowntime(id placement.TargetID, up bool) time.Duration {
	d.mu.Lock()
	defer d.mu.Unlock()
	if up {
		delete(d.downSince, id)
		return 0
	}
	if d.downSince[id].IsZero() {
		d.downSince[id] = time.Now()
	}
	return time.Since(d.downSince[id])
}

// getDowntime returns how long a target has been down in this term.
func (d *failureDetector) getDowntime(id placement.TargetID) time.Duration {
	d.mu.Lock()
	defer d.mu.Unlock()
	if since, down := d.downSince[id]; down {
		return time.Since(since)
	}
	return 0
}

// deadTargets returns the other nodes' targets that are known to be dead, so that a restarting node
// does not wait to resync from them. It returns a transient error while a new leader lacks the
// heartbeats to decide.
func (d *failureDetector) deadTargets(m *placement.Map, joining map[placement.NodeID]bool,
) ([]placement.TargetID, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	var ids []placement.TargetID
	for _, t := range m.Targets {
		if joining[t.Node] || t.State == placement.Out {
			continue
		}
		node, _ := m.Node(t.Node)
		switch h := d.members[t.Node]; {
		case time.Since(h.last) >= d.downAfter():
			// A lease granted during planning would outlast the failover.
			h.failingOver = h.failingOver || t.State.Online()
			d.members[t.Node] = h
			ids = append(ids, t.ID)
		case h.deadBoot == node.Boot, h.reported && !h.serves(t.ID):
			ids = append(ids, t.ID)
		case !h.reported:
			return nil, wire.Busy("waiting for a heartbeat from node %s", t.Node)
		}
	}
	return ids, nil
}

// nodeHealth is the leader's record of one node.
type nodeHealth struct {
	last     time.Time // last lease renewal or join; initially the start of the term
	reported bool      // a heartbeat has arrived, so targets is valid
	deadBoot uint64    // boot ID of a process that is known to have exited
	targets  []wire.TargetUsage
	settings wire.Settings // those that must be the same on all nodes
	warnings []string      // about its settings
	store    wire.StoreReport

	reachedBoot uint64 // boot ID of the process that last responded to the probe of a join
	joined      time.Time
	joinProblem string                         // why a restarted node has not joined yet
	heard       time.Time                      // last heartbeat, even if it renewed no lease
	unreachable map[placement.NodeID]time.Time // when each peer was first reported; immutable
	relayed     []wire.RelayedClient
	sentEpoch   placement.Epoch // in the last heartbeat response
	lagging     bool            // the node had not applied the epoch of the previous response
	stall       string          // see wire.HeartbeatRequest.Stalled
	stallHeard  time.Time       // when that was reported

	// The remaining fields are set by review; deadTargets also sets failingOver, and revokeLease the fault.
	expired     bool   // no lease was renewed for cluster.down_after
	failingOver bool   // the targets are about to be marked down, so no lease may be granted
	brokenLink  string // a broken link of which the node is either end
	fault       string // why the node is denied a lease
	faultSince  time.Time
	holdUntil   time.Time
}

// setFault sets or clears the fault. One that has lasted for downAfter is kept for holdDown.
func (h *nodeHealth) setFault(fault string, downAfter time.Duration) {
	switch now := time.Now(); {
	case fault == "" && now.Before(h.holdUntil):
		return
	case h.fault == "":
		h.faultSince = now
	case fault != "" && now.Sub(h.faultSince) >= downAfter:
		h.holdUntil = now.Add(holdDown)
	}
	h.fault = fault
}

// problem describes why the node is down or degraded, or returns "".
func (h *nodeHealth) problem(downAfter time.Duration) string {
	switch {
	case h.joinProblem != "":
		return h.joinProblem
	case h.stall != "" && time.Since(h.stallHeard) < downAfter:
		return h.stall
	case time.Since(h.last) < downAfter:
		return cmp.Or(h.fault, h.brokenLink)
	case h.fault != "":
		return "out of service: " + h.fault
	case h.lagging && time.Since(h.heard) < downAfter:
		return "out of service: " + laggingReplica
	}
	return "the leader receives no heartbeats from it"
}

// usage returns the last reported usage of a target.
func (h *nodeHealth) usage(id placement.TargetID) wire.TargetUsage {
	for _, u := range h.targets {
		if u.Target == id {
			return u
		}
	}
	return wire.TargetUsage{Target: id}
}

// serves reports whether the last heartbeat listed the target as healthy.
func (h *nodeHealth) serves(id placement.TargetID) bool {
	return slices.ContainsFunc(h.targets, func(u wire.TargetUsage) bool { return u.Target == id && u.Fault == "" })
}
