package resume

import (
	"cmp"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/job/drain"
	"github.com/benchfs/benchfs/test/e2e"
	"github.com/benchfs/benchfs/test/support/hosts"
	"github.com/benchfs/benchfs/test/support/sandbox"
	"github.com/benchfs/benchfs/test/support/tier"
)

// significance is the p-value below which the drain counts as worse. If all 20 attempts resume from the plain
// directory, that takes five failures of one program, or six in all. Each comparison has at most this chance of a false
// alarm, and far less while failures are rare.
const significance = 0.025

type program struct {
	name   string
	python string
	script string   // in testdata, with its arguments
	needs  []string // other executables
	// crashSafe is set if the program can load whatever a kill leaves behind. A single broken state then proves that
	// the directory never held it, and is no matter of chance.
	crashSafe bool
}

const systemPython = "/usr/bin/python3"

var programs = []program{
	{name: "lammps", python: systemPython, script: "job_lammps.py", needs: []string{"lmp"}},
	{name: "gromacs", python: systemPython, script: "job_gromacs.py", needs: []string{"gmx"}, crashSafe: true},
	{name: "rocksdb", python: systemPython, script: "job_rocksdb.py", needs: []string{"ldb"}, crashSafe: true},
	{name: "sqlite", python: systemPython, script: "job_sqlite.py delete", crashSafe: true},
	{name: "sqlite-wal", python: systemPython, script: "job_sqlite.py wal", crashSafe: true},
	{name: "trainer", python: "python3-transformers", script: "job_trainer.py"},
	{name: "pytorch", python: "python3-transformers", script: "job_pytorch.py"},
}

func TestMain(m *testing.M) {
	tier.SkipUnlessRequested()
	if err := e2e.Compile(); err != nil {
		log.Fatal(err)
	}
	sandbox.Enter()
	m.Run()
}

