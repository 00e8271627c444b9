package state

import (
	"cmp"
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/metadata/command"
)

func (c *change) joinNode(m *command.JoinNode) command.Result {
	r := c.join(&command.Join{Node: m.Node, Dirs: []placement.Directory{{Bytes: m.Bytes}}, Gone: m.Gone})
	if i := slices.IndexFunc(c.cluster.Targets, func(t placement.Target) bool { return t.Node == m.Node.ID }); r.Errno == 0 {
		r.Target = c.cluster.Targets[i].ID
	}
	return r
}

// join makes a node a member, with a target for each directory, or changes its addresses. Targets that were down or out are again what they were before.
func (c *change) join(m *command.Join) command.Result {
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
	mine := c.adopt(&next, m)
	gone := slices.Clone(m.Gone)
	for _, t := range next.Targets {
		if t.Node == m.Node.ID && !slices.Contains(mine, t.ID) {
			gone = append(gone, t.ID)
		}
	}
	if known && m.Node.Boot != c.cluster.Nodes[i].Boot {
		gone = append(gone, mine...) // they may have died between their own copy and the others'
	}
	for i, t := range next.Targets {
		switch {
		case !slices.Contains(gone, t.ID):
		case t.State == placement.Draining && !slices.Contains(mine, t.ID): // or it would pass for one that answers
			next.Targets[i].Become(placement.Out)
		default:
			next.Targets[i].Become(max(t.State, placement.Down))
		}
	}
	next.Regroup(gone)
	for i, t := range next.Targets { // one after the other: where nobody went on, the first one back serves alone
		if slices.Contains(mine, t.ID) {
			next.Targets[i].Become(t.Back())
			gone = without(gone, t.ID)
			next.Regroup(gone)
		}
	}
	same := slices.EqualFunc(next.Targets, c.cluster.Targets, func(a, b placement.Target) bool {
		return a.ID == b.ID && a.State == b.State && a.Domain == b.Domain
	})
	if known && next.Nodes[i] == c.cluster.Nodes[i] && slices.Equal(next.Targets, c.cluster.Targets) {
		return command.Result{} // nothing new
	}
	if !same {
		next.Plan()
	}
	c.publish(&next)
	return command.Result{}
}

// adopt finds the targets of a node's directories by their instances, gives new ones to those that have none, and returns all.
func (c *change) adopt(next *placement.Map, m *command.Join) (mine []placement.TargetID) {
	for _, d := range m.Dirs {
		i := slices.IndexFunc(next.Targets, func(t placement.Target) bool {
			return t.Node == m.Node.ID && (t.Instance == d.Instance || t.Instance == 0) && !slices.Contains(mine, t.ID)
		})
		if i < 0 {
			i = len(next.Targets)
			next.Targets = append(next.Targets, placement.Target{ID: c.nextTarget, Node: m.Node.ID, State: placement.Up})
			c.nextTarget++
		}
		next.Targets[i].Directory = d
		mine = append(mine, next.Targets[i].ID)
	}
	return mine
}

// synced lets a target serve the chains it has caught up with, unless they have changed since it was told to.
func (c *change) synced(m *command.Synced) command.Result {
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
		case m.Again && len(chain.Serving) > 1 && slices.Contains(chain.Serving, m.Target):
			chain.Serving, chain.Syncing = without(chain.Serving, m.Target), with(chain.Syncing, m.Target)
		case !m.Again && slices.Contains(chain.Syncing, m.Target):
			chain.Serving, chain.Syncing = with(chain.Serving, m.Target), without(chain.Syncing, m.Target)
		}
	}
	next.Regroup(nil) // the head may have died since it said so
	c.publish(&next)
	return command.Result{}
}

// Replicas returns the numbers of copies that files with data have, in rising order.
func (s *State) Replicas() (used []uint8) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	for i, files := range s.poolUsers() {
		if files > 0 {
			used = append(used, uint8(i+1))
		}
	}
	return used
}

