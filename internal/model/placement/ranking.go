package placement

// ranking is a tournament tree over the items 0 to n-1. It changes an item's rank, or finds the
// lowest one in a range, in logarithmic time.
type ranking struct {
	ranks   []rank
	winners []int32 // node i has the children 2i and 2i+1; item t is leaf n+t
}

type rank struct {
	value float64
	tie   uint64
}

func newRanking(n int, rankOf func(t int) rank) *ranking {
	r := &ranking{make([]rank, n), make([]int32, 2*n)}
	for t := range n {
		r.ranks[t] = rankOf(t)
		r.winners[n+t] = int32(t)
	}
	for i := n - 1; i > 0; i-- {
		r.replay(i)
	}
	return r
}

func (r *ranking) replay(i int) {
	r.winners[i] = int32(r.lower(int(r.winners[2*i]), int(r.winners[2*i+1])))
}

// lower returns the item with the lower rank. t may be -1 for none.
func (r *ranking) lower(t, u int) int {
	if t < 0 {
		return u
	}
	if x, y := r.ranks[t], r.ranks[u]; x.value < y.value || x.value == y.value && x.tie < y.tie {
		return t
	}
	return u
}

func (r *ranking) set(t int, to rank) {
	r.ranks[t] = to
	for i := (len(r.ranks) + t) / 2; i > 0; i /= 2 {
		r.replay(i)
	}
}

// first returns the item with the lowest rank.
func (r *ranking) first() int { return int(r.winners[1]) }

// interval is the items from lo up to, but not including, hi.
type interval struct{ lo, hi int }

// firstOutside returns the item with the lowest rank outside of the intervals, which are sorted, or -1.
func (r *ranking) firstOutside(excluded []interval) int {
	best := -1
	from := 0
	for _, x := range excluded {
		best = r.firstWithin(best, from, x.lo)
		from = x.hi
	}
	return r.firstWithin(best, from, len(r.ranks))
}

// firstWithin returns the item with the lowest rank among best and those from lo up to hi.
func (r *ranking) firstWithin(best, lo, hi int) int {
	for lo, hi = lo+len(r.ranks), hi+len(r.ranks); lo < hi; lo, hi = (lo+1)/2, hi/2 {
		if lo%2 == 1 {
			best = r.lower(best, int(r.winners[lo]))
		}
		if hi%2 == 1 {
			best = r.lower(best, int(r.winners[hi-1]))
		}
	}
	return best
}

// scramble maps numbers to pseudo-random ones, with the finalizer of SplitMix64.
func scramble(x uint64) uint64 {
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}
