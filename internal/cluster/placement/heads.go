package placement

import (
	"iter"
	"slices"
)

// balanceHeads reorders chains so that heads are distributed by weight, keeping existing heads
// where possible.
func (b *balancer) balanceHeads() {
	heads := make([]int, len(b.targets))
	for _, c := range b.chains {
		heads[c[0]]++
	}
	for t, unchanged := 0, 0; unchanged < len(heads); t = (t + 1) % len(heads) {
		unchanged++
		for b.offloadHead(t, heads) {
			unchanged = 0
		}
	}
}

// offloadHead moves one head role from t to an underloaded target and reports whether it found one.
// The two need not share a chain: a breadth-first search finds an augmenting path, on which each
// target takes over a chain from its predecessor.
func (b *balancer) offloadHead(t int, heads []int) bool {
	via := make([]int, len(b.targets)) // the chain through which the search reached each target
	for i := range via {
		via[i] = -1
	}
	for queue := []int{t}; len(queue) > 0; queue = queue[1:] {
		for g, m := range b.headCandidates(queue[0]) {
			if m == t || via[m] >= 0 {
				continue
			}
			via[m] = g
			if b.compareLoad(m, heads[m]+1, t, heads[t]) < 0 {
				b.shiftHeads(t, m, via)
				heads[t]--
				heads[m]++
				return true
			}
			queue = append(queue, m)
		}
	}
	return false
}

// headCandidates yields (chain, member) for the other members of each chain that t heads. Members
// that head an adjacent group come last.
func (b *balancer) headCandidates(t int) iter.Seq2[int, int] {
	return func(yield func(int, int) bool) {
		for _, adjacent := range []bool{false, true} {
			for g, c := range b.chains {
				if c[0] != t {
					continue
				}
				for _, m := range c[1:] {
					sameHead := b.chains[(g+1)%Groups][0] == m || b.chains[(g+Groups-1)%Groups][0] == m
					if sameHead == adjacent && !yield(g, m) {
						return
					}
				}
			}
		}
	}
}

// shiftHeads swaps heads along the path from t to m recorded in via.
func (b *balancer) shiftHeads(t, m int, via []int) {
	for m != t {
		c := b.chains[via[m]]
		i := slices.Index(c, m)
		m = c[0]
		c[0], c[i] = c[i], c[0]
	}
}
