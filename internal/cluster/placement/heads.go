package placement

import (
	"iter"
	"slices"
)

// lead puts the right member at the head of each chain. Who heads a chain now stays as far as possible.
func (b *balancer) lead() {
	heads := make([]int, len(b.targets))
	for _, c := range b.chains {
		heads[c[0]]++
	}
	for t, settled := 0, 0; settled < len(heads); t = (t + 1) % len(heads) {
		settled++
		for b.relieve(t, heads) {
			settled = 0
		}
	}
}

// relieve lets another target head one of t's chains, if one heads too few for its weight. That one may not be in any of them: then
// it takes over a chain of a third target, which takes over one of t's, and so on.
func (b *balancer) relieve(t int, heads []int) bool {
	by := make([]int, len(b.targets)) // the chain that each target could take over, and by that t's
	for i := range by {
		by[i] = -1
	}
	for queue := []int{t}; len(queue) > 0; queue = queue[1:] {
		for g, m := range b.behind(queue[0]) {
			if m == t || by[m] >= 0 {
				continue
			}
			by[m] = g
			if b.lighter(m, heads[m]+1, t, heads[t]) < 0 {
				b.pass(t, m, by)
				heads[t]--
				heads[m]++
				return true
			}
			queue = append(queue, m)
		}
	}
	return false
}

// behind yields the chains that t heads with each of their other members, last those who head the next or the previous chain.
func (b *balancer) behind(t int) iter.Seq2[int, int] {
	return func(yield func(int, int) bool) {
		for _, neighbour := range []bool{false, true} {
			for g, c := range b.chains {
				if c[0] != t {
					continue
				}
				for _, m := range c[1:] {
					alike := b.chains[(g+1)%Groups][0] == m || b.chains[(g+Groups-1)%Groups][0] == m
					if alike == neighbour && !yield(g, m) {
						return
					}
				}
			}
		}
	}
}

// pass hands the lead over from t to m along the chains in by.
func (b *balancer) pass(t, m int, by []int) {
	for m != t {
		c := b.chains[by[m]]
		i := slices.Index(c, m)
		m = c[0]
		c[0], c[i] = c[i], c[0]
	}
}
