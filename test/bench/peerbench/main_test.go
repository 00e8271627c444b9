package main

import (
	"encoding/json"
	"encoding/xml"
	"errors"
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/benchfs/benchfs/test/e2e"
	"github.com/benchfs/benchfs/test/support/tier"
)

// programEnv makes the test binary act as peerbench, which has its own sandbox.
const programEnv = "PEERBENCH_TEST_PROGRAM"

func TestMain(m *testing.M) {
	if os.Getenv(programEnv) != "" || os.Args[0] == "./peerbench" { // a host has its own environment
		main()
		return
	}
	if err := e2e.Compile(); err != nil {
		log.Fatal(err)
	}
	m.Run()
}

// runProgram runs peerbench at a tiny scale, with path at the front of PATH.
func runProgram(t *testing.T, path string, args ...string) (r report, dir string, err error) {
	t.Helper()
	e2e.NeedMount(t)
	if out, err := exec.Command("unshare", "--net", "ip", "link", "add", "type", "veth").CombinedOutput(); err != nil {
		t.Skipf("needs ip, network namespaces and veth devices: %v: %s", err, out)
	}
	dir = t.TempDir()
	args = append(args, "-scale", "0.002", "-rounds", "1", "-seeds", "1", "-drop-caches=false", "-out", dir)
	cmd := exec.CommandContext(t.Context(), os.Args[0], args...)
	cmd.Env = append(os.Environ(), programEnv+"=1", "PATH="+path+":"+e2e.Build(t)+":"+os.Getenv("PATH"))
	out, runErr := cmd.CombinedOutput()
	t.Logf("output:\n%s", out)
	results, err := os.ReadFile(filepath.Join(dir, "results.json"))
	if err := errors.Join(err, json.Unmarshal(results, &r)); err != nil {
		t.Fatal(err)
	}
	return r, dir, runErr
}

func TestBenchFSAndLocalDisk(t *testing.T) {
	tier.Require(t, tier.E2E)
	r, dir, err := runProgram(t, t.TempDir(), "-one-host",
		"-systems", "benchfs-1|local", "-rows", "^(fio_seqwrite|small|epoch|checkpoint|shared)")
	if err != nil || len(r.Failures) > 0 || len(r.Rows) < 15 {
		t.Fatalf("error %v, failures %v, %d rows; want at least 15 rows and no failure", err, r.Failures, len(r.Rows))
	}
	for _, w := range r.Rows {
		mount, local := w.Samples["benchfs-1"], w.Samples["local"]
		if len(mount) != 1 || len(local) != 1 {
			t.Fatalf("%s: samples %v, want one per system", w.Name, w.Samples)
		}
		if s := mount[0]; s.PeakRSSMiB == 0 || w.Name == "small.untar" && s.rpcsPerOp() == 0 {
			t.Errorf("%s: sample %+v lacks RSS or RPCs", w.Name, s)
		}
	}
	plot, err := os.ReadFile(filepath.Join(dir, "plot.svg"))
	if err := errors.Join(err, xml.Unmarshal(plot, new(struct{}))); err != nil {
		t.Errorf("plot: %v", err)
	}
}

func TestThreeHosts(t *testing.T) {
	tier.Require(t, tier.E2E)
	// Each row syncs the disk, which is slow beside other tests. These cover every operation of a rank.
	const rows = "model_load|checkpoint|small_|barrier|log_reopen|real.(cp_r|overwrite)"
	r, _, err := runProgram(t, t.TempDir(), "-systems", "benchfs-1", "-rows", rows)
	if err != nil || len(r.Rows) != 10 {
		t.Fatalf("error %v, %d rows; want 10", err, len(r.Rows))
	}
	for _, w := range r.Rows {
		s := w.Samples["benchfs-1"][0]
		if s.PeakRSSMiB == 0 || strings.HasPrefix(w.Name, jobPrefix) && s.RankCPUSeconds == 0 ||
			w.Name == "real.cp_r" && s.Commits == 0 ||
			w.Name == "job.model_load" && (s.rpcsPerOp() == 0 || s.SentBytes < 4*mib) {
			t.Errorf("%s: sample %+v lacks RSS, CPU time, commits, RPCs or the bytes of two hosts", w.Name, s)
		}
	}
}

