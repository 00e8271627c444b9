package state

import (
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
)

// join adds nodes with one target per directory, or updates existing nodes. Targets that were down or
// out return to their previous online state.
func (c *applier) join(m *command.Join) command.Result {
	if len(m.Nodes) == 0 || slices.ContainsFunc(m.Nodes, func(n command.JoiningNode) bool { return n.Node.ID == "" }) {
		return fail(syscall.EINVAL)
	}
	next := admitNodes(c.cluster, c.nextTarget, m)
	if slices.Equal(next.Nodes, c.cluster.Nodes) && slices.Equal(next.Targets, c.cluster.Targets) {
		return command.Result{} // no change
	}
	if next.InstallPlan(&m.Plan) != nil {
		return fail(syscall.ESTALE)
	}
	c.nextTarget = next.nextTarget
	next.UpdateRoles(next.returning...)

	// The roles come first: a chain that another replica can serve has lost nothing in the reboot.
	if len(next.rebooted) > 0 {
		c.handlePowerLoss(next.MarkRebooted(next.rebooted))
	}
	c.publishMap(next.Map)
	next.restartResyncs()
	return command.Result{}
}

// restartResyncs gives the new epoch to the resyncing chains with a returning member, even if no role has
// changed. That member may have lost what a resync under way has compared or copied, so its report must
// not count. UpdateRoles has already copied the pools of such chains.
func (a *admission) restartResyncs() {
	returning := make(map[placement.TargetID]bool, len(a.returning))
	for _, id := range a.returning {
		returning[id] = true
	}
	isReturning := func(id placement.TargetID) bool { return returning[id] }
	for _, pool := range a.Pools {
		for g := range pool {
			c := &pool[g]
			if len(c.Syncing) > 0 && slices.ContainsFunc(c.Writers(), isReturning) {
				c.Epoch = a.Epoch
			}
		}
	}
}

// admission is a cluster map whose nodes and targets, but not chains, reflect a Join.
type admission struct {
	*placement.Map
	nextTarget placement.TargetID
	returning  []placement.TargetID // were offline, or restarted
	rebooted   map[placement.TargetID]bool
}

func admitNodes(old *placement.Map, nextTarget placement.TargetID, m *command.Join) admission {
	a := admission{Map: new(*old), nextTarget: nextTarget, rebooted: map[placement.TargetID]bool{}}
	a.Nodes = slices.Clone(a.Nodes)
	a.Targets = slices.Clone(a.Targets)
	for _, id := range m.Down {
		if i, ok := a.TargetIndex(id); ok {
			markMissing(&a.Targets[i])
		}
	}
	existing := map[placement.NodeID][]int{}
	for i := range a.Targets {
		existing[a.Targets[i].Node] = append(existing[a.Targets[i].Node], i)
	}
	for _, n := range m.Nodes {
		a.admitNode(n, existing[n.Node.ID])
	}
	return a
}

// admitNode matches a node's directories by instance ID to its existing targets, given as indexes,
// and creates targets for the others.
func (a *admission) admitNode(n command.JoiningNode, existing []int) {
	i, known := a.NodeIndex(n.Node.ID)
	if !known {
		a.Nodes = slices.Insert(a.Nodes, i, n.Node)
	}
	before := a.Nodes[i]
	a.Nodes[i] = n.Node

	// A reboot has lost the unflushed writes of all the node's targets, including those that have not come back
	// yet.
	for _, i := range existing {
		if n.Node.MachineBoot() != before.MachineBoot() {
			a.rebooted[a.Targets[i].ID] = true
		}
	}

	// Paths prove nothing: disks can swap mount points, and a wiped one must not pass for the replica that it was.
	for _, d := range n.Dirs {
		// A target without a recorded instance cannot be compared, and takes any directory. That is only a
		// fallback: daemons report an instance for each directory.
		isSame := func(i int) bool { return a.Targets[i].Instance == d.Instance || a.Targets[i].Instance == 0 }
		j := slices.IndexFunc(existing, isSame)
		if j < 0 {
			target := placement.Target{ID: a.nextTarget, Node: n.Node.ID, State: placement.Up, Directory: d}
			a.Targets = append(a.Targets, target)
			a.nextTarget++
			continue
		}
		t := &a.Targets[existing[j]]

		// Each target matches at most once, and those that remain are the missing ones.
		existing = slices.Delete(existing, j, j+1)

		// A restarted target may hold writes that never reached the other replicas. It must go through a resync
		// even if it came back too quickly to be marked down.
		// One that was offline has missed writes even if its daemon has kept running.
		if n.Node.Boot != before.Boot || !t.State.Online() {
			a.returning = append(a.returning, t.ID)
		}
		t.Directory = d
		t.SetState(t.OnlineState())
	}

	// The disks that the node no longer reports may only be unmounted, so they are not removed.
	for _, i := range existing {
		markMissing(&a.Targets[i])
	}
}

// markMissing marks a target as down, unless it is already out. A decommissioning target goes out at once: its data is
// to be moved anyway, so there is no point in waiting for its return.
func markMissing(t *placement.Target) {
	if t.State == placement.Decommissioning {
		t.SetState(placement.Out)
	} else {
		t.SetState(max(t.State, placement.Down))
	}
}

