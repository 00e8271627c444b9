package placement

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/benchfs/benchfs/internal/base/codec"
)

// drawMap returns a map with a random subset of 20 nodes, whose fields take one of few values.
func drawMap(r *rand.Rand, epoch Epoch) *Map {
	m := &Map{Epoch: epoch, Stores: Stores{Version: r.Uint64N(3)}}
	for i := range 20 {
		id := NodeID(fmt.Sprintf("n%02d", i))
		if r.IntN(4) > 0 {
			m.Nodes = append(m.Nodes, Node{ID: id, Boot: r.Uint64N(2)})
			m.Targets = append(m.Targets,
				Target{ID: TargetID(i + 1), Node: id, Instance: r.Uint64N(2)})
		}
	}
	for p := range m.Pools {
		for range r.IntN(3) * 256 {
			m.Pools[p] = append(m.Pools[p], Chain{Serving: []TargetID{TargetID(1 + r.IntN(2))}})
		}
	}
	return m
}

func TestDeltaRebuildsMap(t *testing.T) {
	r, old := rand.New(rand.NewPCG(1, 2)), &Map{}
	for epoch := Epoch(1); epoch < 200; epoch++ {
		next, d := drawMap(r, epoch), Delta{}
		if err := codec.Decode(codec.Append(nil, new(Diff(old, next))), &d); err != nil {
			t.Fatal(err)
		}
		got, err := old.Apply(d)
		if err != nil || !bytes.Equal(codec.Append(nil, got), codec.Append(nil, next)) ||
			!slices.Equal(got.Targets, next.Targets) {
			t.Fatalf("epoch %d: got %+v, %v; want %+v", epoch, got, err, next)
		}
		if _, err := got.Apply(d); (err == nil) != (epoch == 1) {
			t.Fatalf("epoch %d: applying the delta twice returned %v", epoch, err)
		}
		old = got
	}
}

func TestDeltaIsProportionalToChange(t *testing.T) {
	old := &Map{Epoch: 1}
	for i := range 4096 {
		old.Nodes = append(old.Nodes, Node{ID: NodeID(fmt.Sprintf("n%04d", i))})
		old.Pools[0] = append(old.Pools[0], Chain{Serving: []TargetID{TargetID(i)}})
	}
	next := *old
	next.Epoch, next.Nodes, next.Pools[0] = 2, old.Nodes[1:], slices.Clone(old.Pools[0])
	next.Pools[0][1000].Epoch = 2
	if n := len(codec.Append(nil, new(Diff(old, &next)))); n > 64 {
		t.Errorf("the delta has %d bytes", n)
	}
}
