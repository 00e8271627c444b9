package zones

import (
	"cmp"
	"math"
	"slices"
	"time"
)

// JSON keys follow nginx-module-vts, for compatibility with its dashboards. Times are in
// milliseconds. Its readers decode them as integers, so each has a twin with fractions, whose key
// ends in "Exact".

// Status is the JSON representation of a [Set].
type Status struct {
	HostName      string                           `json:"hostName"`
	NginxVersion  string                           `json:"nginxVersion"`
	ModuleVersion string                           `json:"moduleVersion"`
	LoadMsec      int64                            `json:"loadMsec"`
	NowMsec       int64                            `json:"nowMsec"`
	Connections   connectionCounts                 `json:"connections"`
	SharedZones   map[string]sharedZone            `json:"sharedZones"`
	ServerZones   map[string]zoneStatus            `json:"serverZones"`
	FilterZones   map[string]map[string]zoneStatus `json:"filterZones"`
	UpstreamZones map[string][]peerStatus          `json:"upstreamZones"`
	CacheZones    map[string]cacheStatus           `json:"cacheZones"`
}

type connectionCounts struct {
	Active   int64  `json:"active"`
	Reading  int64  `json:"reading"`
	Writing  int64  `json:"writing"`
	Waiting  int64  `json:"waiting"`
	Accepted uint64 `json:"accepted"`
	Handled  uint64 `json:"handled"`
	Refused  uint64 `json:"refused"`
	Requests uint64 `json:"requests"`
}

type sharedZone struct {
	MaxNodes  int    `json:"maxNode"`
	UsedNodes int    `json:"usedNode"`
	Dropped   uint64 `json:"dropped"`
}

type latencySamples struct {
	Times []int64   `json:"times"` // Unix milliseconds
	Whole []int64   `json:"msecs"`
	Msecs []float64 `json:"msecsExact"`
}

// histogram counts each request in one bucket.
type histogram struct {
	Msecs    []float64 `json:"msecs"` // upper bounds; the last bucket includes overflow
	Counters []uint64  `json:"counters"`
}

// wholeHistogram has cumulative counters, and no bucket for overflow.
type wholeHistogram struct {
	Msecs    []int64  `json:"msecs"` // upper bounds
	Counters []uint64 `json:"counters"`
}

// RequestTimings describes the distribution of [Request.Elapsed].
type RequestTimings struct {
	RequestTotal        float64        `json:"requestMsecCounterExact"`
	WholeRequestTotal   int64          `json:"requestMsecCounter"`
	Request             *float64       `json:"requestMsecExact,omitempty"` // of the last minute; nil if idle
	WholeRequest        *int64         `json:"requestMsec,omitempty"`
	RequestTimes        latencySamples `json:"requestMsecs"`
	RequestBuckets      histogram      `json:"requestBucketsExact"`
	WholeRequestBuckets wholeHistogram `json:"requestBuckets"`
}

// ResponseTimings is like [RequestTimings], for [Request.Response].
type ResponseTimings struct {
	ResponseTotal        float64        `json:"responseMsecCounterExact"`
	WholeResponseTotal   int64          `json:"responseMsecCounter"`
	Response             *float64       `json:"responseMsecExact,omitempty"`
	WholeResponse        *int64         `json:"responseMsec,omitempty"`
	ResponseTimes        latencySamples `json:"responseMsecs"`
	ResponseBuckets      histogram      `json:"responseBucketsExact"`
	WholeResponseBuckets wholeHistogram `json:"responseBuckets"`
}

// Traffic holds the counters of a zone or cache.
type Traffic struct {
	In        uint64            `json:"inBytes"`
	Out       uint64            `json:"outBytes"`
	Responses map[string]uint64 `json:"responses"`
}

type zoneStatus struct {
	Requests uint64 `json:"requestCounter"`
	Traffic
	RequestTimings
	Active   int64  `json:"active"` // connections
	Accepted uint64 `json:"accepted"`
	Handled  uint64 `json:"handled"` // equals Accepted, which excludes refused connections
	Refused  uint64 `json:"refused"`
}

type peerStatus struct {
	Server string `json:"server"`
	zoneStatus
	ResponseTimings
	Peer
}

