package placement

import (
	"cmp"
	"slices"
)

// Balance assigns a chain of targets, head first, to each placement group for the given replication
// factor. It returns nil if there are no targets. The assignment:
//   - spreads each chain's members across failure domains and nodes where possible;
//   - gives each target a share of chains and of heads proportional to its weight, within one;
//   - pairs each target with many different peers, so that recovery runs in parallel;
//   - avoids giving consecutive groups the same head;
//   - changes old, the previous assignment, as little as possible.
//
// Every metadata replica must compute the same result, so golden tests pin the output.
func Balance(old [][]TargetID, targets []Target, replicas int) [][]TargetID {
	if len(targets) == 0 {
		return nil
	}
	n := len(targets)
	b := balancer{targets: targets, size: min(replicas, n), chains: make([][]int, Groups), load: make([]int, n), pairs: make([]uint16, n*n)}
	b.retainMembers(old)
	for slot := range b.size {
		for g, c := range b.chains {
			if len(c) == slot {
				b.addMember(g, b.chooseMember(g))
			}
		}
	}
	for b.moveReplica() {
	}
	b.balanceHeads()
	chains := make([][]TargetID, Groups)
	for g, c := range b.chains {
		for _, t := range c {
			chains[g] = append(chains[g], targets[t].ID)
		}
	}
	return chains
}

// balancer holds the working state of Balance. It refers to targets by their index in targets.
type balancer struct {
	targets []Target
	size    int // members per chain
	chains  [][]int
	load    []int    // number of chains per target
	pairs   []uint16 // matrix: number of chains shared by each pair of targets
}

func (b *balancer) addMember(g, t int) {
	for _, m := range b.chains[g] {
		b.pairs[t*len(b.targets)+m]++
		b.pairs[m*len(b.targets)+t]++
	}
	b.chains[g] = append(b.chains[g], t)
	b.load[t]++
}

func (b *balancer) removeMember(g, t int) {
	i := slices.Index(b.chains[g], t)
	b.chains[g] = slices.Delete(b.chains[g], i, i+1)
	for _, m := range b.chains[g] {
		b.pairs[t*len(b.targets)+m]--
		b.pairs[m*len(b.targets)+t]--
	}
	b.load[t]--
}

// retainMembers copies the members of the old chains that still exist and satisfy the failure
// domain rules.
func (b *balancer) retainMembers(old [][]TargetID) {
	index := make(map[TargetID]int, len(b.targets))
	for t := range b.targets {
		index[b.targets[t].ID] = t
	}
	for g, members := range old {
		for _, id := range members {
			t, ok := index[id]
			if ok && len(b.chains[g]) < b.size && !slices.Contains(b.chains[g], t) && b.chainProximity(g, t) <= b.minChainProximity(g) {
				b.addMember(g, t)
			}
		}
	}
}

// proximity returns the penalty for placing t and u in one chain. A shared node outweighs any
// number of shared domains.
func (b *balancer) proximity(t, u int) int {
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

// chainProximity returns the total proximity of t to the members of chain g.
func (b *balancer) chainProximity(g, t int) (n int) {
	for _, m := range b.chains[g] {
		n += b.proximity(t, m)
	}
	return n
}

func (b *balancer) minChainProximity(g int) int {
	minimum := MaxReplicas * (1 + MaxReplicas)
	for t := range b.targets {
		if !slices.Contains(b.chains[g], t) {
			minimum = min(minimum, b.chainProximity(g, t))
		}
	}
	return minimum
}

// compareLoad compares the weighted load of target t with n chains to that of u with m chains.
func (b *balancer) compareLoad(t, n, u, m int) int {
	return cmp.Compare(uint64(n)*uint64(max(b.targets[u].Weight, 1)), uint64(m)*uint64(max(b.targets[t].Weight, 1)))
}

// sharedChains sums the number of chains that t shares with each member of chain g.
func (b *balancer) sharedChains(g, t int) (n int) {
	for _, m := range b.chains[g] {
		n += int(b.pairs[t*len(b.targets)+m])
	}
	return n
}

// chooseMember returns the best target to add to chain g. In order of priority, it prefers low
// proximity, low weighted load, few chains shared with the members, and a large distance to the
// target's other groups.
func (b *balancer) chooseMember(g int) int {
	distance := slices.Repeat([]int{Groups}, len(b.targets))
	for d := Groups / 2; d > 0; d-- {
		for _, h := range [...]int{(g + d) % Groups, (g + Groups - d) % Groups} {
			for _, t := range b.chains[h] {
				distance[t] = d
			}
		}
	}
	best, bestProximity := -1, 0
	for t := range b.targets {
		if slices.Contains(b.chains[g], t) {
			continue
		}
		c := b.chainProximity(g, t)
		if best < 0 || cmp.Or(c-bestProximity, b.compareLoad(t, b.load[t]+1, best, b.load[best]+1), b.sharedChains(g, t)-b.sharedChains(g, best), distance[best]-distance[t]) < 0 {
			best, bestProximity = t, c
		}
	}
	return best
}

// moveReplica moves one replica from a more loaded to a less loaded target. It returns false if no
// move improves the balance.
func (b *balancer) moveReplica() bool {
	order := make([]int, len(b.targets))
	for t := range order {
		order[t] = t
	}
	slices.SortStableFunc(order, func(t, u int) int { return b.compareLoad(t, b.load[t], u, b.load[u]) })
	for _, t := range order {
		for _, u := range slices.Backward(order) {
			if b.compareLoad(t, b.load[t]+1, u, b.load[u]) >= 0 {
				break
			}
			if g := b.findSwap(u, t); g >= 0 {
				b.removeMember(g, u)
				b.addMember(g, t)
				return true
			}
		}
	}
	return false
}

// findSwap returns the best chain in which to replace u with t, or -1.
func (b *balancer) findSwap(u, t int) int {
	best, minimum := -1, 0
	for g, c := range b.chains {
		if !slices.Contains(c, u) || slices.Contains(c, t) || b.chainProximity(g, t)-b.proximity(t, u) > b.chainProximity(g, u) {
			continue
		}
		cost := 2 * (b.sharedChains(g, t) - int(b.pairs[t*len(b.targets)+u]) - b.sharedChains(g, u))
		if slices.Contains(b.chains[(g+1)%Groups], t) || slices.Contains(b.chains[(g+Groups-1)%Groups], t) {
			cost++
		}
		if best < 0 || cost < minimum {
			best, minimum = g, cost
		}
	}
	return best
}
