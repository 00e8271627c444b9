package main

import (
	"slices"
	"testing"
)

// TestMutants plants the bugs whose tests are quick. 'make mutants' plants all.
func TestMutants(t *testing.T) {
	t.Chdir("../..")
	for _, m := range mutants {
		if !slices.Contains([]string{"./vfs", "./placement", "./replica"}, m.pkg) || m.test == "TestExplore" && m.bug != oneOfTheChain {
			continue
		}
		if found, err := m.check(); err != nil || !found {
			t.Errorf("%s does not notice that %s: %v", m.test, m.bug, err)
		}
	}
}

const oneOfTheChain = "a write is answered before the other copies have it"