// Peer is the configuration and health of an upstream node.
type Peer struct {
	Node        string `json:"node,omitempty"`
	Weight      int    `json:"weight"`
	MaxFails    int    `json:"maxFails"`    // consecutive missed heartbeats
	FailTimeout int    `json:"failTimeout"` // seconds without a heartbeat before it is down
	Backup      bool   `json:"backup"`      // Raft non-voter, promoted when a voter is lost
	Down        bool   `json:"down"`        // administratively down
	Up          bool   `json:"up"`          // observed health
}

type cacheStatus struct {
	MaxSize  cacheAmount `json:"maxSize,omitzero"`
	UsedSize cacheAmount `json:"usedSize,omitzero"`
	Traffic
}

// vtsClass maps each class to the HTTP status class that vts consumers expect.
var vtsClass = [NumClasses]string{"2xx", "4xx", "4xx", "3xx", "5xx", "5xx"}

func msecs(d time.Duration) float64 { return float64(d.Microseconds()) / 1000 }

// timings summarizes the request or response latencies. last holds the matching samples.
func (z *Zone) timings(kind int, last *sampleRing) RequestTimings {
	sum, counts := counts(z.Snapshot()).latencies(kind)
	now := time.Now().UnixMilli()
	t := RequestTimings{RequestTotal: msecs(sum)}
	if mean, ok := last.average(now); ok {
		t.Request = new(msecs(mean))
		t.WholeRequest = new(mean.Milliseconds())
	}
	newest := latencySamples{Times: []int64{}, Whole: []int64{}, Msecs: []float64{}}
	last.each(now, func(age int64, d time.Duration) {
		newest.Times = append(newest.Times, now-age)
		newest.Whole = append(newest.Whole, d.Milliseconds())
		newest.Msecs = append(newest.Msecs, msecs(d))
	})
	t.RequestTimes = newest
	t.RequestBuckets.Counters = counts[:]
	for i := range counts {
		t.RequestBuckets.Msecs = append(t.RequestBuckets.Msecs, msecs(bucketBound(i)))
	}
	t.truncateTotals()
	return t
}

// truncateTotals derives the total and the histogram in whole milliseconds from the exact ones.
func (t *RequestTimings) truncateTotals() {
	var whole wholeHistogram
	var below uint64
	for i, n := range t.RequestBuckets.Counters[:numBuckets-1] {
		below += n
		if bucketBound(i) >= time.Millisecond {
			whole.Msecs = append(whole.Msecs, bucketBound(i).Milliseconds())
			whole.Counters = append(whole.Counters, below)
		}
	}
	t.WholeRequestTotal = int64(t.RequestTotal)
	t.WholeRequestBuckets = whole
}

func (z *Zone) responseTimings() ResponseTimings {
	t := z.timings(responseLatency, &z.responses)
	return ResponseTimings{
		t.RequestTotal, t.WholeRequestTotal, t.Request, t.WholeRequest,
		t.RequestTimes, t.RequestBuckets, t.WholeRequestBuckets,
	}
}

func (z *Zone) status() zoneStatus {
	s := zoneStatus{Active: z.conns.Load(), Accepted: z.accepted.Load(), Refused: z.refused.Load()}
	s.Requests = z.Requests()
	s.Handled = s.Accepted
	s.In = z.sum(inIndex)
	s.Out = z.sum(outIndex)
	s.Responses = map[string]uint64{"1xx": 0, "2xx": 0, "3xx": 0, "4xx": 0, "5xx": 0}
	for c := range NumClasses {
		n := z.sum(int(c))
		s.Responses[vtsClass[c]] += n
		s.Responses[c.String()] = n
	}
	s.RequestTimings = z.timings(requestLatency, &z.requests)
	return s
}

