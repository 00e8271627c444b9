package placement

import (
	"iter"
	"slices"
)

// headBalancer reorders chains so that heads are distributed by weight, keeping existing heads where
// possible.
type headBalancer struct {
	*balancer
	heads []int // number of chains that each target heads
	// via is the chain through which a search has reached each target, or unreached. A search that
	// fails leaves its marks: those targets cannot help a less loaded one either.
	via []int
}

const unreached = -1

func (b *balancer) balanceHeads() {
	h := headBalancer{b, make([]int, len(b.ids)), slices.Repeat([]int{unreached}, len(b.ids))}
	for _, c := range b.chains {
		h.heads[c[0]]++
	}

	// The most loaded target goes first. One that cannot give up a head gets the zero rank, which retires it.
	rankDonor := func(t int) rank { return rank{-h.headLoad(t, 0), uint64(t)} }
	donors := newRanking(len(b.ids), rankDonor)
	for t := donors.first(); donors.ranks[t].value < 0; t = donors.first() {
		if m := h.offloadHead(t); m < 0 {
			donors.set(t, rank{})
		} else {
			donors.set(t, rankDonor(t))
			donors.set(m, rankDonor(m))
		}
	}
}

func (h *headBalancer) headLoad(t, extra int) float64 {
	return float64(h.heads[t]+extra) / h.weights[t]
}

// offloadHead moves one head role from t to a less loaded target and returns that, or -1. The two
// need not share a chain: a breadth-first search finds an augmenting path, on which each target takes
// over a chain from its predecessor.
func (h *headBalancer) offloadHead(t int) int {
	if h.via[t] != unreached {
		return -1
	}
	h.via[t] = 0 // any value but unreached; the path ends at t
	for reached, i := []int{t}, 0; i < len(reached); i++ {
		for g, m := range h.headCandidates(reached[i]) {
			if h.via[m] != unreached {
				continue
			}
			h.via[m] = g
			reached = append(reached, m)
			if h.headLoad(m, 1) < h.headLoad(t, 0) {
				h.shiftHeads(t, m)
				for _, r := range reached {
					h.via[r] = unreached
				}
				return m
			}
		}
	}
	return -1
}

// headCandidates yields (chain, member) for the other members of each chain that t heads. Members
// that head an adjacent group come last.
func (h *headBalancer) headCandidates(t int) iter.Seq2[int, int] {
	return func(yield func(int, int) bool) {
		for _, adjacent := range [...]bool{false, true} {
			for _, g := range h.groups[t] {
				if h.chains[g][0] != t {
					continue
				}
				for _, m := range h.chains[g][1:] {
					before, after := h.findNeighbors(g)
					if (before[0] == m || after[0] == m) == adjacent && !yield(g, m) {
						return
					}
				}
			}
		}
	}
}

// shiftHeads swaps heads along the path that the search has found from t to m.
func (h *headBalancer) shiftHeads(t, m int) {
	h.heads[t]--
	h.heads[m]++
	for m != t {
		c := h.chains[h.via[m]]
		i := slices.Index(c, m)
		m = c[0]
		c[0], c[i] = c[i], c[0]
	}
}
