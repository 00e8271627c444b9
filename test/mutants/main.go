// Command mutants plants bugs in the source, one at a time, and tells whether the tests find them. The source itself stays as it
// is: the go command is told to read the changed file in its place. Arguments are words of the bugs to plant; without any, it is all.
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

// mutant is a bug and the test that has to find it.
type mutant struct {
	bug       string
	file      string
	from, to  string // from is in the file once
	pkg, test string
}

func main() {
	chosen := slices.DeleteFunc(slices.Clone(mutants), func(m mutant) bool {
		return len(os.Args) > 1 && !slices.ContainsFunc(os.Args[1:], func(word string) bool { return strings.Contains(m.bug, word) })
	})
	found := 0
	for _, m := range chosen {
		verdict, err := m.judge()
		if err != nil {
			fmt.Fprintf(os.Stderr, "mutants: %s: %v\n", m.bug, err)
		}
		if verdict {
			found++
		}
		fmt.Printf("%-55s %-35s found: %v\n", m.bug, m.test, verdict)
	}
	fmt.Printf("planted bugs found %d/%d\n", found, len(chosen))
	if found < len(chosen) {
		os.Exit(1)
	}
}

// judge reports whether the test finds the bug. A test that fails without it proves nothing and is an error.
func (m *mutant) judge() (found bool, err error) {
	if ok, out := m.run(); !ok {
		return false, fmt.Errorf("%s fails without the bug:\n%s", m.test, out)
	}
	dir, err := os.MkdirTemp("", "benchfs-mutant")
	if err != nil {
		return false, err
	}
	defer os.RemoveAll(dir)
	overlay, err := m.plant(dir)
	if err != nil {
		return false, err
	}
	ok, out := m.run("-overlay=" + overlay)
	if !ok && !bytes.Contains(out, []byte("--- FAIL: "+m.test)) && !bytes.Contains(out, []byte("panic: ")) {
		return false, fmt.Errorf("the test did not run:\n%s", out)
	}
	return !ok, nil
}

// plant writes the file with the bug into dir, and what tells the go command to take it.
func (m *mutant) plant(dir string) (overlay string, err error) {
	source, err := os.ReadFile(m.file)
	if err != nil {
		return "", err
	}
	if n := strings.Count(string(source), m.from); n != 1 {
		return "", fmt.Errorf("%s has %d places that read %q, not one: has it been rewritten?", m.file, n, m.from)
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
	if len(flags) > 0 { // by the environment they also reach the programs that a test builds
		cmd.Env = append(os.Environ(), "GOFLAGS="+os.Getenv("GOFLAGS")+" -count=1 "+strings.Join(flags, " "))
	}
	out, err := cmd.CombinedOutput()
	return err == nil, out
}
