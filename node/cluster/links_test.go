package cluster

import (
	"maps"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

func TestCoverLinks(t *testing.T) {
	for _, tt := range []struct {
		name  string
		links []link
		costA exclusionCost
		want  placement.NodeID
	}{
		{"unreachable end", []link{{"a", "b"}}, costDefault, "b"},
		{"choice is stable", []link{{"a", "b"}, {"b", "a"}}, costExcluded, "a"},
		{"node that reaches nobody", []link{{"a", "b"}, {"a", "c"}}, costDefault, "a"},
		{"already offline", []link{{"a", "b"}}, costOffline, "a"},
		{"sole replica stays", []link{{"b", "a"}}, costSoleReplica, "b"},
	} {
		costs := map[placement.NodeID]exclusionCost{"a": tt.costA, "b": costDefault, "c": costDefault}
		got := coverLinks(tt.links, func(id placement.NodeID) exclusionCost { return costs[id] })
		if !slices.Equal(slices.Collect(maps.Keys(got)), []placement.NodeID{tt.want}) {
			t.Errorf("%s: excluded %v, want only %s", tt.name, got, tt.want)
		}
	}
}

// A node that sends heartbeats but applies no metadata is failed over only after its lease has
// expired, and returns only after the hold-down time.
func TestLaggingNodeIsFailedOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := &placement.Map{Epoch: 2, Nodes: []placement.Node{{ID: "a"}}}
		d := newFailureDetector(m.Nodes, func() time.Duration { return 3 * time.Second })
		var leaseEnd time.Time
		run := func(applied placement.Epoch, duration time.Duration, wantExpired bool) {
			t.Helper()
			for range duration / timing.HeartbeatInterval {
				if d.recordHeartbeat(&wire.HeartbeatRequest{Node: "a", Epoch: applied}, "a",
					func() *placement.Map { return m }).Lease {
					leaseEnd = time.Now().Add(timing.NodeLease)
				}
				d.review(m, "leader")
				if d.members["a"].expired && time.Now().Before(leaseEnd) {
					t.Fatal("failed over with a valid lease")
				}
				time.Sleep(timing.HeartbeatInterval)
			}
			if got := d.members["a"].expired; got != wantExpired {
				t.Fatalf("expired = %t, want %t", got, wantExpired)
			}
		}
		run(1, 2*time.Second, false)
		run(2, 2*time.Second, false)
		run(1, 5*time.Second, true)
		run(2, holdDown/2, true)
		run(2, holdDown, false)
	})
}

// A node that is catching up after an outage does not return too early, and is not held back afterwards.
func TestNodeReturnsOnceItHasCaughtUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := &placement.Map{Epoch: 1, Nodes: []placement.Node{{ID: "a"}}}
		d := newFailureDetector(m.Nodes, func() time.Duration { return 3 * time.Second })
		sendHeartbeat := func(applied placement.Epoch) *wire.HeartbeatReply {
			time.Sleep(timing.HeartbeatInterval)
			d.review(m, "leader")
			r := &wire.HeartbeatRequest{Node: "a", Epoch: applied}
			return d.recordHeartbeat(r, "leader", func() *placement.Map { return m })
		}
		sendHeartbeat(1)
		time.Sleep(time.Minute)
		m.Epoch++

		for i := range 20 {
			if reply := sendHeartbeat(1); reply.Lease || reply.Problem != "out of service: "+laggingReplica {
				t.Errorf("heartbeat %d with the old map: lease = %t, problem %q", i, reply.Lease, reply.Problem)
			}
		}
		if !sendHeartbeat(2).Lease {
			t.Error("no lease with the current map")
		}
	})
}

// A node that a join is about to mark down gets no lease while the join is being planned.
func TestDeadTargetsGetNoLease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := &placement.Map{
			Epoch: 2, Nodes: []placement.Node{{ID: "a", Boot: 1}}, Targets: []placement.Target{{ID: 1, Node: "a"}},
		}
		d := newFailureDetector(m.Nodes, func() time.Duration { return 3 * time.Second })
		hasLease := func() bool {
			return d.recordHeartbeat(&wire.HeartbeatRequest{Node: "a", Epoch: m.Epoch}, "leader",
				func() *placement.Map { return m }).Lease
		}
		time.Sleep(3 * time.Second)
		if dead, err := d.deadTargets(m, nil); len(dead) != 1 || err != nil {
			t.Fatalf("dead targets: %v, %v", dead, err)
		}
		if hasLease() {
			t.Error("granted a lease before the failover")
		}
		m.Targets[0].State = placement.Down
		d.review(m, "leader")
		if !hasLease() {
			t.Error("denied a lease after the failover")
		}
	})
}
