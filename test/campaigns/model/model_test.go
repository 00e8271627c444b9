// Package model checks the Promela models in this directory with Spin. Their bounds and
// abstractions are stated in the decisions that each of them names.
package model

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/benchfs/benchfs/test/support/tier"
)

func TestMain(m *testing.M) {
	tier.SkipUnlessRequested()
	m.Run()
}

var (
	safeguard  = regexp.MustCompile(`(?m)^#define (\w+) (\d+) +/\*`)
	states     = regexp.MustCompile(`\S+ states, stored`)
	violation  = regexp.MustCompile(`pan:1: assertion violated.*`)
	incomplete = regexp.MustCompile(`Search not completed|too small|out of memory|MEMLIM`)
)

type search struct {
	model       string
	ops, faults int
	mutate      bool // the bounds suffice for a counterexample without each safeguard
}

func TestModels(t *testing.T) {
	for _, tool := range []string{"spin", "gcc"} {
		if _, err := exec.LookPath(tool); err != nil {
			t.Skipf("%s is not installed", tool)
		}
	}
	searches := []search{
		{"delegation", 3, 1, true},
		{"buffers", 6, 2, true},
		{"append", 3, 1, true},
		{"capabilities", 3, 1, true},
		{"readopens", 4, 1, true},
		{"reservations", 8, 2, true},
		{"snapshot", 2, 1, true},
		{"released", 2, 1, true},
		{"queue", 5, 2, true},
		{"emptying", 2, 2, true},
	}
	if tier.Is(tier.Long) {
		searches = append(searches, []search{
			{"delegation", 3, 2, false},
			{"delegation", 4, 0, false},
			{"append", 4, 1, false},
			{"append", 3, 2, false},
			{"capabilities", 3, 2, false},
			{"capabilities", 4, 0, false},
			{"readopens", 5, 1, false},
			{"readopens", 4, 2, false},
			{"released", 3, 1, false},
			{"released", 2, 2, false},
		}...)
	}
	for _, s := range searches {
		t.Run(fmt.Sprintf("%s-%d-%d", s.model, s.ops, s.faults), func(t *testing.T) {
			t.Parallel()
			s.check(t)
		})
	}
}

func (s search) check(t *testing.T) {
	dir := t.TempDir()
	source, err := os.ReadFile(s.model + ".pml")
	if err == nil {
		err = os.WriteFile(filepath.Join(dir, "model.pml"), source, 0o644)
	}
	if err != nil {
		t.Fatal(err)
	}
	run(t, dir, "spin", fmt.Sprint("-DOPS=", s.ops), fmt.Sprint("-DFAULTS=", s.faults), "-a", "model.pml")
	run(t, dir, "gcc", "-O1", "-w", "-DSAFETY", "-DNOREDUCE", "-DMEMLIM=6000", "-o", "pan", "pan.c")
	out := run(t, dir, "env", "REMOVE=0", "./pan", "-n", "-w24")
	if !strings.Contains(out, "errors: 0\n") || !strings.Contains(out, "Full statespace search") ||
		incomplete.MatchString(out) {
		t.Fatalf("the search failed or is incomplete:\n%s", out)
	}
	t.Log(states.FindString(out))
	if !s.mutate {
		return
	}
	_, list, _ := strings.Cut(string(source), "/* Safeguards.")
	safeguards := safeguard.FindAllStringSubmatch(list, -1)
	if len(safeguards) == 0 {
		t.Fatal("the model lists no safeguards")
	}
	for _, m := range safeguards {
		out := run(t, dir, "env", "REMOVE="+m[2], "./pan", "-n", "-w22", "-E") // a deadlock does not count
		found := violation.FindString(out)
		if found == "" || strings.Contains(found, "invalid array index") {
			t.Errorf("no counterexample without %s:\n%s", m[1], out)
		}
		t.Logf("without %s: %s", m[1], found)
	}
}

func run(t *testing.T, dir string, args ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), args[0], args[1:]...)
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %v\n%s", args, err, out)
	}
	return string(out)
}
