package placement

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
)

// growth is a model of a cluster whose pools follow their plans as nodes are added.
type growth struct {
	Map
	perNode int
	racks   int                   // 0 for none
	weight  func(node int) uint32 // of each of its targets
}

var diskMixes = []struct {
	name   string
	weight func(node int) uint32
}{
	{"equal", func(int) uint32 { return 8 }},
	{"mixed", func(node int) uint32 { return []uint32{8, 15, 4, 30, 12}[scramble(uint64(node))%5] }},
}

// grow adds nodes up to n. For each pool it returns the replicas that moved, relative to the new
// targets' share.
func (c *growth) grow(n int) (movement [MaxReplicas]float64) {
	before, added, total := c.Map, 0.0, 0.0
	for node := len(c.Targets) / c.perNode; node < n; node++ {
		t := Target{Node: NodeID(fmt.Sprint(node)), Weight: c.weight(node)}
		if c.racks > 0 {
			t.Domain = fmt.Sprint(node % c.racks)
		}
		for range c.perNode {
			t.ID, added = TargetID(len(c.Targets)+1), added+t.share()
			c.Targets = append(c.Targets, t)
		}
	}
	for i := range c.Targets {
		total += c.Targets[i].share()
	}
	c.replan(Adapt)
	for p, old := range before.Pools {
		moved := 0
		for g := 0; g < len(c.Pools[p]) && len(old) > 0; g++ {
			moved += countMoves([][]TargetID{old[g%len(old)].Goal}, [][]TargetID{c.Pools[p][g].Goal})
		}
		movement[p] = float64(moved) / (float64(len(c.Pools[p])*(p+1)) * added / total)
	}
	return movement
}

// measureUsable returns the share of the capacity that pool p has used when its first target is full.
// It returns 1 if a node is too large for one replica of each chunk to fill it.
func (c *growth) measureUsable(p int) float64 {
	replicas := make([]float64, len(c.Targets))
	for _, chain := range c.Pools[p] {
		for _, id := range chain.Goal {
			replicas[id-1]++
		}
	}
	var total, largest, fullest float64
	for i := range c.Targets {
		share := c.Targets[i].share()
		total, largest, fullest = total+share, max(largest, share), max(fullest, replicas[i]/share)
	}
	if largest*float64(c.perNode*(p+1)) > total {
		return 1
	}
	return float64(len(c.Pools[p])*(p+1)) / total / fullest
}

// checkGrowth grows c from 3 nodes to n, in steps of one node plus the given percentage. It returns
// the lowest usable share and the highest movement in any step and pool.
func checkGrowth(t testing.TB, c *growth, n, percent int) (usable, movement float64) {
	c.grow(3)
	usable = 1
	for nodes := 3; nodes < n; {
		nodes = min(nodes+1+nodes*percent/100, n)
		for p, moved := range c.grow(nodes) {
			u := c.measureUsable(p)
			usable, movement = min(usable, u), max(movement, moved)
			if u < minUsable || moved > maxMovement {
				t.Errorf("%d nodes, %d replicas, %d groups: %.3f usable after %.2f times the minimum movement",
					nodes, p+1, len(c.Pools[p]), u, moved)
			}
		}
	}
	return usable, movement
}

func TestGrowth(t *testing.T) {
	for _, mix := range diskMixes {
		t.Run(mix.name, func(t *testing.T) {
			t.Parallel()
			checkGrowth(t, &growth{perNode: 1, weight: mix.weight}, 130, 0)
			checkGrowth(t, &growth{perNode: 8, weight: mix.weight}, 64, 10)
			checkGrowth(t, &growth{perNode: 2, racks: 10, weight: mix.weight}, 100, 5)
		})
	}
}

// BenchmarkScaleGrowth is TestGrowth up to 8,192 targets.
func BenchmarkScaleGrowth(b *testing.B) {
	for _, mix := range diskMixes {
		b.Run(mix.name, func(b *testing.B) {
			for b.Loop() {
				usable, movement := checkGrowth(b, &growth{perNode: 8, weight: mix.weight}, 1024, 3)
				b.ReportMetric(100*usable, "min-usable-%")
				b.ReportMetric(movement, "max-moved/minimum")
			}
		})
	}
}