func mustSucceed(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// settings are described in docs/contributing/testing.md.
type settings struct {
	programs []program
	kills    int
	lag      time.Duration // a save that is this old must survive a kill
	flags    string        // of 'benchfs run'
}

func readSettings(t *testing.T) settings {
	kills, err := strconv.Atoi(cmp.Or(os.Getenv("BENCHFS_TEST_KILLS"), "20"))
	if err != nil || kills < 1 || kills > maxKills {
		t.Fatalf("KILLS must be a number from 1 to %d", maxKills)
	}

	// The lag allows for the interval, the wait for a quiet moment and a round, while all jobs run at once.
	lag, err := time.ParseDuration(cmp.Or(os.Getenv("BENCHFS_TEST_LAG"), "10s"))
	if err != nil || lag <= 0 {
		t.Fatal("LAG must be a duration such as 15s")
	}
	s := settings{kills: kills, lag: lag, flags: cmp.Or(os.Getenv("BENCHFS_TEST_FLAGS"), "--drain-interval 2s")}

	for name := range strings.FieldsSeq(os.Getenv("BENCHFS_TEST_ONLY")) {
		i := slices.IndexFunc(programs, func(p program) bool { return p.name == name })
		if i < 0 {
			t.Fatalf("ONLY names the unknown program %q; see docs/contributing/testing.md", name)
		}
		s.programs = append(s.programs, programs[i])
	}
	if s.programs == nil {
		s.programs = programs
	}
	return s
}

// formatCommand returns the command that runs the job in dir. It skips the test if the program is not installed.
func (p program) formatCommand(t *testing.T, dir string) string {
	for _, name := range append([]string{p.python}, p.needs...) {
		if _, err := exec.LookPath(name); err != nil {
			t.Skipf("needs %s; run 'test/scripts/deps resume'", name)
		}
	}

	python, err := exec.LookPath(p.python)
	mustSucceed(t, err)
	python, err = filepath.EvalSymlinks(python)
	mustSucceed(t, err)
	return fmt.Sprintf("env -C %s OMP_NUM_THREADS=1 HF_HUB_OFFLINE=1 nice %s -u $HOME/%s", dir, python, p.script)
}

func TestResume(t *testing.T) { compareResumes(t, readSettings(t)) }

// TestResumeAtDefaults leaves the timing to the drain. A program that never pauses may then lose a minute, so each
// attempt takes longer, and there are fewer.
func TestResumeAtDefaults(t *testing.T) {
	s := readSettings(t)
	s.flags = ""
	s.lag += drain.DefaultInterval
	s.kills = (s.kills + 1) / 2
	if os.Getenv("BENCHFS_TEST_ONLY") == "" {
		s.programs = slices.DeleteFunc(slices.Clone(programs), func(p program) bool {
			return !slices.Contains([]string{"lammps", "sqlite-wal", "pytorch"}, p.name)
		})
	}
	compareResumes(t, s)
}

// compareResumes also appends its table to the file BENCHFS_TEST_SUMMARY.
func compareResumes(t *testing.T, s settings) {
	tier.Require(t, tier.Long)
	hosts.Require(t)
	seed := tier.Seed(t)

	// The jobs mostly sleep, so all run at once, whereas t.Parallel would allow one per core. Both chains of a program
	// then also see the same load.
	plain := make([]*tally, len(s.programs))
	drained := make([]*tally, len(s.programs))
	var chains sync.WaitGroup
	for i, p := range s.programs {
		chains.Go(func() {
			t.Run(p.name+"/plain", func(t *testing.T) {
				line := p.formatCommand(t, "$SHARED/out")
				plain[i] = newChain(t, line, 0).run(s, rand.New(rand.NewPCG(seed, uint64(2*i))))
			})
		})
		chains.Go(func() {
			t.Run(p.name+"/drained", func(t *testing.T) {
				line := fmt.Sprintf(
					"benchfs run --scratch $SCRATCH --mount $TMPDIR/fs --drain $SHARED/out:/out %s -- %s",
					s.flags, p.formatCommand(t, "$TMPDIR/fs/out"))
				drained[i] = newChain(t, line, 0).run(s, rand.New(rand.NewPCG(seed, uint64(2*i+1))))
			})
		})
	}
	chains.Wait()

	table := compareChains(t, s, plain, drained)
	t.Log("\n" + table)
	if name := os.Getenv("BENCHFS_TEST_SUMMARY"); name != "" {
		earlier, _ := os.ReadFile(name) // it may not exist yet
		mustSucceed(t, os.WriteFile(name, append(earlier, table...), 0o644))
	}
}

// compareChains fails the test if the drain did worse than the plain directory, and returns the table of results.
func compareChains(t *testing.T, s settings, plain, drained []*tally) string {
	var table strings.Builder
	fmt.Fprintf(&table, "%d kills each, with %s; a save that is %v old must survive\n",
		s.kills, cmp.Or(s.flags, "the defaults"), s.lag)
	fmt.Fprintf(&table, rowFormat,
		"program", "directory", resumed, stale, restarted, broken, "median loss", "largest", "p")

	var all []comparison
	for i, p := range s.programs {
		if plain[i] == nil || drained[i] == nil { // the subtest has failed or was skipped
			fmt.Fprintf(&table, "%-10s has no result\n", p.name)
			continue
		}

		c := comparison{s.kills, s.kills - plain[i].outcomes[resumed], s.kills - drained[i].outcomes[resumed]}
		all = append(all, c)
		pValue := computePValue(c)
		plain[i].printRow(&table, p.name, "plain", "")
		drained[i].printRow(&table, "", "drained", fmt.Sprintf("%.3f", pValue))

		switch {
		case 2*c.plainFailures > s.kills:
			t.Errorf("%s mostly fails in a plain directory, so the comparison shows nothing", p.name)
		case p.crashSafe && drained[i].outcomes[broken] > 0:
			t.Errorf("%s can load whatever a kill leaves, but not what the drain left", p.name)
		case pValue < significance:
			t.Errorf("%s resumes less often with a drain: p = %.2g", p.name, pValue)
		}
	}

	pValue := computePValue(all...)
	fmt.Fprintf(&table, "All programs together: p = %.3g. Below %v, the drain is worse.\n", pValue, significance)
	if pValue < significance {
		t.Errorf("together, the programs resume less often with a drain: p = %.2g", pValue)
	}
	return table.String()
}

const rowFormat = "%-10v %-9v %8v %6v %10v %7v %12v %8v %6v\n"

func (r *tally) printRow(w io.Writer, name, directory, pValue string) {
	median := "-"
	largest := "-"
	if len(r.lost) > 0 {
		slices.Sort(r.lost)
		median = fmt.Sprintf("%.1f s", (r.lost[(len(r.lost)-1)/2]+r.lost[len(r.lost)/2]).Seconds()/2)
		largest = fmt.Sprintf("%.1f s", slices.Max(r.lost).Seconds())
	}

	fmt.Fprintf(w, rowFormat, name, directory,
		r.outcomes[resumed], r.outcomes[stale], r.outcomes[restarted], r.outcomes[broken], median, largest, pValue)
}
