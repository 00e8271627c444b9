package oldstage

import (
	"slices"
	"testing"

	"github.com/benchfs/benchfs/internal/model/posix"
)

func TestRenamedCheckpointPrecedesTheReuseOfASlot(t *testing.T) {
	slot, marker := &item{destroys: 20, origin: 20, visible: 30}, &item{origin: 35, visible: 35}
	best := &item{origin: 10, visible: 40}
	items := []*item{slot, marker, best}
	if sortItems(items); !slices.Equal(items, []*item{best, slot, marker}) {
		t.Errorf("positions: best %d, slot %d, marker %d", best.index, slot.index, marker.index)
	}
}

// The job has completed B, pointed latest at it, begun to refill A, and then added a file to B.
func TestRefilledDirectoryPrecedesWhatReliesOnIt(t *testing.T) {
	refill := func(name string, began, last posix.Time) (dir, file *item) {
		d := &outDir{refilled: true}
		d.item = &item{source: name, self: d, destroys: began, visible: last + 1, completed: last + 1}
		return d.item, &item{source: name + "/f", dir: d, origin: last, visible: last + 1, completed: last}
	}
	b, inB := refill("/B", 10, 50)
	a, inA := refill("/A", 30, 40)
	latest := &item{source: "/latest", origin: 20, visible: 20}
	items := []*item{latest, inA, a, inB, b}
	if sortItems(items); !slices.Equal(items, []*item{inB, b, latest, inA, a}) {
		t.Errorf("positions: B/f %d, B %d, latest %d, A %d", inB.index, b.index, latest.index, a.index)
	}
}
