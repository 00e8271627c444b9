package launch

import (
	"slices"
	"testing"

	"github.com/benchfs/benchfs/config"
)

func TestSplitStart(t *testing.T) {
	var nodes []*node
	for range 20 {
		nodes = append(nodes, &node{IsNew: true})
	}

	batches := splitStart(nodes, true)
	if len(batches) < 2 || len(batches[0]) < config.MaxSeeds || !slices.Equal(slices.Concat(batches...), nodes) {
		t.Errorf("new nodes of one host start as %v, want batches in order, with all seeds in the first", batches)
	}
	if n := len(splitStart(nodes, false)); n != 1 {
		t.Errorf("separate hosts start in %d batches, want 1", n)
	}

	nodes[19].IsNew = false
	batches = splitStart(nodes, true)
	if len(batches) < 2 || !slices.Contains(batches[0], nodes[19]) {
		t.Errorf("the nodes start as %v, want batches with the former member in the first", batches)
	}
}
