package bench

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/pelletier/go-toml/v2"

	"github.com/benchfs/benchfs/internal/base/timing"
)

// interruptTimeout is how long an interrupted command may take before it is killed. It leaves a benchmark twice the
// time of its two cleanup steps.
const interruptTimeout = 4 * timing.CleanupTimeout

// Matrix runs one benchmark in several configurations. The runs are interleaved so that background
// load affects all configurations equally.
type Matrix struct {
	Bench  []string `toml:"bench"`  // arguments of benchfs bench
	Rounds int      `toml:"rounds"` // runs per case; default 4, the minimum for significance
	Dir    string   `toml:"dir"`    // parent of cluster data; default is the temporary directory
	Port   int      `toml:"port"`   // base port of the clusters; default 22051, below the ephemeral range
	Cases  []Case   `toml:"case"`
}

// Case is one configuration.
type Case struct {
	Name  string            `toml:"name"`
	Args  []string          `toml:"args"`  // appended to Matrix.Bench
	Env   map[string]string `toml:"env"`   // environment of the benchmark and daemons
	Nodes int               `toml:"nodes"` // size of a fresh cluster for each run; 0 uses the running cluster
}

// LoadMatrix reads a TOML matrix file and reports all validation errors.
func LoadMatrix(name string) (*Matrix, error) {
	text, err := os.ReadFile(name)
	if err != nil {
		return nil, err
	}

	// Decoding overwrites only the keys that the file has. A misspelled key is an error, since it would silently
	// make two cases measure the same thing.
	m := &Matrix{Rounds: 4, Port: 22051}
	if err := toml.NewDecoder(bytes.NewReader(text)).DisallowUnknownFields().Decode(m); err != nil {
		if unknown, ok := errors.AsType[*toml.StrictMissingError](err); ok {
			return nil, fmt.Errorf("%s: unknown key %q", name, strings.Join(unknown.Errors[0].Key(), "."))
		}
		return nil, fmt.Errorf("%s: %w", name, err)
	}

	var errs []error
	if len(m.Bench) == 0 {
		errs = append(errs, errors.New("bench: arguments are required, such as [\"io\", \"--size\", \"256M\"]"))
	}
	if len(m.Cases) < 2 || m.Rounds < 1 {
		errs = append(errs, errors.New("at least two cases and one round are required"))
	}

	// Reports are grouped by name, so cases with the same name would be mixed.
	seen := map[string]bool{}
	for _, c := range m.Cases {
		if c.Name == "" || seen[c.Name] || c.Nodes < 0 {
			errs = append(errs, fmt.Errorf("case %q: needs a unique name, and nodes must not be negative", c.Name))
		}
		seen[c.Name] = true
	}
	if err := errors.Join(errs...); err != nil {
		return nil, fmt.Errorf("%s: %w", name, err)
	}
	return m, nil
}

// Run executes all rounds and returns the reports by case name. program is the path of the benchfs
// command, and begin is called before each run.
func (m *Matrix) Run(ctx context.Context, program string, begin func(title string)) (map[string][]*Report, error) {
	reports := map[string][]*Report{}
	for round := range m.Rounds {
		order := slices.Clone(m.Cases)
		if round%2 == 1 {
			slices.Reverse(order) // cancel out ordering effects
		}
		for _, c := range order {
			begin(fmt.Sprintf("round %d of %d: %s", round+1, m.Rounds, c.Name))
			r, err := m.runCase(ctx, program, &c)
			if err != nil {
				return nil, fmt.Errorf("case %q: %w", c.Name, err)
			}
			reports[c.Name] = append(reports[c.Name], r)
		}
	}
	return reports, nil
}

// runCase runs the benchmark once. It uses child processes, because a case may differ in its environment.
func (m *Matrix) runCase(ctx context.Context, program string, c *Case) (_ *Report, err error) {
	env := os.Environ()
	for k, v := range c.Env {
		env = append(env, k+"="+v)
	}
	run := func(ctx context.Context, args ...string) ([]byte, error) {
		var out, errs bytes.Buffer
		cmd := exec.CommandContext(ctx, program, args...)
		cmd.Env = env
		cmd.Stdout = &out
		cmd.Stderr = &errs

		// The default, SIGKILL, would leave the benchmark's files in the cluster.
		cmd.Cancel = func() error { return cmd.Process.Signal(os.Interrupt) }
		cmd.WaitDelay = interruptTimeout
		if err := cmd.Run(); err != nil {
			return nil, fmt.Errorf("%s: %w\n%s", strings.Join(args, " "), err, bytes.TrimSpace(errs.Bytes()))
		}
		return out.Bytes(), nil
	}

	// A new cluster for each run keeps one case's data and caches from affecting the next.
	if c.Nodes > 0 {
		var top string
		top, err = os.MkdirTemp(m.Dir, "benchfs-matrix-")
		if err != nil {
			return nil, err
		}
		defer func() { err = errors.Join(err, os.RemoveAll(top)) }()
		dir := filepath.Join(top, "cluster")

		// The daemons outlive 'up', and some may be running even if it fails. So 'down' is deferred first, runs
		// even after a cancellation, and comes before the removal of their directory.
		defer func() {
			_, e := run(context.WithoutCancel(ctx), "down", "--dir", dir)
			if err == nil { // after a failed 'up', there may be nothing to stop
				err = e
			}
		}()
		_, err := run(ctx, "up", "--dir", dir, "--nodes", strconv.Itoa(c.Nodes), "--port", strconv.Itoa(m.Port))
		if err != nil {
			return nil, fmt.Errorf("%w\nthe matrix file's keys dir, nodes and port set these flags", err)
		}
		env = append(env, fmt.Sprintf("BENCHFS_SERVER=127.0.0.1:%d", m.Port))
	}

	out, err := run(ctx, slices.Concat([]string{"bench"}, m.Bench, c.Args, []string{"--json"})...)
	if err != nil {
		return nil, err
	}
	return parseReport(out)
}
