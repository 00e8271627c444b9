package chunkserver

import (
	"testing"

	"github.com/benchfs/benchfs/internal/model/placement"
)

func TestFindID(t *testing.T) {
	own := target{instance: 7}
	for _, tt := range []struct {
		name      string
		instances []uint64 // of targets 1 and up
		want      placement.TargetID
	}{
		{"first search", []uint64{5, 7}, 2},
		{"no second search", []uint64{7, 7}, 2},
		{"new ID", []uint64{5, 6, 7}, 3},
		{"removed", []uint64{5, 6}, 0},
	} {
		m := &placement.Map{}
		for i, instance := range tt.instances {
			m.Targets = append(m.Targets, placement.Target{
				ID: placement.TargetID(i + 1), Node: "a", Instance: instance,
			})
		}
		if id, ok := own.findID(m, "a"); id != tt.want || ok != (tt.want != 0) {
			t.Errorf("%s: findID = %d, %v, want %d", tt.name, id, ok, tt.want)
		}
	}
}
