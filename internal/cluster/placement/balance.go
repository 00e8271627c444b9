package placement

import (
	"cmp"
	"slices"
)

// Balance returns the members of each placement group's chain, heads first, for files with the given number of copies. Every
// target is in as many chains, and heads as many, as its weight says, give or take one. Members of a chain are apart as far as
// there are domains, then nodes, for that. Each target shares its groups with as many others as possible, which then help when it
// is lost, and few consecutive groups have the same head. Of old, the chains so far, it changes only what it must. Without targets it
// returns nil.
//
// All replicas of the metadata must come to the same chains: the function is pinned by golden vectors.
func Balance(old [][]TargetID, targets []Target, replicas int) [][]TargetID {
	if len(targets) == 0 {
		return nil
	}
	n := len(targets)
	b := balancer{targets: targets, size: min(replicas, n), chains: make([][]int, Groups), load: make([]int, n), pairs: make([]uint16, n*n)}
	b.keep(old)
	for place := range b.size {
		for g, c := range b.chains {
			if len(c) == place {
				b.join(g, b.choose(g))
			}
		}
	}
	for b.level() {
	}
	b.lead()
	chains := make([][]TargetID, Groups)
	for g, c := range b.chains {
		for _, t := range c {
			chains[g] = append(chains[g], targets[t].ID)
		}
	}
	return chains
}

// balancer moves targets in and out of chains. Targets are indices into its list.
type balancer struct {
	targets []Target
	size    int // members of a chain
	chains  [][]int
	load    []int    // chains that each target is in
	pairs   []uint16 // chains that two targets are in, by both
}

func (b *balancer) join(g, t int) {
	for _, m := range b.chains[g] {
		b.pairs[t*len(b.targets)+m]++
		b.pairs[m*len(b.targets)+t]++
	}
	b.chains[g] = append(b.chains[g], t)
	b.load[t]++
}

func (b *balancer) leave(g, t int) {
	i := slices.Index(b.chains[g], t)
	b.chains[g] = slices.Delete(b.chains[g], i, i+1)
	for _, m := range b.chains[g] {
		b.pairs[t*len(b.targets)+m]--
		b.pairs[m*len(b.targets)+t]--
	}
	b.load[t]--
}

// keep takes over the old chains' members as far as they are there and far enough apart.
func (b *balancer) keep(old [][]TargetID) {
	index := make(map[TargetID]int, len(b.targets))
	for t := range b.targets {
		index[b.targets[t].ID] = t
	}
	for g, members := range old {
		for _, id := range members {
			t, ok := index[id]
			if ok && len(b.chains[g]) < b.size && !slices.Contains(b.chains[g], t) && b.crowd(g, t) <= b.leastCrowd(g) {
				b.join(g, t)
			}
		}
	}
}

// close tells how near two targets are: on the same node, or at least in the same domain.
func (b *balancer) close(t, u int) int {
	x, y := &b.targets[t], &b.targets[u]
	switch {
	case t == u:
		return 0
	case x.Node == y.Node:
		return 1 + MaxReplicas
	case x.Domain != "" && x.Domain == y.Domain:
		return 1
	}
	return 0
}

// crowd tells how near t is to the members of chain g.
func (b *balancer) crowd(g, t int) (n int) {
	for _, m := range b.chains[g] {
		n += b.close(t, m)
	}
	return n
}

func (b *balancer) leastCrowd(g int) int {
	least := MaxReplicas * (1 + MaxReplicas)
	for t := range b.targets {
		if !slices.Contains(b.chains[g], t) {
			least = min(least, b.crowd(g, t))
		}
	}
	return least
}

// lighter compares what two targets would carry for their weight, with n chains and with m.
func (b *balancer) lighter(t, n, u, m int) int {
	return cmp.Compare(uint64(n)*uint64(max(b.targets[u].Weight, 1)), uint64(m)*uint64(max(b.targets[t].Weight, 1)))
}

// together counts the other chains that t shares with the members of chain g.
func (b *balancer) together(g, t int) (n int) {
	for _, m := range b.chains[g] {
		n += int(b.pairs[t*len(b.targets)+m])
	}
	return n
}

// choose returns who is to join chain g: far from its members, with little to carry, in few chains with them already, and whose
// other groups are far away.
func (b *balancer) choose(g int) int {
	away := slices.Repeat([]int{Groups}, len(b.targets))
	for d := Groups / 2; d > 0; d-- {
		for _, h := range [...]int{(g + d) % Groups, (g + Groups - d) % Groups} {
			for _, t := range b.chains[h] {
				away[t] = d
			}
		}
	}
	best, crowd := -1, 0
	for t := range b.targets {
		if slices.Contains(b.chains[g], t) {
			continue
		}
		c := b.crowd(g, t)
		if best < 0 || cmp.Or(c-crowd, b.lighter(t, b.load[t]+1, best, b.load[best]+1), b.together(g, t)-b.together(g, best), away[best]-away[t]) < 0 {
			best, crowd = t, c
		}
	}
	return best
}

// level moves one place from a target that carries much to one that carries little. It returns false when there is nothing to gain.
func (b *balancer) level() bool {
	order := make([]int, len(b.targets))
	for t := range order {
		order[t] = t
	}
	slices.SortStableFunc(order, func(t, u int) int { return b.lighter(t, b.load[t], u, b.load[u]) })
	for _, t := range order {
		for _, u := range slices.Backward(order) {
			if b.lighter(t, b.load[t]+1, u, b.load[u]) >= 0 {
				break
			}
			if g := b.exchange(u, t); g >= 0 {
				b.leave(g, u)
				b.join(g, t)
				return true
			}
		}
	}
	return false
}

// exchange returns the chain in which t can best take the place of u, or -1.
func (b *balancer) exchange(u, t int) int {
	best, least := -1, 0
	for g, c := range b.chains {
		if !slices.Contains(c, u) || slices.Contains(c, t) || b.crowd(g, t)-b.close(t, u) > b.crowd(g, u) {
			continue
		}
		cost := 2 * (b.together(g, t) - int(b.pairs[t*len(b.targets)+u]) - b.together(g, u))
		if slices.Contains(b.chains[(g+1)%Groups], t) || slices.Contains(b.chains[(g+Groups-1)%Groups], t) {
			cost++
		}
		if best < 0 || cost < least {
			best, least = g, cost
		}
	}
	return best
}
