// Command mutants runs mutation tests: it injects one bug at a time and reports whether the tests
// detect it. Bugs are applied with a build overlay, so the source tree is not modified. Arguments
// select mutants by a substring of their description; the default is all mutants.
package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

// mutant is a bug and the test that must detect it.
type mutant struct {
	bug       string
	file      string
	from, to  string // from must occur exactly once in file
	pkg, test string
}

func main() {
	chosen := slices.DeleteFunc(slices.Clone(mutants), func(m mutant) bool {
		return len(os.Args) > 1 && !slices.ContainsFunc(os.Args[1:], func(word string) bool { return strings.Contains(m.bug, word) })
	})
	found := 0
	for _, m := range chosen {
		verdict, err := m.check()
		if err != nil {
			fmt.Fprintf(os.Stderr, "mutants: %s: %v\n", m.bug, err)
		}
		if verdict {
			found++
		}
		fmt.Printf("%-55s %-35s detected: %v\n", m.bug, m.test, verdict)
	}
	fmt.Printf("mutants detected: %d/%d\n", found, len(chosen))
	if found < len(chosen) {
		os.Exit(1)
	}
}

// check reports whether the test detects the bug. It returns an error if the test also fails on
// unmodified source.
func (m *mutant) check() (found bool, err error) {
	if ok, out := m.run(); !ok {
		return false, fmt.Errorf("%s fails without the bug:\n%s", m.test, out)
	}
	dir, err := os.MkdirTemp("", "benchfs-mutant")
	if err != nil {
		return false, err
	}
	defer os.RemoveAll(dir)
	overlay, err := m.writeOverlay(dir)
	if err != nil {
		return false, err
	}
	ok, out := m.run("-overlay=" + overlay)
	if !ok && !bytes.Contains(out, []byte("--- FAIL: "+m.test)) && !bytes.Contains(out, []byte("panic: ")) {
		return false, fmt.Errorf("the test did not run:\n%s", out)
	}
	return !ok, nil
}

// writeOverlay writes the mutated source and a build overlay to dir and returns the overlay's path.
func (m *mutant) writeOverlay(dir string) (overlay string, err error) {
	source, err := os.ReadFile(m.file)
	if err != nil {
		return "", err
	}
	if n := strings.Count(string(source), m.from); n != 1 {
		return "", fmt.Errorf("%s has %d occurrences of %q, want 1; update the mutant", m.file, n, m.from)
	}
	bad := filepath.Join(dir, filepath.Base(m.file))
	if err := os.WriteFile(bad, []byte(strings.Replace(string(source), m.from, m.to, 1)), 0o644); err != nil {
		return "", err
	}
	original, err := filepath.Abs(m.file)
	if err != nil {
		return "", err
	}
	text, err := json.Marshal(map[string]any{"Replace": map[string]string{original: bad}})
	if err != nil {
		return "", err
	}
	overlay = filepath.Join(dir, "overlay.json")
	return overlay, os.WriteFile(overlay, text, 0o644)
}

func (m *mutant) run(flags ...string) (ok bool, out []byte) {
	cmd := exec.Command("go", "test", "-tags=netgo,osusergo,failpoints", "-vet=off", "-timeout=2m", "-run=^"+m.test+"$", m.pkg)
	if len(flags) > 0 { // GOFLAGS also applies to binaries that the test builds
		cmd.Env = append(os.Environ(), "GOFLAGS="+os.Getenv("GOFLAGS")+" -count=1 "+strings.Join(flags, " "))
	}
	out, err := cmd.CombinedOutput()
	return err == nil, out
}
