// Command peerbench compares BenchFS with other file systems, on three simulated hosts or on one. The systems
// take turns at each workload, each time with new servers. Run it with 'make bench WHAT=peers';
// docs/contributing/benchmarks.md describes the method.
package main

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/test/support/sandbox"
)

// suite is what can be measured on some number of hosts.
type suite struct {
	hosts         int
	rounds        int // by default
	systems       []system
	listWorkloads func(options) []workload
	deploy        func(*trial) deployment
}

var (
	machineSuite = suite{1, 3, machineSystems, listMachineWorkloads, newMachine}
	siteSuite    = suite{siteHosts, 1, siteSystems, listSiteWorkloads, newSite}
)

// options holds the command-line flags.
type options struct {
	suite         suite
	systems, rows *regexp.Regexp
	rounds        int
	scale         float64
	dropCaches    bool
	profile       bool
	timeout       time.Duration
	out           string
	bin, baseline string
	baselineRows  *regexp.Regexp
	seeds         []uint64
	newSeeds      bool // they were drawn for this run
}

// parseSeeds accepts a list such as "1,2,3", or "new:N" for N random ones.
func (o *options) parseSeeds(text string) error {
	text, o.newSeeds = strings.CutPrefix(text, "new:")
	o.seeds = nil
	for field := range strings.SplitSeq(text, ",") {
		n, err := strconv.ParseUint(field, 10, 64)
		if err != nil || n == 0 || slices.Contains(o.seeds, n) {
			return errors.New("want different positive numbers")
		}
		if !o.newSeeds {
			o.seeds = append(o.seeds, n)
			continue
		}
		for range n {
			o.seeds = append(o.seeds, 1e8+rand.Uint64N(9e8)) // nine digits, unlike the seeds that people choose
		}
	}
	return nil
}

// findBuild returns the absolute path of a directory with BenchFS's programs.
func findBuild(dir string) (string, error) {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return "", err
	}
	_, err = exec.LookPath(filepath.Join(dir, "benchfsd")) // or PATH would supply the current build
	return dir, err
}

func parseFlags() options {
	o := options{suite: siteSuite, systems: regexp.MustCompile(""), rows: regexp.MustCompile("")}
	o.baselineRows = regexp.MustCompile("")
	seeds := flag.String("seeds", "new:5", "draw the rows' shapes from this `list`, such as 1,2,3, or from new seeds")
	flag.TextVar(o.baselineRows, "baseline-rows", o.baselineRows, "limit the baseline's rows to this `regexp`")
	oneHost := flag.Bool("one-host", false, "run the rows for one host, instead of those for three")
	flag.TextVar(o.systems, "systems", o.systems, "run the systems that match this `regexp`, such as 'benchfs|local'")
	flag.TextVar(o.rows, "rows", o.rows, "measure the rows that match this `regexp`, such as '^real|hard'")
	flag.IntVar(&o.rounds, "rounds", 0, "measurements per row, seed and system (default 1, or 3 with -one-host)")
	flag.Float64Var(&o.scale, "scale", 1, "multiply file sizes and counts by this, and durations by its square root")
	flag.BoolVar(&o.dropCaches, "drop-caches", true, "drop all of the machine's kernel caches before cold rows")
	flag.BoolVar(&o.profile, "profile", false, "record each row with perf(1), in the output directory")
	flag.DurationVar(&o.timeout, "timeout", 20*time.Minute, "time limit for one command")
	flag.StringVar(&o.out, "out", "bin/peers", "`directory` for report.txt, results.json and plot.svg")
	flag.Func("baseline", "also run the build in this `directory`, as benchfs-old-1 and -3", func(dir string) error {
		var err error
		o.baseline, err = findBuild(dir)
		return err
	})
	flag.Func("bin", "measure the build in this `directory`, instead of the one in PATH", func(dir string) error {
		var err error
		o.bin, err = findBuild(dir)
		return err
	})
	flag.Parse()
	if flag.NArg() > 0 || o.rounds < 0 || o.scale <= 0 || o.parseSeeds(*seeds) != nil {
		flag.Usage()
		os.Exit(2)
	}
	if *oneHost {
		o.suite = machineSuite
		o.seeds = nil
	}
	o.rounds = cmp.Or(o.rounds, o.suite.rounds)
	return o
}

func main() {
	log.SetFlags(0)
	var err error
	switch {
	case len(os.Args) > 1 && os.Args[1] == "worker":
		err = runWorker(os.Args[2:])
	case len(os.Args) > 2 && os.Args[1] == "rank":
		err = serveRank(os.Args[2])
	default:
		err = run(parseFlags())
	}
	if err != nil {
		log.Fatal(err)
	}
}

