package state

import (
	"cmp"
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/metadata/command"
)

// join adds a node with one target per directory, or updates an existing node. Targets that were
// down or out return to their previous online state.
func (c *applier) join(m *command.Join) command.Result {
	if m.Node.ID == "" {
		return fail(syscall.EINVAL)
	}
	next := *c.cluster
	i, known := slices.BinarySearchFunc(next.Nodes, m.Node.ID, func(n placement.Node, id placement.NodeID) int {
		return cmp.Compare(n.ID, id)
	})
	next.Nodes = slices.Clone(next.Nodes)
	if known {
		next.Nodes[i] = m.Node
	} else {
		next.Nodes = slices.Insert(next.Nodes, i, m.Node)
	}
	next.Targets = slices.Clone(next.Targets)
	nodeTargets := c.assignTargets(&next, m)
	down := slices.Clone(m.Down)
	for _, t := range next.Targets {
		if t.Node == m.Node.ID && !slices.Contains(nodeTargets, t.ID) {
			down = append(down, t.ID)
		}
	}
	if known && m.Node.Boot != c.cluster.Nodes[i].Boot {
		down = append(down, nodeTargets...) // restarted: may hold writes that never reached the other replicas
	}
	for i, t := range next.Targets {
		switch {
		case !slices.Contains(down, t.ID):
		case t.State == placement.Draining && !slices.Contains(nodeTargets, t.ID): // Draining would count as online
			next.Targets[i].SetState(placement.Out)
		default:
			next.Targets[i].SetState(max(t.State, placement.Down))
		}
	}
	next.UpdateRoles(down)
	// Bring targets back one at a time. If a chain had no surviving replica, the first one becomes
	// authoritative and the others resync from it.
	for i, t := range next.Targets {
		if slices.Contains(nodeTargets, t.ID) {
			next.Targets[i].SetState(t.OnlineState())
			down = withoutTarget(down, t.ID)
			next.UpdateRoles(down)
		}
	}
	same := slices.EqualFunc(next.Targets, c.cluster.Targets, func(a, b placement.Target) bool {
		return a.ID == b.ID && a.State == b.State && a.Domain == b.Domain
	})
	if known && next.Nodes[i] == c.cluster.Nodes[i] && slices.Equal(next.Targets, c.cluster.Targets) {
		return command.Result{} // no change
	}
	if !same {
		next.PlanRebalance()
	}
	if known && m.Node.MachineBoot() != c.cluster.Nodes[i].MachineBoot() {
		c.handlePowerLoss(next.MarkRebooted(m.Node.ID))
	}
	c.publishMap(&next)
	return command.Result{}
}

// assignTargets matches a node's directories to targets by instance ID, creates targets for unknown
// directories, and returns the IDs of all of them.
func (c *applier) assignTargets(next *placement.Map, m *command.Join) (ids []placement.TargetID) {
	for _, d := range m.Dirs {
		i := slices.IndexFunc(next.Targets, func(t placement.Target) bool {
			return t.Node == m.Node.ID && (t.Instance == d.Instance || t.Instance == 0) && !slices.Contains(ids, t.ID)
		})
		if i < 0 {
			i = len(next.Targets)
			next.Targets = append(next.Targets, placement.Target{ID: c.nextTarget, Node: m.Node.ID, State: placement.Up})
			c.nextTarget++
		}
		next.Targets[i].Directory = d
		ids = append(ids, next.Targets[i].ID)
	}
	return ids
}

// markSynced moves a target from Syncing to Serving, or back if m.Stale is set. It skips chains
// that have changed since the epoch given in the command.
func (c *applier) markSynced(m *command.Synced) command.Result {
	next := *c.cluster
	for i := range next.Pools {
		next.Pools[i] = slices.Clone(next.Pools[i])
	}
	for _, l := range m.Chains {
		if l.Pool < 0 || l.Pool >= len(next.Pools) || l.Group < 0 || l.Group >= len(next.Pools[l.Pool]) {
			return fail(syscall.EINVAL)
		}
		chain := &next.Pools[l.Pool][l.Group]
		if chain.Epoch != l.Epoch {
			continue
		}
		switch {
		case m.Stale && len(chain.Serving) > 1 && slices.Contains(chain.Serving, m.Target):
			chain.Serving, chain.Syncing = withoutTarget(chain.Serving, m.Target), withTarget(chain.Syncing, m.Target)
		case !m.Stale && slices.Contains(chain.Syncing, m.Target):
			chain.Serving, chain.Syncing = withTarget(chain.Serving, m.Target), withoutTarget(chain.Syncing, m.Target)
		}
	}
	next.UpdateRoles(nil) // the head may have failed since it sent the command
	c.publishMap(&next)
	return command.Result{}
}

// ReplicationFactors returns the replication factors of all pools that may hold data, in ascending
// order.
func (s *State) ReplicationFactors() (used []uint8) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	for i, files := range s.countPoolRefs() {
		if files > 0 {
			used = append(used, uint8(i+1))
		}
	}
	return used
}

// CountFiles returns the number of files that have data, by replication factor.
func (s *State) CountFiles() (files [placement.MaxReplicas]int64) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	for i, n := range s.poolInodes {
		files[i] = int64(n)
	}
	return files
}

// countPoolRefs counts the inodes, writers and delegations that may have data in each pool.
func (s *State) countPoolRefs() [placement.MaxReplicas]int {
	used := s.poolInodes
	s.writers.Scan(func(w writer) bool {
		used[s.inodes.get(w.ino).pool()]++
		return true
	})
	for _, x := range s.delegations.Items() { // pending creates may already have chunks
		if dir := s.inodes.get(x.Dir); dir != nil {
			l, _ := s.resolveLayout(dir, placement.Layout{})
			used[l.Replicas-1]++
		}
	}
	return used
}

