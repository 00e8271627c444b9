package oldstage

import (
	"cmp"
	"math"
	"path"
	"slices"
	"sort"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// hoistItems corrects the order of a drain whose job has reused the names of a checkpoint; see item.destroys.
func hoistItems(items []*item) {
	destructive := slices.DeleteFunc(slices.Clone(items), func(it *item) bool { return it.destroys == 0 })
	if len(destructive) > 0 {
		slices.SortFunc(destructive, func(a, b *item) int { return cmp.Compare(a.destroys, b.destroys) })
		hoistRefilled(items, destructive)
		hoistRenamed(items, destructive)
	}
}

// hoistRefilled handles a directory that the job has re-created. It appears in one step, normally with its last file,
// but its checkpoint may have been complete long before. So it precedes all that may have relied on that.
func hoistRefilled(items, destructive []*item) {
	markers := slices.DeleteFunc(slices.Clone(items), func(it *item) bool {
		return it.self != nil || it.isLog || !mayBeMarker(it.entry)
	})
	next := posix.Time(math.MaxInt64)
	for _, it := range slices.Backward(destructive) {
		if it.self != nil && it.self.refilled {
			it.visible = min(it.visible, next-1)
			for _, m := range markers {
				if it.destroys < m.visible && m.visible < it.visible &&
					(m.old != nil || m.isSymlink() || filetree.Contains(path.Dir(m.source), it.source)) {
					it.visible = m.visible - 1
				}
			}
		}
		next = min(next, it.visible)
	}
	for _, it := range items {
		for d := it.dir; d != nil; d = d.parent {
			if d.refilled {
				it.visible = min(it.visible, d.item.visible)
			}
		}
	}
}

// hoistRenamed puts what the job had completed before it destroyed a checkpoint ahead of that, even if it got its
// present name later. It may have been the only other one.
func hoistRenamed(items, destructive []*item) {
	for _, it := range items {
		i := sort.Search(len(destructive), func(i int) bool { return destructive[i].destroys > it.origin })
		if i < len(destructive) && it.origin != 0 && it.destroys == 0 {
			it.visible = min(it.visible, destructive[i].destroys-1)
		}
	}
}
