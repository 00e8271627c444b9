package server

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
)

// rateAllocator divides each rate limit among the sessions that are subject to it.
type rateAllocator struct {
	mu      sync.Mutex
	demands map[limitKey]map[uint64]demand // by session
}

// demand is a session's recent consumption per second.
type demand struct {
	at              time.Time
	bytes, requests float64
}

// demandTTL is how long a session's demand counts after its last report.
const demandTTL = 3 * time.Second

// allocate returns a session's allowance per second, given its counters since the last report.
func (a *rateAllocator) allocate(limit *config.Limit, key limitKey, session uint64, counters []uint64, now time.Time) (bytes, requests uint64) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.demands == nil {
		a.demands = map[limitKey]map[uint64]demand{}
	}
	all := a.demands[key]
	if all == nil {
		maps.DeleteFunc(a.demands, func(_ limitKey, old map[uint64]demand) bool { // clients choose the keys, so prune
			maps.DeleteFunc(old, func(_ uint64, d demand) bool { return now.Sub(d.at) > demandTTL })
			return len(old) == 0
		})
		all = map[uint64]demand{}
		a.demands[key] = all
	}
	secs := 1.0
	if last, ok := all[session]; ok {
		secs = max(now.Sub(last.at).Seconds(), 0.1)
	}
	all[session] = demand{now, float64(zones.BytesOf(counters)) / secs, float64(zones.RequestsOf(counters)) / secs}
	var byBytes, byRequests []float64
	for id, d := range all {
		if now.Sub(d.at) > demandTTL {
			delete(all, id)
			continue
		}
		byBytes, byRequests = append(byBytes, d.bytes), append(byRequests, d.requests)
	}
	return fairShare(limit.ByteRate, byBytes), fairShare(limit.RequestRate, byRequests)
}

// fairShare returns the max-min fair cap that keeps the sum of demands within total, with 10%
// headroom for sessions below the cap. A total of 0 means unlimited and yields 0. It sorts demands.
func fairShare(total int64, demands []float64) uint64 {
	if total == 0 {
		return 0
	}
	slices.Sort(demands)
	remaining := float64(total)
	for i, d := range demands {
		equal := remaining / float64(len(demands)-i)
		if d *= 1.1; d > equal {
			return uint64(max(equal, 1))
		}
		remaining -= d
	}
	return uint64(max(remaining+demands[len(demands)-1], 1))
}
