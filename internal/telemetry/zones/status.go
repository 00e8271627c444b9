package zones

import (
	"time"
)

// JSON keys follow nginx-module-vts, for compatibility with its dashboards. Times are in
// milliseconds.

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
	Msecs []float64 `json:"msecs"`
}

type histogram struct {
	Msecs    []float64 `json:"msecs"` // upper bounds; the last bucket includes overflow
	Counters []uint64  `json:"counters"`
}

type zoneStatus struct {
	Requests       uint64            `json:"requestCounter"`
	In             uint64            `json:"inBytes"`
	Out            uint64            `json:"outBytes"`
	Responses      map[string]uint64 `json:"responses"`
	RequestTotal   float64           `json:"requestMsecCounter"`
	Request        float64           `json:"requestMsec"` // weighted mean over the last minute
	RequestTimes   latencySamples    `json:"requestMsecs"`
	RequestBuckets histogram         `json:"requestBuckets"`
	Active         int64             `json:"active"` // connections
	Accepted       uint64            `json:"accepted"`
	Handled        uint64            `json:"handled"` // equals Accepted, which excludes refused connections
	Refused        uint64            `json:"refused"`
}

type peerStatus struct {
	Server string `json:"server"`
	zoneStatus
	ResponseTotal   float64        `json:"responseMsecCounter"`
	Response        float64        `json:"responseMsec"`
	ResponseTimes   latencySamples `json:"responseMsecs"`
	ResponseBuckets histogram      `json:"responseBuckets"`
	Peer
}

// Peer is the configuration and health of an upstream node.
type Peer struct {
	Node        string  `json:"node,omitempty"`
	Weight      int     `json:"weight"`
	MaxFails    int     `json:"maxFails"`    // consecutive missed heartbeats
	FailTimeout float64 `json:"failTimeout"` // seconds without a heartbeat before it is down
	Backup      bool    `json:"backup"`      // Raft non-voter, promoted when a voter is lost
	Down        bool    `json:"down"`        // administratively down
	Up          bool    `json:"up"`          // observed health
}

type cacheStatus struct {
	MaxSize   int64             `json:"maxSize"`
	UsedSize  int64             `json:"usedSize"`
	In        uint64            `json:"inBytes"`
	Out       uint64            `json:"outBytes"`
	Responses map[string]uint64 `json:"responses"`
}

// vtsClass maps each class to the HTTP status class that vts consumers expect.
var vtsClass = [NumClasses]string{"2xx", "4xx", "4xx", "3xx", "5xx", "5xx"}

func msecs(d time.Duration) float64 { return float64(d.Microseconds()) / 1000 }

// latencyStatus summarizes the request or response latencies. last holds the matching samples.
func (z *Zone) latencyStatus(field func(*shard) *latencyHistogram, last *sampleRing) (total, mean float64, newest latencySamples, b histogram) {
	sum, counts := z.sumLatencies(field)
	now := time.Now().UnixMilli()
	newest = latencySamples{Times: []int64{}, Msecs: []float64{}}
	last.each(now, func(age int64, d time.Duration) {
		newest.Times = append(newest.Times, now-age)
		newest.Msecs = append(newest.Msecs, msecs(d))
	})
	for i, n := range counts {
		b.Msecs = append(b.Msecs, float64(bucketBound(i))/1e6)
		b.Counters = append(b.Counters, n)
	}
	return msecs(sum), msecs(last.average(now)), newest, b
}

func (z *Zone) status() zoneStatus {
	s := zoneStatus{Requests: z.Requests(), Active: z.conns.Load(), Accepted: z.accepted.Load(), Refused: z.refused.Load(), Responses: map[string]uint64{"1xx": 0, "2xx": 0, "3xx": 0, "4xx": 0, "5xx": 0}}
	s.Handled = s.Accepted
	s.In, s.Out = z.bytes()
	for c := range NumClasses {
		n := z.requestsByClass(c)
		s.Responses[vtsClass[c]] += n
		s.Responses[c.String()] = n
	}
	s.RequestTotal, s.Request, s.RequestTimes, s.RequestBuckets = z.latencyStatus(requestLatency, &z.requests)
	return s
}

// Status returns a snapshot of all zones. describe returns the state of an upstream and may be nil.
func (s *Set) Status(host, version string, describe func(addr string) Peer) Status {
	r := Status{
		HostName: host, NginxVersion: version, ModuleVersion: version, LoadMsec: s.started.UnixMilli(), NowMsec: time.Now().UnixMilli(),
		SharedZones: map[string]sharedZone{}, ServerZones: map[string]zoneStatus{}, FilterZones: map[string]map[string]zoneStatus{},
		UpstreamZones: map[string][]peerStatus{}, CacheZones: map[string]cacheStatus{},
	}
	for _, g := range s.listGroups("") {
		zones := g.list()
		r.SharedZones[g.key()] = sharedZone{s.limit, len(zones), g.dropped.Load()}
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
				p := peerStatus{Server: z.name, zoneStatus: z.status(), Peer: Peer{Up: !z.failing.Load()}}
				p.ResponseTotal, p.Response, p.ResponseTimes, p.ResponseBuckets = z.latencyStatus(responseLatency, &z.responses)
				if describe != nil {
					p.Peer = describe(z.name)
				}
				r.UpstreamZones[g.name] = append(r.UpstreamZones[g.name], p)
			}
		}
	}
	r.ServerZones[Sum] = sumZones(r.ServerZones, r.Connections)
	for _, z := range s.listCaches() {
		n, c := z.stats(), cacheStatus{Responses: map[string]uint64{}}
		c.MaxSize, c.UsedSize = z.size()
		c.In, c.Out = n[CacheIn], n[CacheOut]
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
