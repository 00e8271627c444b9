package zones

import (
	"time"
)

// The names below are those of nginx-module-vts, so that its dashboards can show a node. Times are in milliseconds.

// Status is a whole set as JSON.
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

type times struct {
	Times []int64   `json:"times"` // when
	Msecs []float64 `json:"msecs"`
}

type histogram struct {
	Msecs    []float64 `json:"msecs"` // upper bounds; the last counter also has all above
	Counters []uint64  `json:"counters"`
}

type zoneStatus struct {
	Requests       uint64            `json:"requestCounter"`
	In             uint64            `json:"inBytes"`
	Out            uint64            `json:"outBytes"`
	Responses      map[string]uint64 `json:"responses"`
	RequestTotal   float64           `json:"requestMsecCounter"`
	Request        float64           `json:"requestMsec"` // weighted mean of the last minute
	RequestTimes   times             `json:"requestMsecs"`
	RequestBuckets histogram         `json:"requestBuckets"`
	Active         int64             `json:"active"` // connections
	Accepted       uint64            `json:"accepted"`
	Handled        uint64            `json:"handled"` // the same: who is refused does not count as accepted
	Refused        uint64            `json:"refused"`
}

type peerStatus struct {
	Server string `json:"server"`
	zoneStatus
	ResponseTotal   float64   `json:"responseMsecCounter"`
	Response        float64   `json:"responseMsec"`
	ResponseTimes   times     `json:"responseMsecs"`
	ResponseBuckets histogram `json:"responseBuckets"`
	Peer
}

// Peer is what is known of a node that this one calls, besides the calls.
type Peer struct {
	Node        string  `json:"node,omitempty"`
	Weight      int     `json:"weight"`
	MaxFails    int     `json:"maxFails"`    // heartbeats in a row
	FailTimeout float64 `json:"failTimeout"` // seconds of silence after which it counts as down
	Backup      bool    `json:"backup"`      // it has the metadata, and no vote until another one loses its
	Down        bool    `json:"down"`        // by an operator
	Up          bool    `json:"up"`          // as measured
}

type cacheStatus struct {
	MaxSize   int64             `json:"maxSize"`
	UsedSize  int64             `json:"usedSize"`
	In        uint64            `json:"inBytes"`
	Out       uint64            `json:"outBytes"`
	Responses map[string]uint64 `json:"responses"`
}

// vtsClass has the classes of HTTP that readers of vts know.
var vtsClass = [Classes]string{"2xx", "4xx", "4xx", "3xx", "5xx", "5xx"}

func msecs(d time.Duration) float64 { return float64(d.Microseconds()) / 1000 }

// timeStatus returns the times of requests, or of responses, of which last has the newest.
func (z *Zone) timeStatus(of func(*part) *timing, last *latest) (total, mean float64, newest times, b histogram) {
	sum, counts := z.times(of)
	now := time.Now().UnixMilli()
	newest = times{Times: []int64{}, Msecs: []float64{}}
	last.each(now, func(age int64, d time.Duration) {
		newest.Times = append(newest.Times, now-age)
		newest.Msecs = append(newest.Msecs, msecs(d))
	})
	for i, n := range counts {
		b.Msecs = append(b.Msecs, float64(bound(i))/1e6)
		b.Counters = append(b.Counters, n)
	}
	return msecs(sum), msecs(last.average(now)), newest, b
}

func (z *Zone) status() zoneStatus {
	s := zoneStatus{Requests: z.Requests(), Active: z.conns.Load(), Accepted: z.accepted.Load(), Refused: z.refused.Load(), Responses: map[string]uint64{"1xx": 0, "2xx": 0, "3xx": 0, "4xx": 0, "5xx": 0}}
	s.Handled = s.Accepted
	s.In, s.Out = z.bytes()
	for c := range Classes {
		n := z.class(c)
		s.Responses[vtsClass[c]] += n
		s.Responses[c.String()] = n
	}
	s.RequestTotal, s.Request, s.RequestTimes, s.RequestBuckets = z.timeStatus(request, &z.requests)
	return s
}

// Status returns all numbers. describe tells of a peer; it may be nil.
func (s *Set) Status(host, version string, describe func(addr string) Peer) Status {
	r := Status{
		HostName: host, NginxVersion: version, ModuleVersion: version, LoadMsec: s.begun.UnixMilli(), NowMsec: time.Now().UnixMilli(),
		SharedZones: map[string]sharedZone{}, ServerZones: map[string]zoneStatus{}, FilterZones: map[string]map[string]zoneStatus{},
		UpstreamZones: map[string][]peerStatus{}, CacheZones: map[string]cacheStatus{},
	}
	for _, g := range s.list("") {
		zones := g.list()
		r.SharedZones[g.key()] = sharedZone{s.most, len(zones), g.dropped.Load()}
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
				p.ResponseTotal, p.Response, p.ResponseTimes, p.ResponseBuckets = z.timeStatus(response, &z.answers)
				if describe != nil {
					p.Peer = describe(z.name)
				}
				r.UpstreamZones[g.name] = append(r.UpstreamZones[g.name], p)
			}
		}
	}
	r.ServerZones[Sum] = sumOf(r.ServerZones, r.Connections)
	for _, z := range s.cacheList() {
		n, c := z.numbers(), cacheStatus{Responses: map[string]uint64{}}
		c.MaxSize, c.UsedSize = z.size()
		c.In, c.Out = n[In], n[Out]
		for status := range Statuses {
			c.Responses[status.String()] = n[status]
		}
		r.CacheZones[z.name] = c
	}
	return r
}

func (c *connectionCounts) add(z *Zone) {
	c.Requests += z.Requests()
	if !z.listens() {
		return
	}
	c.Active += z.conns.Load()
	c.Waiting = c.Active // a connection carries many requests at once
	c.Accepted += z.accepted.Load()
	c.Handled = c.Accepted
	c.Refused += z.refused.Load()
}

// HTTPClass returns the HTTP status class, such as "2xx", that c is reported as.
func (c Class) HTTPClass() string { return vtsClass[c] }
