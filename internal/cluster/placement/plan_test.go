package placement

import (
	"slices"
	"testing"
)

// clusterOf returns a map of n nodes whose chains are at their goals.
func clusterOf(n int) *Map {
	m := &Map{Targets: targetsOn(n, 1)}
	m.Plan()
	for i := range m.Pools {
		for g := range m.Pools[i] {
			m.Pools[i][g].Serving = m.Pools[i][g].Goal
		}
	}
	return m
}

// sync lets everyone who syncs serve, as the nodes do when they have copied all data, until nobody syncs. It returns the
// number of chain members gained on the way, and fails when a chain is ever without anyone who serves.
func (m *Map) sync(t *testing.T) (gained int) {
	t.Helper()
	for range 1000 {
		m.Step()
		busy := false
		for i := range m.Pools {
			for g := range m.Pools[i] {
				c := &m.Pools[i][g]
				if len(c.Serving) == 0 {
					t.Fatalf("pool %d group %d: nobody serves", i, g)
				}
				gained += len(c.Syncing)
				busy = busy || len(c.Syncing) > 0
				c.Serving, c.Syncing = slices.Concat(c.Serving, c.Syncing), nil
			}
		}
		if !busy {
			return gained
		}
	}
	t.Fatal("chains never reach their goals")
	return 0
}

func (m *Map) check(t *testing.T, targets int) {
	t.Helper()
	for i, pool := range m.Pools {
		for g, c := range pool {
			if !slices.Equal(c.Serving, c.Goal) || len(c.Goal) != min(i+1, targets) {
				t.Fatalf("pool %d group %d: serving %v, goal %v", i, g, c.Serving, c.Goal)
			}
		}
	}
}

func TestGrowAndDrain(t *testing.T) {
	m := clusterOf(4)
	m.Targets = targetsOn(5, 1)
	m.Plan()
	gained := m.sync(t)
	m.check(t, 5)
	// A fifth of all places belongs to the new target, and no more than that is to be copied.
	if ideal := Groups * (1 + 2 + 3) / 5; gained > ideal*12/10 {
		t.Errorf("%d places copied for a fifth target, %d would do", gained, ideal)
	}
	m.Targets[0].State = Draining
	m.Plan()
	m.sync(t)
	m.check(t, 4)
	for i, pool := range m.Pools {
		for g, c := range pool {
			if slices.Contains(c.Serving, 1) {
				t.Fatalf("pool %d group %d: the drained target still serves", i, g)
			}
		}
	}
}

// A lost target's chains are filled up by nearly all others, those with the fewest copies first.
func TestReplaceLost(t *testing.T) {
	m := clusterOf(8)
	m.Targets[2].State = Out
	for i := range m.Pools {
		for g := range m.Pools[i] {
			c := &m.Pools[i][g]
			if len(c.Serving) > 1 {
				c.Serving = slices.DeleteFunc(slices.Clone(c.Serving), func(id TargetID) bool { return id == 3 })
			}
		}
	}
	m.Plan()
	m.Step()
	for _, c := range m.Pools[2] {
		if len(c.Serving) == 2 && len(c.Syncing) > 0 && slices.ContainsFunc(m.Pools[1], func(c Chain) bool {
			return len(c.Serving) == 1 && len(c.Syncing) == 0 && len(m.missing(&c)) > 0
		}) {
			t.Fatal("a chain with two copies went before one with a single copy")
		}
	}
	helpers := map[TargetID]bool{}
	for _, pool := range m.Pools {
		for _, c := range pool {
			for _, id := range c.Syncing {
				helpers[id] = true
			}
		}
	}
	if len(helpers) < 6 {
		t.Errorf("only %d of 7 targets take part in the repair", len(helpers))
	}
	for g, c := range m.Pools[0] {
		if c.Serving[0] == 3 { // single copies have to be given up
			m.Pools[0][g].Serving = nil
		}
	}
	m.sync(t)
	m.check(t, 7)
}

// While a target does not answer, new files get as many copies as it takes to write them, and not one more.
func TestNewFilesGoRoundDeadTargets(t *testing.T) {
	m := clusterOf(4)
	l := Layout{ChunkBytes: 1, Replicas: 1}
	for dead, want := range []uint8{1, 2, 3} {
		if dead > 0 {
			m.Targets[dead].State = Down
		}
		if got := m.Writable(l); got.Replicas != want || got.ChunkBytes != 1 {
			t.Errorf("%d of 4 targets down: %+v, want %d copies", dead, got, want)
		}
	}
	m.Targets[0].State, m.Targets[3].State = Down, Down
	if got := m.Writable(l); got != l {
		t.Errorf("all targets down: %+v, want what was asked for", got)
	}
}

// TestNeeds has two of three targets down: who wants to know a file's end has to wait for them, unless the third has a copy of everything.
func TestNeeds(t *testing.T) {
	m := &Map{Targets: targetsOn(3, 1)}
	for i := range m.Pools {
		for _, c := range Balance(nil, m.Targets, i+1) {
			m.Pools[i] = append(m.Pools[i], Chain{Serving: c})
		}
	}
	for down, want := range [][]bool{{true, true, true}, {true, false, false}, {true, true, false}} {
		if down > 0 {
			m.Targets[down-1].State = Down
		}
		for i, needs := range want {
			if got := m.Needs(1, uint8(i+1)); got != needs {
				t.Errorf("%d targets are down, %d copies: the first is needed: %v", down, i+1, got)
			}
		}
	}
}

// TestStepPassesTheDead has more chains without a copy that answers than may be copied at a time. The others get their turn all the same.
func TestStepPassesTheDead(t *testing.T) {
	m := clusterOf(4)
	m.Targets[0].State, m.Targets[1].State = Out, Out
	m.Plan()
	dead := m.Health().Lost
	m.sync(t)
	if h := m.Health(); dead <= stepChains || h != (Health{Moving: dead, Lost: dead, Stuck: dead}) {
		t.Errorf("%d chains had nobody to copy from, and in the end there are %+v", dead, h)
	}
}
