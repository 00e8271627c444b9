package cluster

import (
	"slices"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

// failureDetector tracks heartbeats during one leader term.
type failureDetector struct {
	downAfter func() time.Duration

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

// health returns a node's record, and whether it was seen within cluster.down_after.
func (d *failureDetector) health(id placement.NodeID) (nodeHealth, bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	h := d.members[id]
	return h, time.Since(h.last) < d.downAfter()
}

// trackDowntime records whether a target is up and returns how long it has been down in this term.
func (d *failureDetector) trackDowntime(id placement.TargetID, up bool) time.Duration {
	d.mu.Lock()
	defer d.mu.Unlock()
	since, known := d.downSince[id]
	switch {
	case up:
		delete(d.downSince, id)
	case !known:
		since = time.Now()
		d.downSince[id] = since
	}
	if up {
		return 0
	}
	return time.Since(since)
}

// deadTargets returns the other nodes' targets that are known to be dead, so that a restarting node
// does not wait to resync from them. It returns a transient error while a new leader lacks the
// heartbeats to decide.
func (d *failureDetector) deadTargets(m *placement.Map, joining placement.NodeID) ([]placement.TargetID, error) {
	var ids []placement.TargetID
	for _, t := range m.Targets {
		if t.Node == joining || t.State == placement.Out {
			continue
		}
		node, _ := m.Node(t.Node)
		switch h, recent := d.health(t.Node); {
		case !recent, h.deadBoot == node.Boot, h.reported && !h.serves(t.ID):
			ids = append(ids, t.ID)
		case !h.reported:
			return nil, wire.Busy("waiting for a heartbeat from node %s", t.Node)
		}
	}
	return ids, nil
}

// nodeHealth is the leader's record of one node.
type nodeHealth struct {
	last     time.Time // last heartbeat or join; initially the start of the term
	reported bool      // a heartbeat has arrived, so targets is valid
	deadBoot uint64    // boot ID of a process that is known to have exited
	targets  []wire.TargetUsage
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
