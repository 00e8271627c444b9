package placement

import (
	"slices"
	"testing"
)

func (m *Map) replan(e Effort) {
	plan := m.PlanRebalance(PlanOptions{Effort: e})
	if err := m.InstallPlan(&plan); err != nil {
		panic(err)
	}
}

// balancedMap returns a map of n nodes whose chains have reached their goals.
func balancedMap(n int) *Map {
	m := &Map{Targets: makeTargets(n, 1)}
	m.replan(Adapt)
	for i := range m.Pools {
		for g := range m.Pools[i] {
			m.Pools[i][g].Serving = m.Pools[i][g].Goal
		}
	}
	return m
}

// converge completes resyncs until no chain is syncing, and returns the number of members added. It
// fails the test if a chain ever has no serving member.
func (m *Map) converge(t *testing.T) (added int) {
	t.Helper()
	for range 1000 {
		m.AdvanceRebalance()
		busy := false
		for i := range m.Pools {
			for g := range m.Pools[i] {
				c := &m.Pools[i][g]
				if len(c.Serving) == 0 {
					t.Fatalf("pool %d group %d: no serving member", i, g)
				}
				_, joining := partitionTargets(c.Syncing, c.IsLeaving)
				added += len(joining)
				busy = busy || len(c.Syncing) > 0
				c.Serving, c.Syncing = slices.Concat(c.Serving, joining), nil
			}
		}
		if !busy {
			return added
		}
	}
	t.Fatal("chains never reach their goals")
	return 0
}

func (m *Map) checkConverged(t *testing.T, targets int) {
	t.Helper()
	for i, pool := range m.Pools {
		for g, c := range pool {
			if !slices.Equal(c.Serving, c.Goal) || len(c.Goal) != min(i+1, targets) {
				t.Fatalf("pool %d group %d: serving %v, goal %v", i, g, c.Serving, c.Goal)
			}
		}
	}
}

func TestGrowAndDecommission(t *testing.T) {
	m := balancedMap(4)
	m.Targets = makeTargets(5, 1)
	m.replan(Adapt)
	added := m.converge(t)
	m.checkConverged(t, 5)
	// The new target's share is a fifth of all replicas; little more than that may be copied.
	if ideal := MinGroups * (1 + 2 + 3) / 5; added > ideal*12/10 {
		t.Errorf("copied %d replicas to add a fifth target, minimum %d", added, ideal)
	}
	m.Targets[0].State = Decommissioning
	m.replan(Adapt)
	m.converge(t)
	m.checkConverged(t, 4)
	for i, pool := range m.Pools {
		for g, c := range pool {
			if slices.Contains(c.Serving, 1) {
				t.Fatalf("pool %d group %d: the decommissioned target still serves", i, g)
			}
		}
	}
}

// TestReplaceLost checks that recovery involves nearly all remaining targets and starts with the
// chains that have the fewest replicas.
func TestReplaceLost(t *testing.T) {
	m := balancedMap(8)
	m.Targets[2].State = Out
	for i := range m.Pools {
		for g := range m.Pools[i] {
			c := &m.Pools[i][g]
			if len(c.Serving) > 1 {
				c.Serving = slices.DeleteFunc(slices.Clone(c.Serving), func(id TargetID) bool { return id == 3 })
			}
		}
	}
	m.replan(Adapt)
	m.AdvanceRebalance()
	for _, c := range m.Pools[2] {
		if len(c.Serving) == 2 && len(c.Syncing) > 0 && slices.ContainsFunc(m.Pools[1], func(c Chain) bool {
			return len(c.Serving) == 1 && len(c.Syncing) == 0 && len(m.missingMembers(&c)) > 0
		}) {
			t.Fatal("a chain with two replicas was scheduled before a chain with one")
		}
	}
	receivers := map[TargetID]bool{}
	for _, pool := range m.Pools {
		for _, c := range pool {
			for _, id := range c.Syncing {
				receivers[id] = true
			}
		}
	}
	if len(receivers) < 6 {
		t.Errorf("only %d of 7 targets take part in the repair", len(receivers))
	}
	for g, c := range m.Pools[0] {
		if c.Serving[0] == 3 { // unreplicated data is lost
			m.Pools[0][g].Serving = nil
		}
	}
	m.converge(t)
	m.checkConverged(t, 7)
}

// TestWritableLayout checks that new files get the lowest replication factor that is writable while
// targets are down.
func TestWritableLayout(t *testing.T) {
	m := balancedMap(4)
	l := Layout{ChunkBytes: 1, Replicas: 1}
	for dead, want := range []uint8{1, 2, 3} {
		if dead > 0 {
			m.Targets[dead].State = Down
		}
		m.updateAvailability()
		if got := m.WritableLayout(l); got.Replicas != want || got.ChunkBytes != 1 {
			t.Errorf("%d of 4 targets down: %+v, want %d replicas", dead, got, want)
		}
	}
	m.Targets[0].State, m.Targets[3].State = Down, Down
	m.updateAvailability()
	if got := m.WritableLayout(l); got != l {
		t.Errorf("all targets down: %+v, want the requested layout", got)
	}
}

// TestAvailable checks that a file needs a down target unless online replicas cover its chains.
func TestAvailable(t *testing.T) {
	m := &Map{Targets: makeTargets(3, 1)}
	for i := range m.Pools {
		for _, c := range rebalance(nil, m.Targets, i+1) {
			m.Pools[i] = append(m.Pools[i], Chain{Serving: c})
		}
	}
	for down, want := range [][]bool{{true, true, true}, {true, false, false}, {true, true, false}} {
		if down > 0 {
			m.Targets[down-1].State = Down
		}
		for i, needs := range want {
			if got := m.Available(Span{
				Layout: Layout{ChunkBytes: 1, Replicas: uint8(i + 1)}, End: MinGroups,
			}); got == (needs && down > 0) {
				t.Errorf("%d targets down, %d replicas: Available = %v", down, i+1, got)
			}
		}
	}
}

// TestRebalanceSkipsUnavailableChains checks that other chains still resync when there are more
// unavailable chains than resync slots.
func TestRebalanceSkipsUnavailableChains(t *testing.T) {
	m := balancedMap(4)
	m.Targets[0].State, m.Targets[1].State = Out, Out
	m.replan(Adapt)
	dead := m.Health().Unavailable
	m.converge(t)
	if h := m.Health(); dead <= m.limitSyncingChains() ||
		h != (Health{Misplaced: dead, Unavailable: dead, Stuck: dead}) {
		t.Errorf("%d chains unavailable; final health %+v", dead, h)
	}
}
