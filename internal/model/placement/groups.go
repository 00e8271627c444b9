package placement

import (
	"slices"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// A pool's number of placement groups is a power of two within these limits. See
// docs/decisions/0028-split-placement-groups.md.
const (
	MinGroups = 1 << 8
	MaxGroups = 1 << 18
)

// Slot is a chunk's permanent position in a pool. Its placement group is the slot modulo the pool's
// group count, so doubling the count from n splits group g into g and g+n. A group number is
// meaningful only together with its map: store or send a Slot or a [GroupSet] instead.
type Slot uint32

// Group returns the slot's placement group in a pool of count groups.
func (s Slot) Group(count int) int { return int(s) & (count - 1) }

// IsValidCount reports whether a pool can have n placement groups.
func IsValidCount(n int) bool { return MinGroups <= n && n <= MaxGroups && n&(n-1) == 0 }

// CountGroups returns the number of placement groups for a valid replication factor.
func (m *Map) CountGroups(replicas uint8) int { return max(len(m.Pools[replicas-1]), MinGroups) }

// Group returns the placement group in m of chunk index of file ino, whose layout must be valid.
func (m *Map) Group(l Layout, ino posix.Ino, index uint64) int {
	return l.Slot(ino, index).Group(m.CountGroups(l.Replicas))
}

// GroupSet is a set of placement groups. It records the group count that its numbers refer to, so it
// selects the same chunks before and after a split. The zero value is empty. Only Add modifies a set.
type GroupSet struct {
	count  uint32   // a power of two; 0 if the set is empty
	groups []uint32 // ascending
}

// AllGroups returns the set of all placement groups.
func AllGroups() GroupSet { return GroupSet{1, []uint32{0}} }

// Add adds group g of a pool of count groups. It modifies s in place, so s must have no copies.
func (s *GroupSet) Add(g, count int) {
	if uint32(count) > s.count {
		*s = GroupSet{uint32(count), s.split(uint32(count))}
	}
	for child := uint32(g); child < s.count; child += uint32(count) {
		if i, found := slices.BinarySearch(s.groups, child); !found {
			s.groups = slices.Insert(s.groups, i, child)
		}
	}
}

// split returns a new list of the groups of s in a pool of count groups, which is at least s.count.
func (s GroupSet) split(count uint32) (groups []uint32) {
	for base := uint32(0); base < count && s.count > 0; base += s.count {
		for _, g := range s.groups {
			groups = append(groups, base+g)
		}
	}
	return groups
}

// Has reports whether the set contains the group of a slot.
func (s GroupSet) Has(slot Slot) bool {
	_, found := slices.BinarySearch(s.groups, uint32(slot)&(s.count-1))
	return found
}

// IsEmpty reports whether the set has no group.
func (s GroupSet) IsEmpty() bool { return s.count == 0 }

// FindChunk returns the lowest index from first to last of a chunk of file ino that is in the set.
func (s GroupSet) FindChunk(l Layout, ino posix.Ino, first, last uint64) (index uint64, found bool) {
	for g, index := range l.Groups(ino, first, last, int(s.count)) {
		if s.Has(Slot(g)) {
			return index, true
		}
	}
	return 0, false
}

// Union returns the groups that are in s or o.
func (s GroupSet) Union(o GroupSet) GroupSet {
	if s.count == 1 || o.count == 1 {
		return AllGroups()
	}
	count := max(s.count, o.count)
	groups := append(s.split(count), o.split(count)...)
	slices.Sort(groups)
	return GroupSet{count, slices.Compact(groups)}
}

// Intersect returns the groups that are in both s and o.
func (s GroupSet) Intersect(o GroupSet) GroupSet { return s.filter(o, true) }

// Subtract returns the groups that are in s but not in o.
func (s GroupSet) Subtract(o GroupSet) GroupSet { return s.filter(o, false) }

func (s GroupSet) filter(o GroupSet, inOther bool) GroupSet {
	count := max(s.count, o.count)
	groups := slices.DeleteFunc(s.split(count), func(g uint32) bool { return o.Has(Slot(g)) != inOther })
	if len(groups) == 0 {
		return GroupSet{}
	}
	return GroupSet{count, slices.Clip(groups)}
}

// Code implements [codec.Message].
func (s *GroupSet) Code(c *codec.Coder) {
	if c.Decoding() {
		*s = GroupSet{}
	}
	codec.Uint(c, &s.count)
	if s.count == 0 {
		return
	}
	codec.Slice(c, &s.groups, codec.Uint)
	if !c.Decoding() {
		return
	}
	valid := s.count <= MaxGroups && s.count&(s.count-1) == 0 && len(s.groups) > 0
	for i, g := range s.groups {
		valid = valid && g < s.count && (i == 0 || s.groups[i-1] < g)
	}
	if !valid {
		c.Fail("invalid set of %d out of %d placement groups", len(s.groups), s.count)
		*s = GroupSet{}
	}
}

// PoolGroups holds a set of placement groups for each pool.
type PoolGroups [MaxReplicas]GroupSet

// IsEmpty reports whether no pool has a group in the set.
func (p PoolGroups) IsEmpty() bool {
	return !slices.ContainsFunc(p[:], func(s GroupSet) bool { return !s.IsEmpty() })
}

// SelectGroups returns the groups whose chains match.
func (m *Map) SelectGroups(match func(*Chain) bool) (selected PoolGroups) {
	for p, pool := range m.Pools {
		for g := range pool {
			if match(&pool[g]) {
				selected[p].Add(g, len(pool))
			}
		}
	}
	return selected
}

// VisitChains calls visit for the chains that store a chunk of the given groups. It repeats a chain
// if the set is from a map with more groups.
func (m *Map) VisitChains(set PoolGroups, visit func(*Chain)) {
	for p, pool := range m.Pools {
		if len(pool) == 0 {
			continue
		}
		for _, g := range set[p].split(max(set[p].count, uint32(len(pool)))) {
			visit(&pool[Slot(g).Group(len(pool))])
		}
	}
}

// SplitPool raises the group count of pool p to count, a power of two, unless the pool does not exist
// yet. The new groups inherit their parents' chains and epochs, so no data moves and requests from
// older maps remain valid.
func (m *Map) SplitPool(p, count int) {
	if n := len(m.Pools[p]); 0 < n && n < count {
		m.Pools[p] = slices.Repeat(m.Pools[p], count/n)
	}
}
