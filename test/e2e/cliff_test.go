package e2e

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/support/progen"
	"github.com/benchfs/benchfs/test/support/tier"
)

// cliffExceptions lists the steps that wait for the leader although their mount works alone. All others cost nothing.
var cliffExceptions = map[string]struct {
	requests int // per step, including flushes of the queue
	reason   string
}{
	"fsync file":         {1, "durability needs a commit"},
	"fsync directory":    {1, "durability needs a commit"},
	"create with O_SYNC": {1, "durability needs a commit"},
	"statfs":             {1, "only the leader knows the free space"},
	"setuid":             {2, "only the leader can tell all writers to clear privileges"},

	"write old file":   {3, "the write delegation has ended with the reported close"},
	"rewrite old file": {1, "discarding reported data begins a new generation"},
	"shrink":           {3, "discarding data begins a new generation"},
	"truncate by name": {3, "only a handle can resize locally"},
	"allocate":         {6, "fallocate gets the size and the free space from the leader, and commits the new size"},
	"punch hole":       {4, "fallocate gets the size from the leader, and reports the hole"},

	"read sparse file":    {3, "missing data is a hole only if the leader confirms the generation"},
	"seek in sparse file": {2, "the search on the targets starts from the leader's attributes"},
	"copy sparse file":    {4, "the nodes copy it, starting from the leader's attributes"},

	"create with O_TMPFILE":   {6, "the file is in no directory, so no delegation covers it"},
	"use unlinked file":       {2, "the file is in no directory, so its attributes are not cached"},
	"link across directories": {2, "no delegation covers a file with links in two directories"},
	"lock conflict":           {5, "the leader decides conflicts, and the file is not private afterwards"},
	"lock moved file":         {3, "the leader could not tell whether a late lock was overtaken in the old directory"},
	"name too long":           {2, "the cache leaves invalid names to the leader"},
}

// Generated programs have the results of a local directory, and wait for the leader only as cliffExceptions allows.
func TestNoCliffs(t *testing.T) {
	NeedMount(t)

	// The child processes of other tests would inherit descriptors for a moment, and with them their locks.
	if RunInOwnProcess(t) {
		return
	}
	c := Up(t, 1, "BENCHFS_METRICS_STORE=false")
	m := &cliffMeter{
		c: c, mount: c.MountForeground().Dir, local: t.TempDir(), seeds: rand.New(rand.NewPCG(tier.Seed(t), 0)),
	}
	all := progen.ListSteps()
	free := slices.DeleteFunc(slices.Clone(all), func(step string) bool { return cliffExceptions[step].requests > 0 })
	if len(free)+len(cliffExceptions) != len(all) {
		t.Fatal("an exception names an unknown step, or has no cost")
	}

	// Each step runs alone first, so that it cannot hide in the budget of another.
	for _, step := range all {
		t.Run(step, func(t *testing.T) { m.checkBudget(t, []string{step}, 20) })
	}
	t.Run("mix without exceptions", func(t *testing.T) { m.checkBudget(t, free, 300) })
	t.Run("mix of all", func(t *testing.T) {
		dir := m.checkBudget(t, all, 200)

		// So far the results have come from the mount's cache. The leader must have reached the same.
		compareResults(t, progen.Describe(c.MountForeground().Dir+dir), progen.Describe(m.local+dir))
	})
}

// cliffMeter runs programs on a mount and in a local directory.
type cliffMeter struct {
	c            *Cluster
	mount, local string
	seeds        *rand.Rand
	runs         int
}

// checkBudget runs a program of the given length, drawn from steps, and returns its directory below both roots.
func (m *cliffMeter) checkBudget(t *testing.T, steps []string, length int) (dir string) {
	// A mount that is starved of CPU loses its lease or finds its queue too slow, and rightly waits for the leader.
	// A cliff shows in every attempt. Wrong results are never retried.
	const attempts = 4
	seed := m.seeds.Uint64()
	for range attempts {
		m.runs++
		dir = fmt.Sprint("/", m.runs)
		oracle := progen.Prepare(m.local+dir, seed)
		budget := 0
		for _, step := range oracle.Run(steps, length) {
			budget += cliffExceptions[step].requests
		}

		program := progen.Prepare(m.mount+dir, seed)
		before := m.countRequests()
		start := time.Now()
		program.Run(steps, length)
		elapsed := time.Since(start)
		requests := m.countRequests()
		compareResults(t, program.Results, oracle.Results)
		compareResults(t, progen.Describe(m.mount+dir), progen.Describe(m.local+dir))

		for method, n := range before {
			requests[method] -= n
		}
		maps.DeleteFunc(requests, func(_ string, n int) bool { return n == 0 })
		waits := countWaits(requests, elapsed)
		t.Logf("%d steps in %v: %d waits, budget %d; %v", length, elapsed, waits, budget, requests)
		if waits <= budget {
			return dir
		}
	}
	t.Errorf("over budget in all %d attempts", attempts)
	return dir
}

// countRequests returns the leader's requests by method, without those that a mount sends periodically.
func (m *cliffMeter) countRequests() map[string]int {
	requests := countRPCs(m.c, "meta.")
	delete(requests, "meta.keepalive")
	delete(requests, "meta.stream")
	delete(requests, "meta.updateatimes")
	return requests
}

// countWaits returns the number of requests that the queue's timer cannot explain.
func countWaits(requests map[string]int, elapsed time.Duration) (waits int) {
	for _, n := range requests {
		waits += n
	}

	// The delay doubles from 10 to 80 ms, and starts over after a pause of 80 ms. That makes at most one commit per
	// 50 ms, and a few more at both ends.
	ticks := min(requests["meta.batch"]+requests["meta.report"], 4+int(elapsed/(50*time.Millisecond)))

	// A tick between the close of a new file and its next open makes it an old file.
	return waits - ticks - min(requests["meta.openwrite"], ticks)
}

func compareResults(t *testing.T, got, want []string) {
	t.Helper()
	for i := range min(len(got), len(want)) {
		if got[i] != want[i] {
			t.Fatalf("result %d:\n  got %s\n want %s\nafter %q", i, got[i], want[i], got[max(0, i-8):i])
		}
	}
	if len(got) != len(want) {
		t.Fatalf("got %d results, want %d", len(got), len(want))
	}
}