// poolUsers counts, for each pool, who may have data in it.
func (s *State) poolUsers() [placement.MaxReplicas]int {
	used := s.stored
	s.writers.Scan(func(w writer) bool {
		used[s.inodes.get(w.ino).pool()]++
		return true
	})
	for _, x := range s.claims.Items() { // there may be data of files that are not made yet
		if dir := s.inodes.get(x.Dir); dir != nil {
			l, _ := s.layoutIn(dir, placement.Layout{})
			used[l.Replicas-1]++
		}
	}
	return used
}

// publish makes m the cluster map. The chains of pools in which no file has data are free to change.
func (c *change) publish(m *placement.Map) {
	used := c.poolUsers()
	for i := range m.Pools {
		if used[i] == 0 {
			rebuild(m, i)
		}
	}
	m.Step() // only so many chains take their turn at once, so those that need none come first
	m.Epoch = c.cluster.Epoch + 1
	for i, pool := range m.Pools {
		before := c.cluster.Pools[i]
		for g := range pool {
			if len(before) != len(pool) || !pool[g].Same(before[g]) {
				pool[g].Epoch = m.Epoch
			} else {
				pool[g].Epoch = before[g].Epoch
			}
		}
	}
	c.cluster = m
}

// rebuild spreads the chains of pool i over the targets that are up.
func rebuild(m *placement.Map, i int) {
	up := slices.DeleteFunc(slices.Clone(m.Targets), func(t placement.Target) bool { return t.State != placement.Up })
	if len(up) == 0 { // one that is out is not to wait for the others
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

func (c *change) setTargets(m *command.SetTargets) command.Result {
	next := *c.cluster
	next.Targets = slices.Clone(next.Targets)
	changed := len(m.Targets) == 0 // asks for a new plan alone
	for _, id := range m.Targets {
		i := slices.IndexFunc(next.Targets, func(t placement.Target) bool { return t.ID == id })
		if i < 0 {
			return fail(syscall.ENOENT)
		}
		if next.Targets[i].State != m.State {
			next.Targets[i].Become(m.State)
			changed = true
		}
	}
	if m.State == placement.Out && m.Force { // they may be out already, for having been away too long
		next.Dismiss(m.Targets, c.nextIno-1)
		changed = true
	}
	next.Regroup(nil)
	if changed && m.State != placement.Down {
		next.Plan()
	}
	if changed {
		c.publish(&next)
	}
	return command.Result{}
}

func with(ids []placement.TargetID, id placement.TargetID) []placement.TargetID {
	return append(slices.Clone(ids), id)
}

func without(ids []placement.TargetID, id placement.TargetID) []placement.TargetID {
	return slices.DeleteFunc(slices.Clone(ids), func(x placement.TargetID) bool { return x == id })
}

// forget takes targets out of a map, and reports whether it can do without them.
func forget(m *placement.Map, which func(placement.Target) bool) bool {
	for _, t := range m.Targets {
		if !which(t) {
			continue
		}
		if t.State == placement.Out {
			m.Dismiss([]placement.TargetID{t.ID}, 0)
		}
		if m.Uses(t.ID) {
			return false
		}
	}
	m.Targets = slices.DeleteFunc(slices.Clone(m.Targets), which)
	return true
}

func (c *change) dropTargets(m *command.DropTargets) command.Result {
	next := *c.cluster
	if !forget(&next, func(t placement.Target) bool { return slices.Contains(m.Targets, t.ID) }) {
		return fail(syscall.EBUSY)
	}
	c.publish(&next)
	return command.Result{}
}

func (c *change) removeNode(m *command.RemoveNode) command.Result {
	next := *c.cluster
	if !forget(&next, func(t placement.Target) bool { return t.Node == m.Node }) {
		return fail(syscall.EBUSY)
	}
	next.Nodes = slices.DeleteFunc(slices.Clone(next.Nodes), func(n placement.Node) bool { return n.ID == m.Node })
	if len(next.Nodes) == len(c.cluster.Nodes) {
		return fail(syscall.ENOENT)
	}
	c.publish(&next)
	return command.Result{}
}
