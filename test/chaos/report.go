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
	Killed     int            `json:"killed,omitempty"`           // daemons killed with SIGKILL
	Corrupt    int64          `json:"corrupt_replicas,omitempty"` // corrupt replicas found and repaired
	FailoverMs []int64        `json:"failover_ms"`                // write outage after each leader kill
	FinalUsage map[string]int `json:"final_usage,omitempty"`      // per metric, the maximum over daemons
	Violations int            `json:"violations"`
}

func newReport(s Spec) *Report {
	return &Report{Seed: s.Seed, Commit: commit(), Kernel: kernelVersion(), Netns: s.Netns, Replicas: s.Replicas, Seconds: int(s.Duration.Seconds()), Faults: map[string]int{}}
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

// checkCoverage fails a campaign that ran too few operations or faults to be meaningful.
func (r *Report) checkCoverage(t testing.TB) {
	effective := 0
	for _, n := range r.Faults {
		effective += n
	}
	if want := r.Seconds * 20; r.Operations < want {
		t.Errorf("only %d operations; a campaign of %d s needs at least %d", r.Operations, r.Seconds, want)
	}
	if want := 1 + r.Seconds/30; effective < want {
		t.Errorf("only %d faults took effect; a campaign of %d s needs at least %d", effective, r.Seconds, want)
	}
}

// String returns a one-line summary.
func (r *Report) String() string {
	faults := 0
	for _, n := range r.Faults {
		faults += n
	}
	gaps := slices.Sorted(slices.Values(r.FailoverMs))
	worst := int64(0)
	if len(gaps) > 0 {
		worst = gaps[len(gaps)-1]
	}
	kind := "chaos"
	if r.Simulated {
		kind = "simulation"
	}
	return fmt.Sprintf("%s seed=%d replicas=%d: %d operations (%d with unknown outcome), %d faults, %d daemons killed, %d replicas compared, %d violations; longest leader failover %d ms",
		kind, r.Seed, r.Replicas, r.Operations, r.Unknown, faults, r.Killed, r.Compared, r.Violations, worst)
}

// save writes the report to a new JSON file in dir.
func (r *Report) save(dir string) error {
	b, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return err
	}
	name := fmt.Sprintf("%s-%d.json", time.Now().UTC().Format("20060102T150405"), r.Seed)
	return os.WriteFile(filepath.Join(dir, name), append(b, '\n'), 0o644)
}
