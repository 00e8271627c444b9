package placement

import (
	"cmp"
	"iter"
	"slices"
)

// limitSyncingChains returns the number of chains that may add a member concurrently. Each one sends its writes to an
// additional target while it resyncs. The limit grows with the cluster so that all disks can take part.
func (m *Map) limitSyncingChains() int { return max(96, len(m.Targets)) }

// Seal finishes m as the successor of prev, at Unix time now. It advances the rebalancing, and sets
// the epochs and the derived fields. The pools marked as empty have no data to copy, so they reach
// their goals at once.
func (m *Map) Seal(prev *Map, empty [MaxReplicas]bool, now int64) {
	for p := range m.Pools {
		if empty[p] {
			m.skipResync(p) // first, so that it uses none of the limited resync slots
		}
	}
	m.AdvanceRebalance()
	m.Epoch = prev.Epoch + 1
	m.stampDowntime(now)

	// A new epoch makes a chain reject the requests under way, so it keeps its old one, or after a split its
	// parent's, unless its members have changed or it has lost data. A pool that is shared with prev is unchanged,
	// and must not be written because prev has readers.
	for p, pool := range m.Pools {
		before := prev.Pools[p]
		shared := len(pool) > 0 && len(before) > 0 && &pool[0] == &before[0]
		for g := 0; g < len(pool) && !shared; g++ {
			c := &pool[g]
			c.Epoch = m.Epoch
			if len(before) == 0 || c.LossEpoch == m.Epoch {
				continue
			}
			if parent := &before[Slot(g).Group(len(before))]; c.SameMembers(*parent) {
				c.Epoch = parent.Epoch
			}
		}
	}
	m.updateAvailability()
}

// skipResync makes the members of each goal in pool p serve at once. The pool has no data, so there is nothing to
// copy, and any earlier loss no longer matters.
func (m *Map) skipResync(p int) {
	isOffline := func(id TargetID) bool { return !m.findState(id).Online() }
	isIn := func(id TargetID) bool { return m.findState(id) != Out }
	for c := range m.editPool(p, func(c *Chain) bool { return !c.isSettled() || c.LossEpoch != 0 }) {
		if !slices.ContainsFunc(c.Goal, isOffline) && len(c.Goal) > 0 {
			*c = Chain{Serving: c.Goal, Goal: c.Goal}
		} else if members, _ := partitionTargets(c.Goal, isIn); len(members) > 0 {
			*c = Chain{Serving: members, Goal: c.Goal}
			c.updateRoles(m.findState)
		}
	}
}

func (m *Map) updateAvailability() {
	anyOffline := slices.ContainsFunc(m.Targets, func(t Target) bool { return !t.State.Online() })
	for p, pool := range m.Pools {
		m.Unavailable[p] = false
		for g := 0; anyOffline && g < len(pool) && !m.Unavailable[p]; g++ {
			m.Unavailable[p] = m.OnlineReplicas(&pool[g]) == 0
		}
	}
}

// AdvanceRebalance moves the chains one step toward their goals. A chain whose goal members all
// serve lets its other members leave. The remaining chains start to resync their missing members, a
// limited number at a time, those with the fewest replicas first.
func (m *Map) AdvanceRebalance() {
	var waiting []*Chain
	busy := 0
	for c := range m.editChains(func(c *Chain) bool { return !c.isSettled() }) {
		// While no serving member is online, even a stale replica outside the goal may turn out to be the last one.
		if m.OnlineReplicas(c) > 0 {
			c.pruneMembers()
		}
		switch {
		case len(c.Serving) == 0: // all replicas were lost
			if next := m.missingMembers(c); len(next) > 0 { // leftover data may differ, so only one target serves
				c.Serving = next[:1]
				c.Syncing = next[1:]
			}
		case m.OnlineReplicas(c) == 0: // no source to copy from; must not occupy a resync slot
		case c.isResyncing():
			busy++
		case len(m.missingMembers(c)) > 0:
			waiting = append(waiting, c)
		}
	}

	// The chains that are closest to losing data go first. The sort is stable, so that every metadata replica picks
	// the same.
	slices.SortStableFunc(waiting, func(a, b *Chain) int { return cmp.Compare(len(a.Serving), len(b.Serving)) })
	for _, c := range waiting[:min(len(waiting), max(m.limitSyncingChains()-busy, 0))] {
		c.Syncing = slices.Concat(c.Syncing, m.missingMembers(c))
	}
}

