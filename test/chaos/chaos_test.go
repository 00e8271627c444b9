package chaos

import (
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/e2e"
)

// Process faults must not lose acknowledged writes or expose stale or torn data. 'make chaos' runs
// a longer campaign and saves its report.
func TestChaos(t *testing.T) {
	runDaemonCampaign(t, false)
}

// TestKernelChaos adds network faults, disk faults and membership changes on five nodes. 'make
// machines' runs a longer campaign.
func TestKernelChaos(t *testing.T) {
	e2e.NeedKernelFaults(t)
	if e2e.RunInNetns(t) {
		runDaemonCampaign(t, true)
	}
}

func runDaemonCampaign(t *testing.T, netns bool) {
	s := specFromEnv(t, 8*time.Second, "CHAOS_SECONDS", time.Second)
	s.Replicas, s.Netns = 1+int(s.Seed%3), netns
	if netns { // a single replica cannot survive the loss of its disk
		s.Replicas = 2 + int(s.Seed%2)
	}
	t.Logf("CHAOS_SEED=%d, %d replicas", s.Seed, s.Replicas)
	var report *Report
	t.Cleanup(func() { // runs after the cluster's cleanup has checked the node logs
		if report != nil {
			recordReport(t, report)
		}
	})
	report = Run(t, s)
}

// specFromEnv builds a Spec from CHAOS_SEED (random if unset), CHAOS_ONLY, and the named variable,
// which gives the duration as a multiple of unit.
func specFromEnv(t *testing.T, fallback time.Duration, variable string, unit time.Duration) Spec {
	s := Spec{Seed: rand.Uint64N(1 << 32), Duration: fallback, Only: os.Getenv("CHAOS_ONLY")}
	if text := os.Getenv("CHAOS_SEED"); text != "" {
		s.Seed = parseUint(t, text)
	}
	if text := os.Getenv(variable); text != "" {
		s.Duration = time.Duration(parseUint(t, text)) * unit
	}
	return s
}

// recordReport logs the report and, if the campaign passed, saves it in CHAOS_LEDGER when set.
func recordReport(t *testing.T, report *Report) {
	t.Log(report)
	if dir := os.Getenv("CHAOS_LEDGER"); dir != "" && !t.Failed() {
		fmt.Println(report)
		if err := report.save(dir); err != nil {
			t.Error(err)
		}
	}
}

func parseUint(t *testing.T, text string) uint64 {
	n, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		t.Fatal(err)
	}
	return n
}
