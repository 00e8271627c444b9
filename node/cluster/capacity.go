package cluster

import (
	"context"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Each threshold clears lower than it sets, because every crossing changes the cluster map, and a target near one would
// otherwise do that all the time.
const (
	// decommissionFullAfter is how long a target must stay full before it is decommissioned. When space is
	// freed in a full cluster, some targets report it later than others.
	decommissionFullAfter = 5 * time.Second
	// stepDownInterval limits leadership transfers, since the other nodes may be full too.
	stepDownInterval = 30 * time.Second
	// A target is nearly full from the first percentage of used space until it falls below the second.
	nearFullPercent      = 85
	nearFullClearPercent = 80
	// Likewise for a crowded one, in percentage points above the cluster as a whole.
	crowdedPoints      = 4
	crowdedClearPoints = 1
)

// Capacity returns the total and free bytes of all healthy targets, before replication. It returns
// a redirect if this node is not the leader.
func (c *Controller) Capacity() (total, free int64, err error) {
	d, err := c.detector.Current()
	if err != nil {
		return 0, 0, err
	}
	for _, node := range c.cfg.Meta.Map().Nodes {
		h, up := d.health(node.ID)
		for _, t := range h.targets {
			if up && t.Fault == "" {
				total += t.Bytes
				free += max(t.Bytes-t.Used, 0)
			}
		}
	}
	return total, free, nil
}

// countSharers returns for each target in r how many healthy targets are on its file system, which
// may belong to several nodes of a host. d.mu must be held.
func (d *failureDetector) countSharers(r *wire.HeartbeatRequest, m *placement.Map) []uint32 {
	self, _ := m.Node(r.Node)
	byDevice := map[uint64]uint32{}
	for i := range m.Nodes {
		node := &m.Nodes[i] // copies would dominate the cost of a heartbeat

		// Device numbers can be compared only within a machine. A node whose host is unknown counts only its own
		// targets.
		if self.Host == 0 && node.ID != self.ID || node.Host.Machine() != self.Host.Machine() {
			continue
		}
		for _, t := range d.members[node.ID].targets {
			if t.Device != 0 && t.Fault == "" {
				byDevice[t.Device]++
			}
		}
	}
	counts := make([]uint32, len(r.Targets))
	for i, t := range r.Targets {
		counts[i] = max(byDevice[t.Device], 1)
	}
	return counts
}

// divideSharedDisks limits the size of each target to its share of its file system. A node does that itself, but its
// report predates the targets that have joined since its previous heartbeat.
func divideSharedDisks(nodes []wire.NodeStatus) {
	type disk struct {
		machine placement.HostID
		node    placement.NodeID // only if the machine is unknown
		device  uint64
	}
	disks := map[disk][]*wire.TargetUsage{}
	for _, n := range nodes {
		key := disk{machine: n.Node.Host.Machine()}
		if n.Node.Host == 0 {
			key.node = n.Node.ID
		}
		for i := range n.Targets {
			if u := &n.Targets[i].TargetUsage; u.Device != 0 && u.Fault == "" {
				key.device = u.Device
				disks[key] = append(disks[key], u)
			}
		}
	}
	for _, sharers := range disks {
		for _, u := range sharers {
			share := u.Allocated + u.Spare/int64(len(sharers))
			u.Bytes = max(min(u.Bytes, share), u.Used)
		}
	}
}

// updateFillLevels publishes which targets are nearly full or crowded. Local files fill the targets
// unevenly, and one full target would fail the writes to all striped files. Replication also takes more
// care with them.
func (c *Controller) updateFillLevels(ctx context.Context, d *failureDetector) error {
	total, free, err := c.Capacity()
	if err != nil {
		return err
	}
	var next command.SetFillLevels
	m := c.cfg.Meta.Map()
	changed := false
	mean := 1 - float64(free)/float64(max(total, 1))
	severalHosts := m.HasSeveralHosts()
	for _, t := range m.Targets {
		h, _ := d.health(t.Node)

		// A target without a report keeps its flags. Otherwise each new leader would clear them all until the first
		// heartbeats arrive.
		nearFull := t.NearFull
		crowded := t.Crowded

		// A healthy target may report no capacity at all, if it is empty and its disk is full.
		if u := h.usage(t.ID); u.Bytes > 0 || h.serves(t.ID) {
			nearFull = isNearFull(u, t.NearFull)

			// On a single host the hash alone places striped files, so the flag would change the map to no effect.
			crowded = severalHosts && isCrowded(u, mean, t.Crowded)
		}
		changed = changed || nearFull != t.NearFull
		if nearFull {
			next.NearFull = append(next.NearFull, t.ID)
		}
		changed = changed || crowded != t.Crowded
		if crowded {
			next.Crowded = append(next.Crowded, t.ID)
		}
	}

	// The command makes a new map, which every node and client then fetches.
	if !changed {
		return nil
	}
	c.cfg.Log.Info("the set of nearly full or crowded targets has changed",
		zap.Any("near_full", next.NearFull), zap.Any("crowded", next.Crowded))
	return c.cfg.Meta.Submit(ctx, &next)
}

// isCrowded reports whether a target is markedly fuller than the cluster, whose used fraction is mean. was is the
// previous result.
func isCrowded(u wire.TargetUsage, mean float64, was bool) bool {
	points := 100 * (float64(u.Used)/float64(max(u.Bytes, 1)) - mean)
	return points >= crowdedPoints || was && points >= crowdedClearPoints
}

func isNearFull(u wire.TargetUsage, was bool) bool {
	if was {
		return u.Used >= u.Bytes/100*nearFullClearPercent
	}
	return u.Used >= u.Bytes/100*nearFullPercent
}

// newDecommissionJob returns a job that decommissions a target that stays full. The target keeps serving
// meanwhile.
func (c *Controller) newDecommissionJob(d *failureDetector) func(context.Context) error {
	var last placement.TargetID
	var since time.Time
	return func(ctx context.Context) error {
		full := c.findFullTarget(d)
		if full.ID != last {
			last = full.ID
			since = time.Now()
		}
		if full.ID == 0 || time.Since(since) < decommissionFullAfter {
			return nil
		}
		decommission := &wire.AdministerRequest{Action: wire.Decommission, Node: full.Node, Dir: full.Path}
		if _, err := c.administer(ctx, decommission); err != nil {
			return err
		}
		c.cfg.Log.Error("target is full; decommissioning it (free some space, then run 'benchfs cluster recommission')",
			zap.String("node", string(full.Node)), zap.String("dir", full.Path))
		return nil
	}
}

// findFullTarget returns a target that cannot fit another chunk while enough others have ample
// space, as when another program fills its disk. It returns the zero value if there is none, or if
// the whole cluster is nearly full.
func (c *Controller) findFullTarget(d *failureDetector) (full placement.Target) {
	var used, bytes int64
	withSpace := map[placement.NodeID]bool{}
	for _, t := range c.cfg.Meta.Map().Targets {
		h, _ := d.health(t.Node)
		u := h.usage(t.ID)
		used += u.Used
		switch {
		case t.State != placement.Up || !h.serves(t.ID):
		case u.Bytes-u.Used < int64(c.cfg.Layout().ChunkBytes):
			full = t
		default:
			bytes += u.Bytes
			withSpace[t.Node] = true
		}
	}

	// A decommission must not fill the other targets in turn, so all data has to fit in three quarters of their
	// capacity, which is below nearFullPercent.
	if used >= bytes*3/4 || len(withSpace) < int(c.cfg.Layout().Replicas) {
		return placement.Target{}
	}
	return full
}

// stepDownIfFull transfers leadership if this node's metadata disk is full.
func (c *Controller) stepDownIfFull(ctx context.Context) error {
	if !c.cfg.Meta.Disk.IsFull() || len(c.cfg.Meta.Map().Nodes) < 2 || time.Since(c.lastStepDown) < stepDownInterval {
		return nil
	}
	c.lastStepDown = time.Now()
	c.cfg.Log.Error("metadata disk is full; transferring leadership", zap.String("dir", c.cfg.DataDir))
	return c.cfg.Meta.Raft.TransferLeadership(ctx)
}
