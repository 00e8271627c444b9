// Package spans has a set of bytes or sectors that is stored as ranges.
package spans

import (
	"slices"
	"sort"
)

// Set holds sorted ranges [lo, hi), which are not empty and neither overlap nor touch.
type Set [][2]int64

// Add inserts [lo, hi) and returns the number of its elements that were not already in the set.
func (s *Set) Add(lo, hi int64) int64 {
	if lo >= hi {
		return 0
	}

	// The ranges [first, last) overlap or touch the new one, and merge with it.
	first := sort.Search(len(*s), func(i int) bool { return (*s)[i][1] >= lo })
	last := first
	added := hi - lo
	for ; last < len(*s) && (*s)[last][0] <= hi; last++ {
		r := (*s)[last]
		added -= max(min(hi, r[1])-max(lo, r[0]), 0)
	}
	if last > first {
		lo, hi = min(lo, (*s)[first][0]), max(hi, (*s)[last-1][1])
	}
	*s = slices.Replace(*s, first, last, [2]int64{lo, hi})
	return added
}
