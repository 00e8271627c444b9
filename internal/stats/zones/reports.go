package zones

import (
	"sync"

	"github.com/hashicorp/golang-lru/v2/simplelru"
)

// maxReporters bounds a [ReportFilter] to about 7 MB. With fewer entries than active clients, a client could be evicted
// before its retry arrives.
const maxReporters = 1 << 16

// ReportFilter reports whether a client's usage report with the number seq has yet to be counted, and assumes that the
// caller then counts it. Each client numbers its reports from 1. A filter is safe for concurrent use.
//
// It is a function, because Go would compile a generic field again in each package that can reach it.
type ReportFilter func(client, seq uint64) bool

// NewReportFilter returns a filter that has seen no report.
func NewReportFilter() ReportFilter {
	// A client need not have a session, so nothing announces its end. The least recently active one is evicted instead.
	var mu sync.Mutex
	lastSeqs, _ := simplelru.NewLRU[uint64, uint64](maxReporters, nil) // fails only if the size is not positive
	return func(client, seq uint64) bool {
		mu.Lock()
		defer mu.Unlock()
		if last, _ := lastSeqs.Get(client); seq <= last {
			return false
		}
		lastSeqs.Add(client, seq)
		return true
	}
}