// markSynced applies reports to the chains that have not changed since the epochs given in them.
func (c *applier) markSynced(m *command.Synced) command.Result {
	next := *c.cluster
	var copied [placement.MaxReplicas]bool
	for _, report := range m.Reports {
		for _, l := range report.Chains {
			// An invalid report must not fail those of other nodes.
			if l.Pool < 0 || l.Pool >= len(next.Pools) || l.Group < 0 || l.Group >= len(next.Pools[l.Pool]) {
				continue
			}

			// If the chain has changed since the resync began, the target may have missed writes, or have been
			// compared with a head that is no longer authoritative. An earlier report of this command may have
			// changed it too, which the epoch does not show yet.
			before := &c.cluster.Pools[l.Pool][l.Group]
			if before.Epoch != l.Epoch || !before.SameMembers(next.Pools[l.Pool][l.Group]) {
				continue
			}

			// Published maps are immutable and share their pools, so each is copied before its first change.
			if !copied[l.Pool] {
				next.Pools[l.Pool] = slices.Clone(next.Pools[l.Pool])
				copied[l.Pool] = true
			}
			applySyncReport(&next.Pools[l.Pool][l.Group], &report)
		}
	}
	next.UpdateRoles() // the head may have failed since it sent its report
	c.publishMap(&next)
	return command.Result{}
}

// applySyncReport moves a target from Syncing to Serving, back if m.Stale is set, or out of the chain if m.Leaving is
// set.
func applySyncReport(chain *placement.Chain, m *command.SyncReport) {
	switch {
	case m.Leaving:
		// A new goal may want the target again, which does not change the chain's epoch. It then needs a resync.
		if chain.IsLeaving(m.Target) {
			chain.Syncing = withoutTarget(chain.Syncing, m.Target)
		}
	// The last serving member stays even if it is stale, since there would be nothing to resync from.
	case m.Stale && len(chain.Serving) > 1 && slices.Contains(chain.Serving, m.Target):
		chain.Serving = withoutTarget(chain.Serving, m.Target)
		chain.Syncing = withTarget(chain.Syncing, m.Target)
	case !m.Stale && slices.Contains(chain.Syncing, m.Target):
		chain.Serving = withTarget(chain.Serving, m.Target)
		chain.Syncing = withoutTarget(chain.Syncing, m.Target)
	}
}

// ReplicationFactors returns the replication factors of all pools that may hold data, in ascending
// order.
func (s *State) ReplicationFactors() (used []uint8) {
	t := readLock(s)
	defer s.mu.RUnlock()
	for i, files := range t.countPoolRefs() {
		if files > 0 {
			used = append(used, uint8(i+1))
		}
	}
	return used
}

// CountFiles returns the number of files that have data, by replication factor.
func (s *State) CountFiles() (files [placement.MaxReplicas]int64) {
	t := readLock(s)
	defer s.mu.RUnlock()
	for i, n := range t.poolInodes {
		files[i] = int64(n)
	}
	return files
}

// countPoolRefs counts the inodes, writers and delegations that may have data in each pool.
func (t *tables) countPoolRefs() [placement.MaxReplicas]int {
	used := t.poolInodes
	for w := range t.writers.Scan {
		used[t.inodes.get(w.ino).pool()]++
	}
	for _, x := range t.delegations.Items() { // pending creates may already have chunks
		if dir := t.inodes.get(x.Dir); dir != nil {
			l, _ := t.resolveLayout(dir, placement.Layout{})
			used[l.Replicas-1]++
		}
	}
	return used
}

// findEmptyPools returns the pools that cannot have data.
func (t *tables) findEmptyPools() (empty [placement.MaxReplicas]bool) {
	for p, refs := range t.countPoolRefs() {
		empty[p] = refs == 0
	}
	return empty
}

// publishMap installs m as the cluster map with the next epoch.
func (c *applier) publishMap(m *placement.Map) {
	m.RaiseFeatureVersion()
	m.Seal(c.cluster, c.findEmptyPools(), int64(c.now/1e9))
	c.cluster = m
}

// setTargetStates returns a copy of old with the states of m, but the same chains. ok is false if a
// target does not exist.
func setTargetStates(old *placement.Map, m *command.SetTargets) (next *placement.Map, ok bool) {
	next = new(*old)
	next.Targets = slices.Clone(next.Targets)
	for _, id := range m.Targets {
		i, ok := next.TargetIndex(id)
		if !ok {
			return next, false
		}
		if next.Targets[i].State != m.State {
			next.Targets[i].SetState(m.State)
		}
	}
	return next, true
}

func (c *applier) setTargets(m *command.SetTargets) command.Result {
	next, ok := setTargetStates(c.cluster, m)
	out := m.State == placement.Out
	switch {
	case !ok:
		return fail(syscall.ENOENT)
	// A command that changes no state is skipped, with two exceptions. One without targets carries a plan. And a
	// target that is already out may still be the only replica of some chains, which it leaves if Force is set now
	// or their pool has become empty.
	case len(m.Targets) > 0 && !out && slices.Equal(next.Targets, c.cluster.Targets):
		return command.Result{}
	case next.InstallPlan(&m.Plan) != nil:
		return fail(syscall.ESTALE)
	case out && m.Force:
		c.recordLostGroups(next.RemoveFromChains(m.Targets, true))
	}
	next.UpdateRoles()
	c.publishMap(next)
	return command.Result{}
}

func (c *applier) setFillLevels(m *command.SetFillLevels) command.Result {
	next := *c.cluster
	next.Targets = slices.Clone(next.Targets)
	for i, t := range next.Targets {
		next.Targets[i].NearFull = slices.Contains(m.NearFull, t.ID)
		next.Targets[i].Crowded = slices.Contains(m.Crowded, t.ID)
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