// publishMap installs m as the cluster map with the next epoch. Pools without data are rebuilt
// immediately, since nothing has to be copied.
func (c *applier) publishMap(m *placement.Map) {
	used := c.countPoolRefs()
	for i := range m.Pools {
		if used[i] == 0 {
			rebuildPool(m, i)
		}
	}
	m.AdvanceRebalance() // after rebuildPool, so that empty pools use none of the limited resync slots
	m.Epoch = c.cluster.Epoch + 1
	m.RaiseFeatureVersion()
	m.StampDowntime(int64(c.now / 1e9))
	for i, pool := range m.Pools {
		before := c.cluster.Pools[i]
		for g := range pool {
			if len(before) != len(pool) || !pool[g].SameMembers(before[g]) || pool[g].LossEpoch == m.Epoch {
				pool[g].Epoch = m.Epoch
			} else {
				pool[g].Epoch = before[g].Epoch
			}
		}
	}
	c.cluster = m
}

// rebuildPool redistributes the chains of the empty pool i over the targets that are up.
func rebuildPool(m *placement.Map, i int) {
	up := slices.DeleteFunc(slices.Clone(m.Targets), func(t placement.Target) bool { return t.State != placement.Up })
	if len(up) == 0 { // fall back to down targets, so that an out target can still be removed
		up = slices.DeleteFunc(slices.Clone(m.Targets), func(t placement.Target) bool { return t.State != placement.Down })
	}
	if len(up) == 0 {
		return
	}
	pool := m.Pools[i]
	old := make([][]placement.TargetID, len(pool))
	for g := range pool {
		old[g] = pool[g].Serving
	}
	chains := placement.Balance(old, up, i+1)
	m.Pools[i] = make([]placement.Chain, len(chains))
	for g, members := range chains {
		m.Pools[i][g].Serving, m.Pools[i][g].Goal = members, members
	}
}

func (c *applier) setTargets(m *command.SetTargets) command.Result {
	next := *c.cluster
	next.Targets = slices.Clone(next.Targets)
	changed := len(m.Targets) == 0 // an empty list only requests a new plan
	for _, id := range m.Targets {
		i := slices.IndexFunc(next.Targets, func(t placement.Target) bool { return t.ID == id })
		if i < 0 {
			return fail(syscall.ENOENT)
		}
		if next.Targets[i].State != m.State {
			next.Targets[i].SetState(m.State)
			changed = true
		}
	}
	if m.State == placement.Out && m.Force { // the targets may already be out after a timeout
		c.recordLostGroups(next.RemoveFromChains(m.Targets, true))
		changed = true
	}
	next.UpdateRoles(nil)
	if changed && m.State != placement.Down {
		next.PlanRebalance()
	}
	if changed {
		c.publishMap(&next)
	}
	return command.Result{}
}

func (c *applier) setNearFull(m *command.SetNearFull) command.Result {
	next := *c.cluster
	next.Targets = slices.Clone(next.Targets)
	for i, t := range next.Targets {
		next.Targets[i].NearFull = slices.Contains(m.Targets, t.ID)
	}
	if !slices.Equal(next.Targets, c.cluster.Targets) {
		c.publishMap(&next)
	}
	return command.Result{}
}

func (c *applier) setStores(m *command.SetStores) command.Result {
	if m.After != c.cluster.Stores.Version {
		return fail(syscall.ESTALE)
	}
	next := *c.cluster
	next.Stores = m.Stores
	c.publishMap(&next)
	return command.Result{}
}

func withTarget(ids []placement.TargetID, id placement.TargetID) []placement.TargetID {
	return append(slices.Clone(ids), id)
}

func withoutTarget(ids []placement.TargetID, id placement.TargetID) []placement.TargetID {
	return slices.DeleteFunc(slices.Clone(ids), func(x placement.TargetID) bool { return x == id })
}

// removeTargets deletes the matching targets from m. It returns false if a chain still needs one of
// them; m must then be discarded.
func removeTargets(m *placement.Map, match func(placement.Target) bool) bool {
	for _, t := range m.Targets {
		if !match(t) {
			continue
		}
		if t.State == placement.Out {
			m.RemoveFromChains([]placement.TargetID{t.ID}, false)
		}
		if m.UsesTarget(t.ID) {
			return false
		}
	}
	m.Targets = slices.DeleteFunc(slices.Clone(m.Targets), match)
	return true
}

func (c *applier) dropTargets(m *command.DropTargets) command.Result {
	next := *c.cluster
	if !removeTargets(&next, func(t placement.Target) bool { return slices.Contains(m.Targets, t.ID) }) {
		return fail(syscall.EBUSY)
	}
	c.publishMap(&next)
	return command.Result{}
}

func (c *applier) removeNode(m *command.RemoveNode) command.Result {
	next := *c.cluster
	if !removeTargets(&next, func(t placement.Target) bool { return t.Node == m.Node }) {
		return fail(syscall.EBUSY)
	}
	next.Nodes = slices.DeleteFunc(slices.Clone(next.Nodes), func(n placement.Node) bool { return n.ID == m.Node })
	if len(next.Nodes) == len(c.cluster.Nodes) {
		return fail(syscall.ENOENT)
	}
	c.publishMap(&next)
	return command.Result{}
}
