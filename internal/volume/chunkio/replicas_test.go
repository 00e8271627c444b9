package chunkio

import (
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/model/placement"
)

func TestPickReplica(t *testing.T) {
	hosts := map[placement.TargetID]placement.HostID{0: 1, 1: 2, 2: 2}
	for name, tt := range map[string]struct {
		host placement.HostID
		ms   [3]time.Duration // latencies
		want int
	}{
		"head":         {3, [3]time.Duration{3, 2, 2}, 0},
		"slow head":    {3, [3]time.Duration{4, 3, 2}, 2},
		"local":        {2, [3]time.Duration{1, 8, 8}, 1},
		"faster local": {2, [3]time.Duration{1, 8, 4}, 2},
		"slow local":   {2, [3]time.Duration{1, 80, 80}, 0},
	} {
		c := replicaSelector{host: tt.host, targets: map[placement.TargetID]*readStats{}}
		for id := range hosts {
			c.targets[id] = &readStats{mean: tt.ms[id] * time.Millisecond, last: time.Now().Add(time.Hour)}
		}
		if got := c.pickReplica([]placement.TargetID{0, 1, 2}, hosts); got != tt.want {
			t.Errorf("%s: got replica %d, want %d", name, got, tt.want)
		}
	}
}