func TestBaselineRunsOtherBuild(t *testing.T) {
	tier.Require(t, tier.E2E)
	bin := t.TempDir()
	wrapper := fmt.Sprintf("#!/bin/sh -e\necho started >>%s/log\nexec %s/benchfsd \"$@\"\n", bin, e2e.Build(t))
	if err := os.WriteFile(bin+"/benchfsd", []byte(wrapper), 0o755); err != nil {
		t.Fatal(err)
	}
	r, _, err := runProgram(t, t.TempDir(), "-baseline", bin, "-one-host",
		"-systems", "benchfs(-old)?-1", "-rows", "untar")
	starts, _ := os.ReadFile(bin + "/log")
	if ratio := r.ratio(r.Rows[0], baselineComparisons[0]); err != nil || ratio == 0 || string(starts) != "started\n" {
		t.Errorf("error %v, ratio %v, log %q; want a ratio, and one start of the baseline's daemon", err, ratio, starts)
	}
}

func TestWrongDataGivesNoFigure(t *testing.T) {
	tier.Require(t, tier.E2E)
	path := t.TempDir()
	const tar = `#!/bin/sh -e
		PATH=${PATH#*:} tar "$@"
		[ "$1" = cf ] || find "$4" -type f -exec truncate -s +1 {} +`
	// The workloads' user must be able to run it.
	if err := errors.Join(os.WriteFile(path+"/tar", []byte(tar), 0o755), os.Chmod(path, 0o755),
		os.Chmod(filepath.Dir(path), 0o755)); err != nil {
		t.Fatal(err)
	}
	r, _, err := runProgram(t, path, "-one-host",
		"-systems", "benchfs-1", "-rows", "untar")
	if err == nil || len(r.Rows[0].Samples) > 0 || len(r.Failures) != 1 ||
		!strings.Contains(r.Failures[0].Error, "differ") {
		t.Errorf("error %v, samples %v, failures %v; want only a failed comparison", err, r.Rows[0].Samples, r.Failures)
	}
}

func TestRatios(t *testing.T) {
	newRow := func(name, unit string, values map[string][]float64) *row {
		w := &row{Name: name, Unit: unit, Samples: map[string][]sample{}}
		for system, values := range values {
			for _, v := range values {
				w.Samples[system] = append(w.Samples[system], sample{Value: v})
			}
		}
		return w
	}
	r := report{
		Rows: []*row{
			newRow("rate", "IOPS",
				map[string][]float64{"benchfs-1": {900, 80, 1}, "moosefs-1": {5}, "juicefs-1": {8, 12}, "local": {99}}),
			newRow("time", "s",
				map[string][]float64{"benchfs-1": {4}, "moosefs-1": {2}, "juicefs-1": {3}, "moosefs-3": {1}}),
			newRow("peer failed once", "s", map[string][]float64{"benchfs-1": {1}, "moosefs-1": {100}}),
		},
		Failures: []failure{{Rows: []string{"peer failed once"}, System: "moosefs-1"}},
	}
	const want = "geometric mean 2.00, lowest 0.50, over 2 of 3 rows" // the ratios are 8 and 0.5
	if got := r.summarize(peerComparisons[0], ""); got != want {
		t.Errorf("summary = %q, want %q", got, want)
	}
	r.Failures = []failure{{Rows: []string{"time"}, System: "benchfs-1"}}
	if got := r.summarize(peerComparisons[0], ""); got != "no mean: time failed" {
		t.Errorf("summary after a failure of BenchFS = %q", got)
	}
}
