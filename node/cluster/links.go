package cluster

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/model/placement"
)

const (
	// joinGrace is how long after a join reports about a node may refer to its previous process. Four heartbeats
	// leave its peers time to probe it and to report again.
	joinGrace = 4 * timing.HeartbeatInterval
	// holdDown is how long a node that was failed over while it sent heartbeats must be free of
	// faults before it returns, so that an intermittent fault does not make it flap.
	holdDown = 10 * time.Second
)

// link is a pair of live nodes, of which one cannot reach the other.
type link struct{ from, to placement.NodeID }

// String describes the fault.
func (l link) String() string { return fmt.Sprintf("node %s cannot reach node %s", l.from, l.to) }

// brokenLinks returns the reported links whose two ends still send heartbeats. d.mu must be held.
func (d *failureDetector) brokenLinks(m *placement.Map) (links []link) {
	for _, node := range m.Nodes {
		from := d.members[node.ID]
		if time.Since(from.heard) >= d.downAfter() {
			continue
		}
		for _, id := range slices.Sorted(maps.Keys(from.unreachable)) {
			to := d.members[id]
			if to.heard.After(from.unreachable[id]) && time.Since(to.heard) < d.downAfter() &&
				time.Since(to.joined) > joinGrace {
				links = append(links, link{node.ID, id})
			}
		}
	}
	return links
}

// describeRelays returns a problem for each node that clients reach only through another one. Such
// a node stays in service. d.mu must be held.
func (d *failureDetector) describeRelays(m *placement.Map) map[placement.NodeID]string {
	problems := map[placement.NodeID]string{}
	for _, node := range m.Nodes {
		if relay := d.members[node.ID]; time.Since(relay.heard) < d.downAfter() {
			for _, c := range relay.relayed {
				problems[c.To] = fmt.Sprintf("a client on %s cannot reach node %s and is relayed by node %s",
					c.Host, c.To, node.ID)
			}
		}
	}
	return problems
}

// laggingReplica is the problem of a node that lacks a cluster map.
const laggingReplica = "its metadata replica is not keeping up with the leader"

// review decides which nodes are denied a lease. Such a node times out like one that sends no
// heartbeats, so its last lease has expired by the time its chains fail over.
func (d *failureDetector) review(m *placement.Map, leader placement.NodeID) {
	online := map[placement.NodeID][]placement.TargetID{}
	for _, t := range m.Targets {
		if t.State.Online() {
			online[t.Node] = append(online[t.Node], t.ID)
		}
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	links := d.brokenLinks(m)
	ends := d.describeRelays(m)
	for _, l := range links {
		ends[l.from] = l.String()
		ends[l.to] = l.String()
	}

	// A broken link blocks every chain that has both ends, so one end must leave. Preferring the end that is
	// already excluded keeps the choice stable: if it alternated, neither lease would run out. Groups with one
	// replica are ignored, since every node has some.
	faults := coverLinks(links, func(id placement.NodeID) exclusionCost {
		switch {
		case len(online[id]) == 0:
			return costOffline
		case m.CountSoleReplicas(online[id], []uint8{2, 3}) > 0:
			return costSoleReplica
		case id == leader:
			return costLeader
		case d.members[id].fault != "":
			return costExcluded
		}
		return costDefault
	})
	for _, node := range m.Nodes {
		id := node.ID
		h := d.members[node.ID]

		// The flag dates from the last heartbeat, and must not be given as the reason for a node that has since
		// gone silent.
		// A node that is catching up after an outage has no fault, since that would be held against it for holdDown.
		// It gets no lease while it lags anyway.
		isReturning := h.expired && h.fault == ""
		if h.lagging && time.Since(h.heard) < d.downAfter() && !isReturning {
			faults[id] = laggingReplica
		}
		h.brokenLink = ends[id]
		h.setFault(faults[id], d.downAfter())

		// Both are set under the lock of recordHeartbeat. A heartbeat that arrives before the failover is committed
		// would otherwise get a lease that outlasts it.
		// Once no target is online, the failover is over, and the node must be able to get a lease again to return.
		h.expired = time.Since(h.last) >= d.downAfter()
		h.failingOver = h.expired && len(online[id]) > 0
		d.members[id] = h
	}
}

// exclusionCost ranks the nodes that could be taken out of service to avoid a broken link.
type exclusionCost int

const (
	costOffline  exclusionCost = iota // already out of service
	costExcluded                      // its lease is already running out
	costDefault
	costLeader
	costSoleReplica // other replicas have yet to resync from it
)

// coverLinks chooses one end of every link to exclude, and returns the reason for each chosen node.
// It approximates a minimum vertex cover: unless one end is already offline, the end with more
// broken links goes, so that a node that reaches nobody cannot evict the others.
func coverLinks(links []link, costOf func(placement.NodeID) exclusionCost) map[placement.NodeID]string {
	degree := map[placement.NodeID]int{}
	cost := map[placement.NodeID]exclusionCost{}
	for _, l := range links {
		degree[l.from]++
		degree[l.to]++
	}
	for id := range degree {
		cost[id] = costOf(id)
	}
	excluded := map[placement.NodeID]string{}
	for _, l := range links {
		if excluded[l.from] != "" || excluded[l.to] != "" {
			continue
		}
		id := slices.MinFunc([]placement.NodeID{l.to, l.from}, func(a, b placement.NodeID) int {
			if cost[a] == costOffline || cost[b] == costOffline {
				return cmp.Or(cmp.Compare(cost[a], cost[b]), degree[b]-degree[a])
			}
			return cmp.Or(degree[b]-degree[a], cmp.Compare(cost[a], cost[b]))
		})
		excluded[id] = l.String()
	}
	return excluded
}
