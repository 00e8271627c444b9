package chaos

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"
)

// Report holds the results of a campaign, as stored in test/results/reliability.
type Report struct {
	Seed       uint64         `json:"seed"`
	Commit     string         `json:"commit,omitempty"`
	Kernel     string         `json:"kernel"`
	Simulated  bool           `json:"simulated,omitempty"` // virtual hosts, network and time
	Netns      bool           `json:"netns,omitempty"`     // see Spec.Netns
	Replicas   int            `json:"replicas"`
	Seconds    int            `json:"seconds"` // of fault injection
	Operations int            `json:"operations"`
	Unknown    int            `json:"unknown_outcomes"`
	Histories  int            `json:"histories"`
	Compared   int            `json:"replicas_compared"`
	Faults     map[string]int `json:"faults"`
	Splits     int            `json:"splits,omitempty"`           // doublings of the number of placement groups
	Killed     int            `json:"killed,omitempty"`           // daemons killed with SIGKILL
	Corrupt    int64          `json:"corrupt_replicas,omitempty"` // corrupt replicas found and repaired
	FailoverMs []int64        `json:"failover_ms"`                // write outage after each leader kill
	FinalUsage map[string]int `json:"final_usage,omitempty"`      // per metric, the maximum over daemons
	Violations int            `json:"violations"`

	Mounts       bool           `json:"mounts,omitempty"`            // see Spec.Mounts
	Rounds       map[string]int `json:"rounds,omitempty"`            // per file sharing scenario
	SharedOps    int            `json:"shared_operations,omitempty"` // in those rounds
	SharedErrors int            `json:"shared_errors,omitempty"`     // operations that a fault made fail
	Findings     map[string]int `json:"findings,omitempty"`          // rounds per violated rule
	Failed       bool           `json:"failed,omitempty"`            // for any reason, including a crash
}

// startReport returns a report that is logged when the test ends, and saved in the directory
// CHAOS_LEDGER if that is set. It is first saved as failed, so that a crash or timeout also counts.
func startReport(t testing.TB, s Spec, simulated bool) *Report {
	r := &Report{
		Seed: s.Seed, Commit: commit(), Kernel: kernelVersion(), Simulated: simulated, Netns: s.Netns, Mounts: s.Mounts,
		Replicas: s.Replicas, Faults: map[string]int{}, Rounds: map[string]int{}, Findings: map[string]int{}, Failed: true,
	}
	name := fmt.Sprintf("%s-%d.json", time.Now().UTC().Format("20060102T150405"), r.Seed)
	save := func() {
		if dir := os.Getenv("CHAOS_LEDGER"); dir != "" {
			if err := r.save(filepath.Join(dir, name)); err != nil {
				t.Error(err)
			}
		}
	}
	save()
	r.Seconds = int(s.Duration.Seconds())
	t.Cleanup(func() { // runs after the cluster's cleanup has checked the node logs
		r.Failed = t.Failed()
		t.Log(r)
		save()
	})
	return r
}

func (r *Report) addFailover(d time.Duration) { r.FailoverMs = append(r.FailoverMs, d.Milliseconds()) }

func (r *Report) countOps(l *workload) {
	for _, c := range slices.Concat(l.dirs.all, l.files.all) {
		for _, h := range c.hist {
			r.Histories++
			r.Operations += len(h.ops)
			for _, op := range h.ops {
				if op.Output.(outcome).unknown {
					r.Unknown++
				}
			}
		}
	}
}

func (r *Report) countFaults() (total int) {
	for _, n := range r.Faults {
		total += n
	}
	return total
}

func (r *Report) minFaults() int { return 1 + r.Seconds/30 }

// checkCoverage fails a campaign that ran too few operations or faults to be meaningful.
func (r *Report) checkCoverage(t testing.TB) {
	if want := r.Seconds * 20; r.Operations < want {
		t.Errorf("only %d operations; a campaign of %d s needs at least %d", r.Operations, r.Seconds, want)
	}
	if effective, want := r.countFaults(), r.minFaults(); effective < want {
		t.Errorf("only %d faults took effect; a campaign of %d s needs at least %d", effective, r.Seconds, want)
	}
}

// String returns a one-line summary.
func (r *Report) String() string {
	gaps := slices.Sorted(slices.Values(r.FailoverMs))
	worst := int64(0)
	if len(gaps) > 0 {
		worst = gaps[len(gaps)-1]
	}
	kind := "chaos"
	if r.Simulated {
		kind = "simulation"
	}
	return fmt.Sprintf("%s seed=%d replicas=%d: %d operations (%d with unknown outcome), %d on shared files (%d failed), %d faults, %d splits, %d daemons killed, %d replicas compared, %d violations; longest leader failover %d ms",
		kind, r.Seed, r.Replicas, r.Operations, r.Unknown, r.SharedOps, r.SharedErrors, r.countFaults(), r.Splits, r.Killed, r.Compared, r.Violations, worst)
}

// save writes the report as JSON.
func (r *Report) save(name string) error {
	b, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return err
	}
	return os.WriteFile(name, append(b, '\n'), 0o644)
}