// UpdateRoles moves chain members between Serving, Syncing and Offline according to their states.
//
// The targets in returning have been down, and come back one at a time in that order. If a chain has
// no other serving replica, the first one thus becomes authoritative and the others resync from it.
func (m *Map) UpdateRoles(returning ...TargetID) {
	turn := make(map[TargetID]int, len(returning))
	for i, id := range returning {
		turn[id] = i + 1
	}
	isAffected := func(id TargetID) bool { return turn[id] > 0 || !m.findState(id).Online() }
	for c := range m.editChains(func(c *Chain) bool { return len(c.Offline) > 0 || c.hasMember(isAffected) }) {
		// Turn 0 treats all returning targets as still down, even one that restarted too quickly to be marked so.
		// That takes them out of Serving if another member has stayed online. Each further turn brings one back.
		turns := []int{0}
		for _, id := range slices.Concat(c.Serving, c.Syncing, c.Offline) {
			turns = append(turns, turn[id])
		}
		slices.Sort(turns)
		for _, now := range slices.Compact(turns) {
			c.updateRoles(func(id TargetID) TargetState {
				if turn[id] > now {
					return Down
				}
				return m.findState(id)
			})
		}
	}
}

// updateRoles sorts the members of g into Serving, Syncing and Offline by their states. If all serving members are
// offline, they stay in Serving: each has every acknowledged write, and it is unknown which of them will return
// intact.
func (g *Chain) updateRoles(state func(TargetID) TargetState) {
	online := func(id TargetID) bool { return state(id).Online() }
	g.Syncing, g.Offline = partitionTargets(slices.Concat(g.Syncing, g.Offline), online)
	if serving, offline := partitionTargets(g.Serving, online); len(serving) > 0 {
		g.Serving = serving
		offline = slices.Concat(offline, g.Offline)
		g.Offline, _ = partitionTargets(offline, func(id TargetID) bool { return state(id) != Out })
	}
}

// RemoveFromChains removes targets from all chains. Unless force is set, they remain in the chains
// that no other target serves. Otherwise those chains promote a stale replica if they have one, and
// their groups are returned.
func (m *Map) RemoveFromChains(ids []TargetID, force bool) (lost PoolGroups) {
	isRemoved := func(id TargetID) bool { return slices.Contains(ids, id) }
	for c := range m.editChains(func(c *Chain) bool { return c.hasMember(isRemoved) }) {
		_, c.Syncing = partitionTargets(c.Syncing, isRemoved)
		_, c.Offline = partitionTargets(c.Offline, isRemoved)

		// Each chain has at most one stale replica promoted, because they may differ; the others resync from it.
		// One that was syncing is online and has the latest writes, so it is preferred.
		switch _, serving := partitionTargets(c.Serving, isRemoved); {
		case len(serving) > 0 || len(c.Serving) == 0:
			// Either a current replica remains, or the chain had none before. Neither is a new loss.
			c.Serving = serving
		case !force:
		case len(c.Syncing) > 0:
			c.Serving = c.Syncing[:1]
			c.Syncing = c.Syncing[1:]
			c.LossEpoch = m.Epoch + 1
		case len(c.Offline) > 0:
			c.Serving = c.Offline[:1]
			c.Offline = c.Offline[1:]
			c.LossEpoch = m.Epoch + 1
		default:
			c.Serving = nil
			c.LossEpoch = m.Epoch + 1
		}
	}

	// Losses are stamped with m.Epoch+1, the epoch that Seal will give this map, so earlier ones are not returned.
	return m.GroupsLostSince(m.Epoch)
}

// MarkRebooted records that targets have lost their unsynced data, and returns the groups that still
// depend on them. Their chains must already have failed over wherever possible.
func (m *Map) MarkRebooted(rebooted map[TargetID]bool) PoolGroups {
	isRebooted := func(id TargetID) bool { return rebooted[id] }
	for c := range m.editChains(func(c *Chain) bool { return slices.ContainsFunc(c.Serving, isRebooted) }) {
		c.LossEpoch = m.Epoch + 1
	}
	return m.GroupsLostSince(m.Epoch)
}

