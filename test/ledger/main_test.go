package main

import (
	"testing"

	"github.com/benchfs/benchfs/test/chaos"
)

func TestFailedRunsAreCounted(t *testing.T) {
	sum := map[string]int{}
	for _, r := range []chaos.Report{{}, {Failed: true}, {Failed: true, Violations: 5}} {
		add(sum, &r)
	}
	if sum["runs"] != 3 || sum["runs, failed"] != 2 || sum["violations"] != 5 {
		t.Errorf("totals = %v, want 3 runs, 2 of them failed, and 5 violations", sum)
	}
}
