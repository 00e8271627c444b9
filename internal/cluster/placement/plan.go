package placement

import (
	"cmp"
	"iter"
	"slices"
)

// maxSyncingChains limits the number of chains that add a member concurrently, because each one
// sends its writes to an additional target while it resyncs.
const maxSyncingChains = 96

// PlanRebalance recomputes each chain's Goal from the targets that are neither draining nor out.
// [Map.AdvanceRebalance] then moves the chains toward their goals.
func (m *Map) PlanRebalance() {
	eligible := slices.DeleteFunc(slices.Clone(m.Targets), func(t Target) bool { return t.State == Draining || t.State == Out })
	for i, pool := range m.Pools {
		old := make([][]TargetID, len(pool))
		for g, c := range pool {
			if old[g] = c.Goal; len(old[g]) == 0 {
				old[g] = slices.Concat(c.Serving, c.Syncing, c.Offline)
			}
		}
		goals := Balance(old, eligible, i+1)
		if len(pool) == 0 {
			pool = make([]Chain, len(goals))
		}
		pool = slices.Clone(pool)
		for g := range goals {
			pool[g].Goal = goals[g]
		}
		m.Pools[i] = pool
	}
}

// AdvanceRebalance moves the chains one step toward their goals. A chain whose goal members all
// serve drops its other members. The remaining chains start to resync their missing members, a
// limited number at a time, those with the fewest replicas first.
func (m *Map) AdvanceRebalance() {
	var waiting []*Chain
	busy := 0
	for c := range m.mutableChains() {
		if m.OnlineReplicas(c) > 0 {
			c.pruneMembers()
		}
		switch {
		case len(c.Serving) == 0: // all replicas were lost
			if next := m.missingMembers(c); len(next) > 0 { // leftover data may differ, so only one target serves
				c.Serving, c.Syncing = next[:1], next[1:]
			}
		case m.OnlineReplicas(c) == 0: // no source to copy from; must not occupy a resync slot
		case len(c.Syncing) > 0:
			busy++
		case len(m.missingMembers(c)) > 0:
			waiting = append(waiting, c)
		}
	}
	slices.SortStableFunc(waiting, func(a, b *Chain) int { return cmp.Compare(len(a.Serving), len(b.Serving)) })
	for _, c := range waiting[:min(len(waiting), max(maxSyncingChains-busy, 0))] {
		c.Syncing = m.missingMembers(c)
	}
}

// UpdateRoles moves chain members between Serving, Syncing and Offline according to their states.
// Targets in down are treated as offline regardless of their state.
//
// If all serving members of a chain are offline, they all remain in Serving: each has every
// acknowledged write, and it is unknown which of them will return intact.
func (m *Map) UpdateRoles(down []TargetID) {
	state := map[TargetID]TargetState{}
	for _, t := range m.Targets {
		if state[t.ID] = t.State; t.State.Online() && slices.Contains(down, t.ID) {
			state[t.ID] = Down
		}
	}
	online := func(id TargetID) bool { return state[id].Online() }
	for c := range m.mutableChains() {
		c.Syncing, c.Offline = partitionTargets(slices.Concat(c.Syncing, c.Offline), online)
		if serving, offline := partitionTargets(c.Serving, online); len(serving) > 0 {
			c.Serving = serving
			c.Offline, _ = partitionTargets(slices.Concat(offline, c.Offline), func(id TargetID) bool { return state[id] != Out })
		}
	}
}

// RemoveFromChains removes targets from all chains. Unless force is set, they remain in the chains
// that no other target serves. Otherwise those chains promote a stale replica if they have one, and
// their groups are returned.
func (m *Map) RemoveFromChains(ids []TargetID, force bool) (lost PoolGroups) {
	keep := func(id TargetID) bool { return !slices.Contains(ids, id) }
	for c := range m.mutableChains() {
		c.Syncing, _ = partitionTargets(c.Syncing, keep)
		c.Offline, _ = partitionTargets(c.Offline, keep)
		switch serving, _ := partitionTargets(c.Serving, keep); {
		case len(serving) > 0 || len(c.Serving) == 0:
			c.Serving = serving
		case !force:
		case len(c.Syncing) > 0:
			c.Serving, c.Syncing, c.LossEpoch = c.Syncing[:1], c.Syncing[1:], m.Epoch+1
		case len(c.Offline) > 0:
			c.Serving, c.Offline, c.LossEpoch = c.Offline[:1], c.Offline[1:], m.Epoch+1
		default:
			c.Serving, c.LossEpoch = nil, m.Epoch+1
		}
	}
	return m.GroupsLostSince(m.Epoch)
}

// MarkRebooted records that the targets of a node have lost their unsynced data, and returns the
// groups that still depend on them. Their chains must already have failed over wherever possible.
func (m *Map) MarkRebooted(node NodeID) PoolGroups {
	rebooted := map[TargetID]bool{}
	for _, t := range m.Targets {
		rebooted[t.ID] = t.Node == node
	}
	for c := range m.mutableChains() {
		if slices.ContainsFunc(c.Serving, func(id TargetID) bool { return rebooted[id] }) {
			c.LossEpoch = m.Epoch + 1
		}
	}
	return m.GroupsLostSince(m.Epoch)
}

