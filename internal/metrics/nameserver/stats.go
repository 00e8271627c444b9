package nameserver

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/miekg/dns"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/benchfs/benchfs/internal/stats/zones"
)

// zoneName is the statistics zone for DNS traffic.
const zoneName = "dns"

// These affect only the status page, and are arbitrary.
const (
	topNames = 100       // capacity of the sketch
	halfLife = time.Hour // interval at which its counts are halved
)

// trackedTypes are the query types with their own label value.
var trackedTypes = []uint16{dns.TypeA, dns.TypeAAAA, dns.TypeSRV, dns.TypeTXT, dns.TypeSOA, dns.TypeNS, dns.TypeANY}

// stats holds the query statistics.
type stats struct {
	zones   *zones.Set
	zone    *zones.Zone // latency and bytes
	queries *prometheus.CounterVec
	last    uint64        // query count at the previous tick
	rate    atomic.Uint64 // queries in the last second
	hits    atomic.Uint64 // queries that returned records

	mu        sync.Mutex
	counts    map[[2]string]uint64 // by type and code
	names     sketch
	lastDecay time.Time
}

func newStats(cfg Config) *stats {
	s := &stats{
		zones: cfg.Zones, zone: cfg.Zones.Zone(zones.Servers, zoneName),
		counts: map[[2]string]uint64{}, names: sketch{}, lastDecay: time.Now(),
		queries: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "benchfs_dns_queries_total", Help: "DNS queries by type and response code.",
		}, []string{"type", "code"}),
	}
	cfg.Registerer.MustRegister(s.queries, prometheus.NewCounterFunc(prometheus.CounterOpts{
		Name: "benchfs_dns_cache_hits_total", Help: "DNS queries that returned records from memory.",
	}, func() float64 { return float64(s.hits.Load()) }))
	return s
}

// classes maps response codes to outcome classes. All other codes are client errors.
var classes = map[int]zones.Class{
	dns.RcodeSuccess: zones.OK, dns.RcodeRefused: zones.Denied, dns.RcodeServerFailure: zones.Retry,
}

func (s *stats) recordQuery(w dns.ResponseWriter, r *dns.Msg, code int, q zones.Request) {
	q.Class = zones.ClientError
	if class, ok := classes[code]; ok {
		q.Class = class
	}
	s.zones.RecordFrom(w.RemoteAddr(), s.zone, q)
	kind := "other"
	if t := r.Question[0].Qtype; slices.Contains(trackedTypes, t) {
		kind = dns.TypeToString[t]
	}
	s.countResponse(kind, code)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.names.add(dns.CanonicalName(r.Question[0].Name))
}

func (s *stats) countResponse(kind string, code int) {
	s.queries.WithLabelValues(kind, dns.RcodeToString[code]).Inc()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.counts[[2]string{kind, dns.RcodeToString[code]}]++
}

// tick is called each second.
func (s *stats) tick() {
	n := s.zone.Requests()

	// An operator can reset the zone's counter, and the difference must not wrap around then.
	s.rate.Store(n - min(s.last, n))
	s.last = n
	s.mu.Lock()
	defer s.mu.Unlock()
	if time.Since(s.lastDecay) > halfLife {
		s.names.halve()
		s.lastDecay = time.Now()
	}
}

// sketch tracks the most queried names with the Space-Saving algorithm (Metwally et al., 2005): a
// new name replaces the least frequent one and inherits its count. Memory stays bounded under a
// flood of unique names, and frequent names are retained.
type sketch map[string]Name

// Name is the estimated query count of a name. The true count is in [Count-Error, Count].
type Name struct {
	Name  string `json:"name"`
	Count uint64 `json:"count"`
	Error uint64 `json:"error"`
}

func (s sketch) add(name string) {
	n, known := s[name]
	if !known {
		n.Name = name
		if len(s) >= topNames {
			byCount := func(a, b Name) int { return cmp.Compare(a.Count, b.Count) }
			rarest := slices.MinFunc(slices.Collect(maps.Values(s)), byCount)
			delete(s, rarest.Name)
			n.Count, n.Error = rarest.Count, rarest.Count
		}
	}
	n.Count++
	s[name] = n
}

func (s sketch) halve() {
	for name, n := range s {
		n.Count = n.Count / 2
		n.Error = n.Error / 2
		if n.Count == 0 {
			delete(s, name)
			continue
		}
		s[name] = n
	}
}

// Status is the response of /status/dns.
type Status struct {
	Domain  string            `json:"domain"`
	Addr    string            `json:"addr"`
	PerSec  uint64            `json:"queries_per_sec"`
	Mean    float64           `json:"response_ms"` // mean over the last minute
	Hits    uint64            `json:"cache_hits"`
	Errors  uint64            `json:"errors"` // all codes but NOERROR and NXDOMAIN
	Types   map[string]uint64 `json:"types"`
	Codes   map[string]uint64 `json:"codes"`
	Names   []Name            `json:"names"`   // most queried in recent hours
	Records []string          `json:"records"` // in zone file format
}

// Status returns a snapshot of the statistics and the records.
func (s *Server) Status() Status {
	st := Status{Domain: s.cfg.Domain, Addr: s.Addr(), PerSec: s.stats.rate.Load()}

	// Empty collections must encode as {} and [], not as null.
	st.Types = map[string]uint64{}
	st.Codes = map[string]uint64{}
	st.Names = []Name{}
	st.Records = []string{}

	// Every query takes this lock, so only copy under it, and sort and format afterwards.
	s.stats.mu.Lock()
	for key, n := range s.stats.counts {
		st.Types[key[0]] += n
		st.Codes[key[1]] += n

		// NXDOMAIN is a correct response, and so does not count as an error.
		if key[1] != "NOERROR" && key[1] != "NXDOMAIN" {
			st.Errors += n
		}
	}
	st.Mean = s.stats.zone.MeanLatency().Seconds() * 1000
	st.Hits = s.stats.hits.Load()
	st.Names = slices.AppendSeq(st.Names, maps.Values(s.stats.names))
	s.stats.mu.Unlock()

	// Names and records come from maps. Sorting both, with ties broken by name, keeps their order from changing
	// between requests.
	slices.SortFunc(st.Names, func(a, b Name) int {
		return cmp.Or(cmp.Compare(b.Count, a.Count), cmp.Compare(a.Name, b.Name))
	})

	// The records are an immutable snapshot, and need no lock.
	if known := s.records.Load(); known != nil {
		for _, types := range known.names {
			for _, all := range types {
				for _, rr := range all {
					st.Records = append(st.Records, rr.String())
				}
			}
		}
	}
	slices.Sort(st.Records)
	return st
}