// hostIP is the address of the private network's interface. MooseFS refuses a master on the
// loopback network, and MPI needs another interface too.
const hostIP = "10.99.0.1"

// isolate continues the program in a private network namespace, where all ports are free, and in
// the test sandbox, which removes processes, mounts and files however the program ends.
func isolate() error {
	const marker = "PEERBENCH_IN_NETNS"
	if os.Getenv(marker) == "" {
		runtime.LockOSThread() // only this thread and its child processes enter the namespace
		if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
			return fmt.Errorf("create network namespace (needs root): %w", err)
		}
		// Nothing else cleans up, so the sandbox cannot be turned off.
		if err := errors.Join(os.Setenv(marker, "1"), os.Unsetenv("BENCHFS_TEST_SANDBOX")); err != nil {
			return err
		}
	}
	sandbox.Enter()
	unix.Umask(0o022) // the workloads' user must be able to read their input
	_, err := shell{}.run(`ip link set lo up
		ip link add eth0 up type veth peer name eth1
		ip link set eth1 up
		ip addr add ` + hostIP + `/24 dev eth0`)
	return err
}

func run(o options) error {
	if err := isolate(); err != nil {
		return err
	}
	if o.bin != "" {
		if err := os.Setenv("PATH", o.bin+":"+os.Getenv("PATH")); err != nil {
			return err
		}
	}
	log.SetFlags(log.Ltime)
	b, err := newBenchmark(o)
	if err != nil {
		return err
	}
	r := newReport(o)
	systems := b.selectSystems(r)
	workloads := b.selectWorkloads(r)
	if len(systems) == 0 || len(workloads) == 0 {
		return errors.New("no system or no row to run")
	}
	for _, w := range workloads {
		log.Printf("preparing %s", w.name)
		if err := b.prepareInput(w); err != nil {
			return fmt.Errorf("prepare %s: %w", w.name, err)
		}
	}
	for round := range o.rounds {
		for turn, w := range workloads {
			for _, part := range w.split() {
				for i := range systems {
					s := systems[(i+turn+round)%len(systems)] // no system always runs first
					t := &trial{b, s, part}
					if !slices.ContainsFunc(part.steps, t.wants) {
						continue
					}
					log.Printf("round %d of %d: %s on %s", round+1, o.rounds, w.name, s.name)
					if err := t.record(r); err != nil {
						return err
					}
				}
			}
			if w.seed != 0 && round == 0 {
				r.CompleteSeeds++
			}
			// An interrupted run keeps the workloads that all systems have run.
			if err := r.save(o.out); err != nil {
				return err
			}
		}
	}
	fmt.Printf("\n%s\nThe report, the JSON results and the plot are in %s.\n", r.formatText(), o.out)
	if slices.ContainsFunc(r.Failures, func(f failure) bool { return isBenchFS(f.System) }) {
		return errors.New("a workload failed on BenchFS")
	}
	return nil
}

// selectSystems returns the requested systems that are installed, and adds them to the report.
func (b *benchmark) selectSystems(r *report) (selected []system) {
	for _, s := range slices.Concat(b.suite.systems, listBaselines(b.suite.systems, b.baseline)) {
		if b.systems.MatchString(s.name) && r.checkPrograms(s.name, shell{}, s.needs) {
			selected = append(selected, s)
			r.Systems = append(r.Systems, s.name)
		}
	}
	return selected
}

// selectWorkloads returns the workloads that have a requested row and whose programs are installed,
// and adds their rows to the report.
func (b *benchmark) selectWorkloads(r *report) (selected []workload) {
	skipped := map[string]bool{} // by group
	for _, w := range b.suite.listWorkloads(b.options) {
		for _, s := range w.steps {
			if _, known := skipped[s.group]; !known && s.program != nil && b.wants(s) {
				skipped[s.group] = !r.checkPrograms(s.group, b.user, s.program.needs)
			}
		}
		w.steps = slices.DeleteFunc(w.steps, func(s step) bool { return skipped[s.group] })
		if !slices.ContainsFunc(w.steps, b.wants) || !r.checkPrograms(w.name+" rows", b.user, w.needs) {
			continue
		}
		selected = append(selected, w)
		steps := slices.DeleteFunc(slices.Clone(w.steps), func(s step) bool { return !b.wants(s) })
		if w.seed != 0 { // their order is random
			slices.SortFunc(steps, func(a, b step) int { return cmp.Compare(a.row, b.row) })
		}
		for _, s := range steps {
			r.addRow(s, w.seed)
		}
	}
	return selected
}

func (o options) wants(s step) bool { return s.row != "" && o.rows.MatchString(s.row) }
