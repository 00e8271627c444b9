package placement

import (
	"cmp"
	"slices"
)

// The levels of the failure hierarchy, from the widest.
const (
	domainLevel = iota
	nodeLevel
	targetLevel
	levels
)

// topology numbers targets so that each failure domain and each node is an interval. A node without
// a domain is a domain of its own.
type topology struct {
	ids     []TargetID
	weights []float64
	total   float64            // of weights
	units   [levels][]interval // the domain, node and target that each target belongs to
	size    int                // members per chain

	// spare is, for each level, how many members of a chain must share their domain, node or target with an earlier
	// member, because the cluster has too few of those.
	spare [levels]int
}

func newTopology(targets []Target, replicas int) topology {
	// All targets of a node must be in one domain, or the node would not be an interval. They can disagree, because
	// an offline target keeps the domain that it had when it last joined.
	domains := map[NodeID]string{}
	for _, t := range targets {
		if _, known := domains[t.Node]; !known || t.State.Online() {
			domains[t.Node] = t.Domain
		}
	}

	// With each unit an interval, the best target outside a chain's units takes a few range queries and no scan.
	sorted := make([]*Target, len(targets))
	for i, t := range targets {
		// t is a copy, so the caller's targets, which may belong to a published map, stay unchanged.
		t.Domain = domains[t.Node]
		sorted[i] = &t
	}
	slices.SortFunc(sorted, func(x, y *Target) int {
		return cmp.Or(cmp.Compare(x.Domain, y.Domain), cmp.Compare(x.Node, y.Node), cmp.Compare(x.ID, y.ID))
	})

	top := topology{size: min(replicas, len(sorted))}
	for _, t := range sorted {
		top.ids = append(top.ids, t.ID)
		top.weights = append(top.weights, t.share())
		top.total += t.share()
	}

	for level := range levels {
		count := 0
		for lo, hi := 0, 0; lo < len(sorted); lo, count = hi, count+1 {
			for hi < len(sorted) && shareUnit(level, sorted[lo], sorted[hi]) {
				hi++
			}
			for range hi - lo {
				top.units[level] = append(top.units[level], interval{lo, hi})
			}
		}

		// With fewer units than replicas, a chain doubles up in a unit instead of going without a replica.
		top.spare[level] = max(top.size-count, 0)
	}
	return top
}

func shareUnit(level int, x, y *Target) bool {
	switch {
	case level == targetLevel:
		return x.ID == y.ID
	case level == domainLevel && x.Domain != "":
		return x.Domain == y.Domain
	}
	return x.Node == y.Node
}

// findExcluded returns the sorted intervals of targets that cannot join a chain, once the member at
// position vacated has left it. vacated may be -1. The result is stored in buf.
func (top *topology) findExcluded(buf *[MaxReplicas]interval, chain []int, vacated int) (used []interval) {
	// Exclude the chain's units at the widest level at which it may not double up any more. That covers the
	// narrower levels too.
	for level := range levels {
		used = buf[:0]
		shared := 0
		for i, t := range chain {
			switch unit := top.units[level][t]; {
			case i == vacated:
			case slices.Contains(used, unit):
				shared++
			default:
				used = append(used, unit)
			}
		}
		if shared >= top.spare[level] {
			break
		}
	}
	slices.SortFunc(used, func(x, y interval) int { return x.lo - y.lo })
	return used
}

// fits reports whether t can join a chain in place of the member at position vacated, or in addition
// to all members if that is -1.
func (top *topology) fits(chain []int, vacated, t int) bool {
	var buf [MaxReplicas]interval
	return !slices.ContainsFunc(top.findExcluded(&buf, chain, vacated),
		func(x interval) bool { return x.lo <= t && t < x.hi })
}
