package drainoracle

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
)

// The counts without which a campaign has shown nothing.
const (
	roundsSeen      = "rounds seen while jobs ran"
	killsInPublish  = "kills during a publish"
	failovers       = "metadata failovers"
	killsInRecovery = "kills during a recovery"
	lazyRestores    = "files restored without their data"
	releases        = "files released"
	fetches         = "files fetched"
	spaceWaits      = "requests for space that had to wait"
	lookups         = "lookups by a reader at the destination"
	logsFollowed    = "logs followed at the destination"
	readsChecked    = "reads checked"
)

// summary counts what a campaign has done. It is safe for concurrent use.
type summary struct {
	mu     sync.Mutex
	counts map[string]int
	seeds  map[violation][]uint64
}

func newSummary() *summary {
	return &summary{counts: map[string]int{}, seeds: map[violation][]uint64{}}
}

func (s *summary) add(what string, n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.counts[what] += n
}

func (s *summary) addFindings(seed uint64, findings []finding) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.counts["seeds with a violation"] += min(1, len(findings))
	for _, f := range findings {
		if !slices.Contains(s.seeds[f.violation], seed) {
			s.seeds[f.violation] = append(s.seeds[f.violation], seed)
		}
	}
}

func (s *summary) String() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	var b strings.Builder
	for _, what := range slices.Sorted(maps.Keys(s.counts)) {
		fmt.Fprintf(&b, "%7d %s\n", s.counts[what], what)
	}
	for _, v := range slices.Sorted(maps.Keys(s.seeds)) {
		fmt.Fprintf(&b, "%7d VIOLATION: %s; seeds %v\n", len(s.seeds[v]), v, slices.Sorted(slices.Values(s.seeds[v])))
	}
	return b.String()
}

// formatFindings returns the first and the last finding of each kind. Those in between mostly repeat them.
func formatFindings(findings []finding) string {
	var b strings.Builder
	for i, f := range findings {
		isAlike := func(other finding) bool { return other.violation == f.violation }
		if !slices.ContainsFunc(findings[:i], isAlike) || !slices.ContainsFunc(findings[i+1:], isAlike) {
			fmt.Fprintf(&b, "%s: %s\n", f.violation, f.details)
		}
	}
	return b.String()
}