// GroupsLostSince returns the groups that may have lost unsynced data after epoch e.
func (m *Map) GroupsLostSince(e Epoch) (lost PoolGroups) {
	for p, pool := range m.Pools {
		for g := range pool[:min(len(pool), Groups)] {
			if pool[g].LossEpoch > e {
				lost[p].Add(g)
			}
		}
	}
	return lost
}

// mutableChains copies the pools and yields each chain for modification. The member slices are
// still shared with other maps and must not be modified in place.
func (m *Map) mutableChains() iter.Seq[*Chain] {
	return func(yield func(*Chain) bool) {
		for i := range m.Pools {
			m.Pools[i] = slices.Clone(m.Pools[i])
			for g := range m.Pools[i] {
				if !yield(&m.Pools[i][g]) {
					return
				}
			}
		}
	}
}

func partitionTargets(ids []TargetID, match func(TargetID) bool) (yes, no []TargetID) {
	for _, id := range ids {
		if match(id) {
			yes = append(yes, id)
		} else {
			no = append(no, id)
		}
	}
	return yes, no
}

// pruneMembers drops members that are not in the goal. Serving members are dropped only once all
// goal members serve.
func (c *Chain) pruneMembers() {
	stray := func(id TargetID) bool { return !slices.Contains(c.Goal, id) }
	if len(c.Goal) == 0 {
		return
	}
	c.Syncing = slices.DeleteFunc(slices.Clone(c.Syncing), stray)
	c.Offline = slices.DeleteFunc(slices.Clone(c.Offline), stray)
	if !slices.ContainsFunc(c.Goal, func(id TargetID) bool { return !slices.Contains(c.Serving, id) }) {
		c.Serving = slices.Clone(c.Goal)
	}
}

// missingMembers returns the goal targets that are up but not yet members of c.
func (m *Map) missingMembers(c *Chain) []TargetID {
	members := slices.Concat(c.Serving, c.Syncing, c.Offline)
	return slices.DeleteFunc(slices.Clone(c.Goal), func(id TargetID) bool {
		t, _ := m.Target(id)
		return t.State != Up || slices.Contains(members, id)
	})
}

// UsesTarget reports whether target id is a member of any chain or of its goal.
func (m *Map) UsesTarget(id TargetID) bool {
	for _, pool := range m.Pools {
		for _, c := range pool {
			if slices.Contains(slices.Concat(c.Serving, c.Syncing, c.Offline, c.Goal), id) {
				return true
			}
		}
	}
	return false
}

// Health counts chains by condition. A chain can be in several categories.
type Health struct {
	Misplaced   int // serving members differ from the goal
	Degraded    int // fewer online replicas than the goal, but at least one
	Unavailable int // no online replica

	Syncing int // a member is resyncing
	Stuck   int // misplaced, and blocked until a target returns or is removed
}

// Health summarizes all chains, including those of empty pools.
func (m *Map) Health() (h Health) {
	for _, pool := range m.Pools {
		for _, c := range pool {
			up := m.OnlineReplicas(&c)
			if !slices.Equal(c.Serving, c.Goal) {
				h.Misplaced++
				if up == 0 || len(c.Syncing) == 0 && len(m.missingMembers(&c)) == 0 {
					h.Stuck++
				}
			}
			if len(c.Syncing) > 0 {
				h.Syncing++
			}
			switch {
			case up == 0:
				h.Unavailable++
			case up < len(c.Goal):
				h.Degraded++
			}
		}
	}
	return h
}

// WritableLayout returns the layout to use for a new file that requests l. It raises the
// replication factor if that is necessary for every chain to have an online replica. If no factor
// achieves that, it returns l.
func (m *Map) WritableLayout(l Layout) Layout {
	if !slices.ContainsFunc(m.Targets, func(t Target) bool { return !t.State.Online() }) {
		return l
	}
	for r := l.Replicas; r <= MaxReplicas; r++ {
		if !slices.ContainsFunc(m.Pools[r-1], func(c Chain) bool { return m.OnlineReplicas(&c) == 0 }) {
			l.Replicas = r
			break
		}
	}
	return l
}

// OnlineReplicas returns the number of c's serving members that are online.
func (m *Map) OnlineReplicas(c *Chain) (n int) {
	for _, id := range c.Serving {
		if t, _ := m.Target(id); t.State.Online() {
			n++
		}
	}
	return n
}

// CountSoleReplicas returns the number of chains served only by targets in ids, in the pools with
// the given replication factors.
func (m *Map) CountSoleReplicas(ids []TargetID, replicas []uint8) (n int) {
	for _, r := range replicas {
		for _, c := range m.Pools[r-1] {
			if len(c.Serving) > 0 && !slices.ContainsFunc(c.Serving, func(id TargetID) bool { return !slices.Contains(ids, id) }) {
				n++
			}
		}
	}
	return n
}
