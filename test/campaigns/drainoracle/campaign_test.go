package drainoracle

import (
	"cmp"
	"fmt"
	"log"
	"os"
	"os/exec"
	"path"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/test/e2e"
	"github.com/benchfs/benchfs/test/support/hosts"
	"github.com/benchfs/benchfs/test/support/sandbox"
	"github.com/benchfs/benchfs/test/support/storage"
	"github.com/benchfs/benchfs/test/support/tier"
)

// logsEnv names a directory for the summary, and for the log and the calls of each seed that fails.
const logsEnv = "BENCHFS_TEST_DRAIN_LOGS"

func TestMain(m *testing.M) {
	runWorkload()
	if err := e2e.Compile(); err != nil {
		log.Fatal(err)
	}
	sandbox.Enter()
	m.Run()
}

func parseNumber(t *testing.T, text string) int {
	n, err := strconv.Atoi(text)
	if err != nil || n < 1 {
		t.Fatalf("%q is not a positive number", text)
	}
	return n
}

// TestCampaign runs BENCHFS_TEST_DRAIN_SEEDS consecutive seeds from each in the comma-separated
// BENCHFS_TEST_DRAIN_FIRST, and the others of their series. BENCHFS_TEST_DRAIN_PARALLEL series run at a time.
func TestCampaign(t *testing.T) {
	tier.Require(t, tier.Long)
	firsts := os.Getenv("BENCHFS_TEST_DRAIN_FIRST")
	count := "1"
	if firsts == "" {
		firsts = fmt.Sprint(tier.Seed(t))
		count = "100"
	}

	kinds := slices.DeleteFunc(storage.Select(t), func(k storage.Kind) bool { return k.Refusal != "" })
	if len(kinds) == 0 {
		t.Fatal("a drain refuses all of the selected storage")
	}

	var plans []plan
	for first := range strings.SplitSeq(firsts, ",") {
		for i := range parseNumber(t, cmp.Or(os.Getenv("BENCHFS_TEST_DRAIN_SEEDS"), count)) {
			p := newPlan(uint64(parseNumber(t, first)+i), kinds)
			if len(plans) == 0 || plans[len(plans)-1].first != p.first {
				plans = append(plans, p)
			}
		}
	}

	total := runPlans(t, plans)
	if len(plans)*seriesLength >= 200 {
		requireCoverage(t, total, roundsSeen, killsInPublish, killsInRecovery, failovers, lazyRestores, readsChecked,
			lookups)
	}
}

// TestKills runs a few jobs without faults, whose outcome does not depend on the speed of the machine.
func TestKills(t *testing.T) {
	tier.Require(t, tier.E2E)
	if _, err := exec.LookPath("minio"); err != nil {
		t.Skip("needs minio")
	}
	preempted := jobPlan{
		seed: 1, replicas: 2, ranks: maxRanks, waits: true, pause: pauseToWait,
		overflow: overflowBeforeFaults, ending: killAfterWait,
	}
	crashed := jobPlan{
		seed: 2, replicas: 1, isSerial: true, ranks: 1, waits: true, pause: noPause,
		startsFull: true, overflow: noOverflow,
		crash: formatCrash("step", 2), ending: succeed, recoveryKills: 1,
	}
	recovered := crashed
	recovered.seed = 3
	recovered.isRecovered = true

	total := runPlans(t, []plan{
		{first: 1, jobs: []jobPlan{preempted, crashed}, storage: storage.Find(t, "tmpfs")},
		{first: 3, jobs: []jobPlan{recovered}, storage: storage.Find(t, "minio")},
	})
	requireCoverage(t, total, roundsSeen, killsInPublish, releases, fetches, spaceWaits, readsChecked)
}

func requireCoverage(t *testing.T, total *summary, counts ...string) {
	for _, what := range counts {
		if total.counts[what] == 0 {
			t.Errorf("there were no %s", what)
		}
	}
}

func runPlans(t *testing.T, plans []plan) *summary {
	hosts.Require(t)
	bin := e2e.Build(t)
	servers := map[string]*storage.Server{}
	for _, p := range plans {
		if servers[p.storage.Name] == nil && !p.storage.IsLayer {
			servers[p.storage.Name] = p.storage.Start(t)
		}
	}

	// A job that is starved has more rounds and more steps, so too many at once take longer in all.
	var runs errgroup.Group
	defaultParallel := fmt.Sprint(min(2*runtime.NumCPU(), 16))
	runs.SetLimit(parseNumber(t, cmp.Or(os.Getenv("BENCHFS_TEST_DRAIN_PARALLEL"), defaultParallel)))
	total := newSummary()
	for i, p := range plans {
		runs.Go(func() error {
			if i >= runtime.NumCPU() {
				hosts.AwaitSpareCPU()
			}
			t.Run(fmt.Sprint(p.first), func(t *testing.T) { runPlan(t, p, bin, servers[p.storage.Name], total) })
			return nil
		})
	}
	_ = runs.Wait()

	saveLog(t, "summary", total.String())
	return total
}

func runPlan(t *testing.T, p plan, bin string, server *storage.Server, total *summary) {
	// A layer serves one series only, so that a full disk disturbs no other.
	serve := func(dir string) *storage.Server {
		if p.storage.IsLayer {
			server = p.storage.StartOver(t, dir)
		}
		return server
	}

	r, err := execute(p, bin, serve, total)
	if r.last == nil {
		t.Fatal(err)
	} else if err != nil {
		r.findings = append(r.findings, finding{"error in the harness", err.Error()})
	}
	total.addFindings(r.last.seed, r.findings)
	if len(r.findings) == 0 {
		return
	}

	total.add("seeds with a violation on "+server.Name, 1)
	text := fmt.Sprintf("seed %d on %s, large %t:\n%s", r.last.seed, server.Name, p.isLarge, formatFindings(r.findings))
	t.Error(text)
	lines := []string{text, r.log}
	for _, c := range r.last.calls {
		lines = append(lines, c.String())
	}
	saveLog(t, fmt.Sprint(r.last.seed), strings.Join(lines, "\n"))
}

// saveLog writes text to a file if there is a directory for that, and otherwise to the test's log.
func saveLog(t *testing.T, name, text string) {
	dir := os.Getenv(logsEnv)
	if dir == "" {
		t.Log("\n" + text)
		return
	}
	name = path.Join(dir, name+".txt")
	if err := os.WriteFile(name, []byte(text), 0o644); err != nil {
		t.Error(err)
	}
	t.Log("see", name)
}