// Status returns a snapshot of all zones. describe returns the state of an upstream and may be nil.
func (s *Set) Status(host, version string, describe func(addr string) Peer) Status {
	// The maps are never nil, since readers expect {} rather than null.
	r := Status{
		HostName: host, NginxVersion: version, ModuleVersion: version,
		LoadMsec: s.started.UnixMilli(), NowMsec: time.Now().UnixMilli(),
		SharedZones: map[string]sharedZone{}, ServerZones: map[string]zoneStatus{},
		FilterZones:   map[string]map[string]zoneStatus{},
		UpstreamZones: map[string][]peerStatus{}, CacheZones: map[string]cacheStatus{},
	}

	// Work on copies of the lists, so that no lock is held while counters are read or describe runs, and a report
	// holds up no request. The zones are therefore not from one instant.
	for _, g := range s.listGroups() {
		zones := g.list()
		r.SharedZones[g.key] = sharedZone{s.limit, len(zones), g.dropped.Load()}
		for _, z := range zones {
			switch g.kind {
			case Servers:
				r.ServerZones[z.name] = z.status()
				r.Connections.add(z)
			case Filters:
				if r.FilterZones[g.name] == nil {
					r.FilterZones[g.name] = map[string]zoneStatus{}
				}
				r.FilterZones[g.name][z.name] = z.status()
			case Upstreams:
				p := peerStatus{Server: z.name, zoneStatus: z.status(), ResponseTimings: z.responseTimings()}
				if describe != nil {
					p.Peer = describe(z.name)
				}
				r.UpstreamZones[g.name] = append(r.UpstreamZones[g.name], p)
			}
		}
	}
	r.ServerZones[Sum] = sumZones(r.ServerZones, r.Connections)

	// Unlike the metrics, this includes the counts that were restored from disk.
	for _, z := range s.listCaches() {
		n := z.stats()
		c := cacheStatus{Responses: map[string]uint64{}}
		limit, used := z.size()
		c.MaxSize = cacheAmount(limit)
		c.UsedSize = cacheAmount(used)
		c.In = n[CacheIn]
		c.Out = n[CacheOut]
		for status := range NumCacheStatuses {
			c.Responses[status.String()] = n[status]
		}
		r.CacheZones[z.name] = c
	}
	return r
}

func (c *connectionCounts) add(z *Zone) {
	c.Requests += z.Requests()
	if !z.hasListener() {
		return
	}
	c.Active += z.conns.Load()
	c.Waiting = c.Active // connections are multiplexed, so reading and writing do not apply
	c.Accepted += z.accepted.Load()
	c.Handled = c.Accepted
	c.Refused += z.refused.Load()
}

// HTTPClass returns the HTTP status class, such as "2xx", that c is reported as.
func (c Class) HTTPClass() string { return vtsClass[c] }

// Sum is the name of the total of all server zones in a [Status]. It is not exported as a metric,
// since PromQL can aggregate.
const Sum = "*"

// sumZones adds up snapshots rather than live counters, so that the total matches its parts.
func sumZones(all map[string]zoneStatus, conns connectionCounts) zoneStatus {
	type sample struct {
		at   int64
		took time.Duration
	}

	// Moving averages cannot be added. Instead, the samples of all zones go through the ring of a scratch zone in
	// time order, which keeps the newest, and the usual code computes the rest. Ties are broken to be independent
	// of map order.
	var samples []sample
	sum := new(Zone)
	for _, z := range all {
		for i, at := range z.RequestTimes.Times {
			samples = append(samples, sample{at, time.Duration(math.Round(z.RequestTimes.Msecs[i] * 1e6))})
		}
	}
	order := func(a, b sample) int { return cmp.Or(cmp.Compare(a.at, b.at), cmp.Compare(a.took, b.took)) }
	slices.SortFunc(samples, order)
	for _, x := range samples {
		sum.requests.add(x.took, x.at)
	}
	s := sum.status()

	// Some zones count the same connections again, so these come from conns, which has each once.
	s.Active = conns.Active
	s.Accepted = conns.Accepted
	s.Handled = conns.Handled
	s.Refused = conns.Refused
	for _, z := range all {
		s.Requests += z.Requests
		s.In += z.In
		s.Out += z.Out
		s.RequestTotal += z.RequestTotal
		for class, n := range z.Responses {
			s.Responses[class] += n
		}
		for i, n := range z.RequestBuckets.Counters {
			s.RequestBuckets.Counters[i] += n
		}
	}
	s.RequestTotal = math.Round(s.RequestTotal*1000) / 1000 // independent of map order
	s.truncateTotals()                                      // last, or each zone's fractions would be lost
	return s
}
