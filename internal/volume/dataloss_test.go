package volume

import (
	"strings"
	"testing"

	"github.com/benchfs/benchfs/internal/cluster/placement"
)

// TestLossEpochs replays sequences of cluster maps. In "a1- b2:b", target a is in its first boot
// and down, target b is in its second boot, and only b is serving.
func TestLossEpochs(t *testing.T) {
	for _, tt := range []struct {
		name string
		maps []string
		want bool // unsynced data written under the first map may be lost under the last
	}{
		{"no change", []string{"a1 b1:ab", "a1 b1:ab"}, false},
		{"one loses power", []string{"a1 b1:ab", "a1- b1:b", "a2 b1:b", "a2 b1:ab"}, false},
		{"sequential power losses", []string{"a1 b1:ab", "a2 b1:b", "a2 b1:ab", "a2 b2:a"}, false},
		{"second power loss before resync", []string{"a1 b1:ab", "a2 b1:b", "a2 b2:b"}, true},
		{"both lose power, one returns", []string{"a1 b1:ab", "a2 b1-:a"}, true},
		{"both lose power, both return", []string{"a1 b1:ab", "a2 b2:ab"}, true},
		{"single replica down", []string{"a1:a", "a1-:a"}, false},
		{"single replica restarts its daemon", []string{"a1:a", "a1-:a", "a1:a"}, false},
		{"single replica loses power", []string{"a1:a", "a1-:a", "a2:a"}, true},
		{"moved away", []string{"a1 b1:a", "a1 b1:b", "a2 b1:b"}, false},
		{"moved away and removed", []string{"a1 b1:a", "b1:b"}, false},
		{"resync and failure between two maps", []string{"a1 b1:a", "a1- b1:b"}, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var l lossEpochs
			old := newView(placement.Map{})
			for i, text := range tt.maps {
				now := parseMap(text, placement.Epoch(i+1))
				l.update(old, now)
				old = now
			}
			if got := l[0][7] > 1; got != tt.want {
				t.Errorf("possible data loss = %v, want %v", got, tt.want)
			}
		})
	}
}

func parseMap(text string, e placement.Epoch) *view {
	targets, serving, _ := strings.Cut(text, ":")
	m := placement.Map{Epoch: e}
	for _, f := range strings.Fields(targets) {
		id := placement.NodeID(f[:1])
		m.Nodes = append(m.Nodes, placement.Node{ID: id, Boot: uint64(f[1]) << 32})
		t := placement.Target{ID: placement.TargetID(f[0]), Node: id}
		if strings.HasSuffix(f, "-") {
			t.State = placement.Down
		}
		m.Targets = append(m.Targets, t)
	}
	m.Pools[0] = make([]placement.Chain, placement.Groups)
	for g := range m.Pools[0] {
		for _, id := range serving {
			m.Pools[0][g].Serving = append(m.Pools[0][g].Serving, placement.TargetID(id))
		}
	}
	return newView(m)
}
