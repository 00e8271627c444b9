package volume

import (
	"strings"
	"testing"

	"github.com/benchfs/benchfs/internal/cluster/placement"
)

// TestLosses gives cluster maps as "target-machine-state ... : serving targets", one after the other.
func TestLosses(t *testing.T) {
	for _, tt := range []struct {
		name string
		maps []string
		want bool // data that was written under the first map is in doubt under the last
	}{
		{"nothing happens", []string{"a1 b1:ab", "a1 b1:ab"}, false},
		{"one loses power", []string{"a1 b1:ab", "a1- b1:b", "a2 b1:b", "a2 b1:ab"}, false},
		{"one after the other", []string{"a1 b1:ab", "a2 b1:b", "a2 b1:ab", "a2 b2:a"}, false},
		{"the second before the first has caught up", []string{"a1 b1:ab", "a2 b1:b", "a2 b2:b"}, true},
		{"both, one is back", []string{"a1 b1:ab", "a2 b1-:a"}, true},
		{"both are back", []string{"a1 b1:ab", "a2 b2:ab"}, true},
		{"the only one is down", []string{"a1:a", "a1-:a"}, false},
		{"the only one's daemon ends", []string{"a1:a", "a1-:a", "a1:a"}, false},
		{"the only one loses power", []string{"a1:a", "a1-:a", "a2:a"}, true},
		{"moved away", []string{"a1 b1:a", "a1 b1:b", "a2 b1:b"}, false},
		{"moved away and removed", []string{"a1 b1:a", "b1:b"}, false},
		{"another has caught up unseen, and the first ends", []string{"a1 b1:a", "a1- b1:b"}, false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var l losses
			old := newView(placement.Map{})
			for i, text := range tt.maps {
				now := parseMap(text, placement.Epoch(i+1))
				l.note(old, now)
				old = now
			}
			if got := l[0][7] > 1; got != tt.want {
				t.Errorf("in doubt: %v, want %v", got, tt.want)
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