// GroupsLostSince returns the groups that may have lost unsynced data after epoch e.
func (m *Map) GroupsLostSince(e Epoch) PoolGroups {
	return m.SelectGroups(func(c *Chain) bool { return c.LossEpoch > e })
}

// editPool yields the selected chains of pool p for modification, and copies the pool if there is
// one. The member slices are still shared with other maps and must not be modified in place.
func (m *Map) editPool(p int, selected func(*Chain) bool) iter.Seq[*Chain] {
	return func(yield func(*Chain) bool) {
		for g, copied := 0, false; g < len(m.Pools[p]); g++ {
			if !selected(&m.Pools[p][g]) {
				continue
			}
			if !copied {
				m.Pools[p] = slices.Clone(m.Pools[p])
				copied = true
			}
			if !yield(&m.Pools[p][g]) {
				return
			}
		}
	}
}

// editChains is editPool for all pools.
func (m *Map) editChains(selected func(*Chain) bool) iter.Seq[*Chain] {
	return func(yield func(*Chain) bool) {
		for p := range m.Pools {
			for c := range m.editPool(p, selected) {
				if !yield(c) {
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

// pruneMembers drops the offline members that are not in the goal. Once all goal members serve, the other serving
// members start to leave; see [Chain.IsLeaving].
func (g *Chain) pruneMembers() {
	if len(g.Goal) == 0 {
		return
	}
	isStray := func(id TargetID) bool { return !slices.Contains(g.Goal, id) }
	_, g.Offline = partitionTargets(g.Offline, isStray)
	if slices.ContainsFunc(g.Goal, func(id TargetID) bool { return !slices.Contains(g.Serving, id) }) {
		return
	}

	// An online member has a lease, and serves reads until it gets this map. If it were dropped here, it would miss
	// writes meanwhile. As a syncing member it still receives them, and must get the map before it accepts a write.
	leaving, _ := partitionTargets(g.Serving, isStray)
	g.Syncing = slices.Concat(g.Syncing, leaving)
	g.Serving = g.Goal
}

// missingMembers returns the goal targets that are up but not yet members of c.
func (m *Map) missingMembers(c *Chain) []TargetID {
	members := slices.Concat(c.Serving, c.Syncing, c.Offline)
	return slices.DeleteFunc(slices.Clone(c.Goal), func(id TargetID) bool {
		return m.findState(id) != Up || slices.Contains(members, id)
	})
}

// UsesTarget reports whether target id is a member of any chain or of its goal.
func (m *Map) UsesTarget(id TargetID) bool {
	for _, pool := range m.Pools {
		for g := range pool {
			if pool[g].hasMember(func(o TargetID) bool { return o == id }) || slices.Contains(pool[g].Goal, id) {
				return true
			}
		}
	}
	return false
}

// Health counts chains by condition. A chain can be in several categories.
type Health struct {
	Misplaced   int // serving members differ from the goal, or a member has yet to leave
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
			if !slices.Equal(c.Serving, c.Goal) || slices.ContainsFunc(c.Syncing, c.IsLeaving) {
				h.Misplaced++
				if up == 0 || len(c.Syncing) == 0 && len(m.missingMembers(&c)) == 0 {
					h.Stuck++
				}
			}
			if c.isResyncing() {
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
	for r := l.Replicas; r <= MaxReplicas; r++ {
		if !m.Unavailable[r-1] {
			l.Replicas = r
			break
		}
	}
	return l
}

// OnlineReplicas returns the number of c's serving members that are online.
func (m *Map) OnlineReplicas(c *Chain) (n int) {
	for _, id := range c.Serving {
		if m.findState(id).Online() {
			n++
		}
	}
	return n
}

// CountSoleReplicas returns the number of chains served only by targets in ids, in the pools with
// the given replication factors.
func (m *Map) CountSoleReplicas(ids []TargetID, replicas []uint8) (n int) {
	isOther := func(id TargetID) bool { return !slices.Contains(ids, id) }
	for _, r := range replicas {
		for _, c := range m.Pools[r-1] {
			if len(c.Serving) > 0 && !slices.ContainsFunc(c.Serving, isOther) {
				n++
			}
		}
	}
	return n
}