// A split alone changes no chunk's chain, not even its epoch.
func TestSplitMovesNothing(t *testing.T) {
	before := newHostMap(1, 3, 2)
	after := new(*before)
	if err := after.InstallPlan(&Plan{
		Base: before.PlanEpoch, Pools: [MaxReplicas]PoolPlan{1: {Groups: 4 * MinGroups}},
	}); err != nil {
		t.Fatal(err)
	}
	after.Seal(before, [MaxReplicas]bool{}, 0)
	if len(after.Pools[1]) != 4*MinGroups || len(before.Pools[1]) != MinGroups {
		t.Fatalf("%d groups, and %d in the old map", len(after.Pools[1]), len(before.Pools[1]))
	}
	chooser := NewLayoutChooser(before)
	for _, l := range []Layout{{ChunkBytes: 1, Replicas: 2}, {ChunkBytes: 1, Replicas: 2, LocalFirst: true}} {
		for i := range uint64(3000) {
			l := chooser.Choose(l, 2, i)
			x, _ := before.Locate(l, 7, i)
			if y, _ := after.Locate(l, 7, i); !x.SameMembers(y) || x.Epoch != y.Epoch {
				t.Fatalf("%+v: chunk %d has moved from %+v to %+v", l, i, x, y)
			}
		}
	}
}

func TestInstallPlanRejects(t *testing.T) {
	m := newHostMap(1, 1, 1)
	m.Targets[2].State = Out
	for name, pool := range map[string]PoolPlan{
		"odd count":        {Groups: MinGroups + 1},
		"merge":            {Groups: MinGroups / 2},
		"unknown group":    {MinGroups, []GroupGoal{{MinGroups, []TargetID{1}}}},
		"unknown target":   {MinGroups, []GroupGoal{{0, []TargetID{9}}}},
		"target is out":    {MinGroups, []GroupGoal{{0, []TargetID{3}}}},
		"repeated target":  {MinGroups, []GroupGoal{{0, []TargetID{1, 1}}}},
		"goal has no size": {MinGroups, []GroupGoal{{}}},
	} {
		if err := new(*m).InstallPlan(&Plan{Base: m.PlanEpoch, Pools: [MaxReplicas]PoolPlan{1: pool}}); !errors.Is(err,
			ErrStalePlan) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// TestGroupSet compares sets of different group counts with a model that has one flag per slot.
func TestGroupSet(t *testing.T) {
	const slots = 8 * MinGroups
	r := rand.New(rand.NewPCG(1, 2))
	pick := func() (s GroupSet, model [slots]bool) {
		for range r.IntN(3) * 40 {
			count := MinGroups << r.IntN(1+r.IntN(3))
			g := r.IntN(count)
			for s.Add(g, count); g < slots; g += count {
				model[g] = true
			}
		}
		return s, model
	}
	m := &Map{}
	for g := range 2 * MinGroups {
		m.Pools[0] = append(m.Pools[0], Chain{Epoch: Epoch(g)})
	}
	for range 100 {
		a, inA := pick()
		b, inB := pick()
		visited := map[Epoch]bool{}
		m.VisitChains(PoolGroups{a}, func(c *Chain) { visited[c.Epoch] = true })
		sets := []GroupSet{a, a.Union(b), a.Intersect(b), a.Subtract(b), AllGroups().Subtract(a)}
		for s := range Slot(slots) {
			for i, want := range []bool{inA[s], inA[s] || inB[s], inA[s] && inB[s], inA[s] && !inB[s], !inA[s]} {
				if sets[i].Has(s) != want || sets[i].IsEmpty() != (len(sets[i].groups) == 0) ||
					!slices.IsSorted(sets[i].groups) {
					t.Fatalf("operation %d on %v and %v is wrong for slot %d: %v", i, a, b, s, sets[i])
				}
			}
			if inA[s] && !visited[Epoch(s.Group(2*MinGroups))] {
				t.Fatalf("the chain of slot %d of %v was not visited", s, a)
			}
		}
	}
}
