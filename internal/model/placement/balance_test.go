package placement

import (
	"cmp"
	"fmt"
	"slices"
	"testing"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// makeTargets returns n targets, perNode on each node.
func makeTargets(n, perNode int) (ts []Target) {
	for i := range n {
		ts = append(ts, Target{ID: TargetID(i + 1), Node: NodeID(fmt.Sprintf("n%d", i/perNode))})
	}
	return ts
}

// rebalance is balance with MinGroups groups. old may be nil.
func rebalance(old [][]TargetID, ts []Target, replicas int) [][]TargetID {
	if old == nil {
		old = make([][]TargetID, MinGroups)
	}
	return balance(old, ts, replicas, false)
}

// checkBalance checks chain sizes and the distribution of members and heads.
func checkBalance(t *testing.T, chains [][]TargetID, ts []Target, replicas int) {
	t.Helper()
	index := map[TargetID]Target{}
	total := 0.0
	for _, x := range ts {
		index[x.ID] = x
		total += float64(max(x.Weight, 1))
	}
	heads, all, sameHead := map[TargetID]int{}, map[TargetID]int{}, 0
	for g, c := range chains {
		if len(c) != min(replicas, len(ts)) {
			t.Fatalf("group %d: chain %v", g, c)
		}
		for i, id := range c {
			all[id]++
			if index[id].ID == 0 || slices.Contains(c[:i], id) {
				t.Errorf("group %d: chain %v", g, c)
			}
		}
		heads[c[0]]++
		if c[0] == chains[(g+1)%MinGroups][0] {
			sameHead++
		}
	}
	if len(ts) > 2 && sameHead > MinGroups/len(ts)+8 { // expected for a random assignment, plus a margin
		t.Errorf("%d groups have the same head as the next", sameHead)
	}
	for _, x := range ts {
		share := float64(MinGroups) * float64(max(x.Weight, 1)) / total
		if n := float64(heads[x.ID]); n >= share+2 || n <= share-2 {
			t.Errorf("target %d heads %v groups, its share is %.1f", x.ID, n, share)
		}
		share *= float64(len(chains[0]))
		if n := float64(all[x.ID]); n >= share+2 || n > max(1.1*share, share+1) || n <= share-2 {
			t.Errorf("target %d is in %v groups, its share is %.1f", x.ID, n, share)
		}
	}
}

func countMoves(old, next [][]TargetID) (n int) {
	for g := range next {
		for _, id := range next[g] {
			if !slices.Contains(old[g], id) {
				n++
			}
		}
	}
	return n
}

func TestBalance(t *testing.T) {
	for n := 1; n <= 64; n++ {
		for replicas := 1; replicas <= MaxReplicas; replicas++ {
			ts := makeTargets(n, 1)
			checkBalance(t, rebalance(nil, ts, replicas), ts, replicas)
			if t.Failed() {
				t.Fatalf("%d targets, %d replicas", n, replicas)
			}
		}
	}
}

func TestBalanceByWeight(t *testing.T) {
	ts := makeTargets(10, 1)
	for i := range ts {
		ts[i].Weight = []uint32{100, 250, 400}[i%3]
	}
	checkBalance(t, rebalance(nil, ts, 2), ts, 2)
	// A target whose share exceeds the number of chains is in all of them; the others split the
	// rest.
	ts = makeTargets(4, 1)
	ts[0].Weight = 100
	all := map[TargetID]int{}
	for _, c := range rebalance(nil, ts, 2) {
		for _, id := range c {
			all[id]++
		}
	}
	if all[1] != MinGroups || max(all[2], all[3], all[4])-min(all[2], all[3], all[4]) > 1 {
		t.Errorf("groups by target: %v", all)
	}
}

// TestBalanceFailureDomains checks that chains span as many domains and nodes as possible.
func TestBalanceFailureDomains(t *testing.T) {
	for _, tt := range []struct {
		targets, perNode, racks, replicas int
		domains, nodes                    int // expected per chain
	}{
		{12, 1, 3, 3, 3, 3},
		{12, 2, 3, 3, 3, 3},
		{12, 1, 2, 3, 2, 3},
		{12, 1, 1, 3, 1, 3},
		{6, 3, 2, 3, 2, 2},
		{4, 4, 1, 3, 1, 1},
		{8, 2, 0, 3, 3, 3},
	} {
		ts := makeTargets(tt.targets, tt.perNode)
		old := rebalance(nil, ts, tt.replicas) // assignment without failure domains
		for i := range ts {
			if tt.racks > 0 {
				ts[i].Domain = fmt.Sprint("rack", i/tt.perNode%tt.racks)
			}
		}
		for _, chains := range [][][]TargetID{rebalance(nil, ts, tt.replicas), rebalance(old, ts, tt.replicas)} {
			checkBalance(t, chains, ts, tt.replicas)
			for g, c := range chains {
				domains, nodes := map[string]bool{}, map[NodeID]bool{}
				for _, id := range c {
					nodes[ts[id-1].Node] = true
					domains[cmp.Or(ts[id-1].Domain, string(ts[id-1].Node))] = true
				}
				if len(domains) != tt.domains || len(nodes) != tt.nodes {
					t.Fatalf("%+v: group %d has chain %v", tt, g, c)
				}
			}
		}
	}
}

// TestBalanceMinimizesMoves adds and removes one target in clusters of up to 64. Movement must be
// near the minimum, and each target must share chains with most of its possible peers.
func TestBalanceMinimizesMoves(t *testing.T) {
	for replicas := 1; replicas <= MaxReplicas; replicas++ {
		old := rebalance(nil, makeTargets(2, 1), replicas)
		for n := 3; n <= 64; n++ {
			ts := makeTargets(n, 1)
			next := rebalance(old, ts, replicas)
			checkBalance(t, next, ts, replicas)
			if got, minimum := countMoves(old, next), min(replicas, n)*MinGroups/n; n > replicas &&
				10*got > 12*(minimum+1) {
				t.Errorf("%d replicas, adding target %d: %d moves, minimum %d", replicas, n, got, minimum)
			}
			lost := TargetID(1 + n/2)
			held, peers := 0, map[TargetID]bool{}
			for _, c := range next {
				if slices.Contains(c, lost) {
					held++
					for _, id := range c {
						peers[id] = true
					}
				}
			}
			if maxPeers := min(n-1, held*(replicas-1)); 10*(len(peers)-1) < 7*maxPeers {
				t.Errorf("%d replicas, %d targets: a target has %d peers, maximum %d",
					replicas, n, len(peers)-1, maxPeers)
			}
			rest := slices.Delete(slices.Clone(ts), n/2, n/2+1)
			without := rebalance(next, rest, replicas)
			checkBalance(t, without, rest, replicas)
			if got := countMoves(next, without); n > replicas && 10*got > 12*held {
				t.Errorf("%d replicas, removing one of %d targets: %d moves, minimum %d", replicas, n, got, held)
			}
			if t.Failed() {
				t.FailNow()
			}
			old = next
		}
	}
}

// Targets with many groups, of which the balancer only samples, still end up with equal shares.
func TestBalanceCrowdedTargets(t *testing.T) {
	const groups = 16 * MinGroups
	for replicas := 1; replicas <= MaxReplicas; replicas++ {
		old := balance(make([][]TargetID, groups), makeTargets(6, 2), replicas, false)
		next, held := balance(old, makeTargets(8, 2), replicas, false), make([]int, 8)
		for _, id := range slices.Concat(next...) {
			held[id-1]++
		}
		if moves := countMoves(old, next); slices.Max(held) != groups*replicas/8 || moves != groups*replicas/4 {
			t.Errorf("%d replicas: %d moves led to %v", replicas, moves, held)
		}
	}
}

// TestGroupGolden pins the mapping from chunks to groups, on which stored data depends.
func TestGroupGolden(t *testing.T) {
	for _, tt := range []struct {
		ino   posix.Ino
		index uint64
		want  int
	}{
		{1, 0, 158},
		{1, 1, 159},
		{1, 98, 0},
		{2, 0, 60},
		{3, 0, 218},
		{3, 256, 218},
		{1 << 40, 0, 0x4a},
		{3, 1<<64 - 1, 217},
	} {
		if got := (Layout{}).Slot(tt.ino, tt.index).Group(MinGroups); got != tt.want {
			t.Errorf("Group(%d, %d) = %d, want %d", tt.ino, tt.index, got, tt.want)
		}
	}
	// The hash of inode 1 starts with 0x9e, followed by the bits 0011011101.
	if got := (Layout{}).Slot(1, 0); got != 0b1011101100<<8|0x9e {
		t.Errorf("Slot(1, 0) = %#b", got)
	}
}

func TestLocate(t *testing.T) {
	var m Map
	for _, c := range rebalance(nil, makeTargets(3, 1), 2) {
		m.Pools[1] = append(m.Pools[1], Chain{Serving: c})
	}
	if c, ok := m.Locate(Layout{Replicas: 2}, 1, 0); !ok || !slices.Equal(c.Serving, m.Pools[1][158].Serving) {
		t.Errorf("Locate = %v, %v", c, ok)
	}
	for _, r := range []uint8{0, 1, 4} {
		if _, ok := m.Locate(Layout{Replicas: r}, 1, 0); ok {
			t.Errorf("Locate succeeded for %d replicas", r)
		}
	}
}
