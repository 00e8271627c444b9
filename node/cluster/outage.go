package cluster

import (
	"time"

	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

// FindDownSince returns the Unix time at which the first of a node's targets went offline, or 0.
func FindDownSince(m *placement.Map, node placement.NodeID) (since uint32) {
	for _, t := range m.Targets {
		if t.Node == node && t.DownSince != 0 && (since == 0 || t.DownSince < since) {
			since = t.DownSince
		}
	}
	return since
}

// countGroups returns the number of placement groups with the given replication factors.
func countGroups(m *placement.Map, factors []uint8) (n int) {
	for _, r := range factors {
		n += m.CountGroups(r)
	}
	return n
}

// describeOutage returns the effect of a node's offline targets and the state of their repair. factors
// are the replication factors in use, in ascending order.
func (c *Controller) describeOutage(
	d *failureDetector, m *placement.Map, node placement.NodeID, impact placement.Impact, factors []uint8,
) wire.Outage {
	up := 0
	down := false
	var downtime time.Duration
	for i := range m.Targets {
		if t := &m.Targets[i]; t.State == placement.Up {
			up++
		} else if t.State == placement.Down && t.Node == node {
			down = true
			downtime = max(downtime, d.getDowntime(t.ID))
		}
	}
	o := wire.Outage{Since: FindDownSince(m, node), Groups: countGroups(m, factors), Impact: impact}

	// The first case that applies wins. Repairs that are scheduled or running come first, then the reasons why none
	// is possible, and last the cases with nothing to repair.
	switch {
	case o.Repairable > 0 && down:
		// Re-replication starts when the detector marks the target out. Its downtime restarts with each leader, so
		// the estimate uses that, and not the time in the map.
		wait := max(time.Duration(c.cfg.Settings().OutAfter)-downtime, 0)
		o.Repair = wire.RepairScheduled
		o.RepairIn = uint32((wait + time.Second - 1) / time.Second)
	case o.Repairable > 0:
		o.Repair = wire.RepairRunning
	case o.Unavailable > 0:
		o.Repair = wire.RepairNoSource
	// Chains may no longer name this node, and still be too short because fewer targets are up than files need.
	case o.Degraded > 0, len(factors) > 0 && up < int(factors[len(factors)-1]):
		o.Repair = wire.RepairNoSpare
	case down || len(factors) == 0:
		o.Repair = wire.RepairUnneeded
	default:
		o.Repair = wire.RepairDone
	}
	return o
}
