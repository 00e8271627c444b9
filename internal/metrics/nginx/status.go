package nginx

import "github.com/benchfs/benchfs/internal/stats/zones"

// Status is the JSON document of nginx-module-vts, without the fields that an access log cannot tell:
// nginx's version, its connections, and the configuration of upstream servers.
type Status struct {
	HostName      string                     `json:"hostName"`
	ModuleVersion string                     `json:"moduleVersion"`
	LoadMsec      int64                      `json:"loadMsec"`
	NowMsec       int64                      `json:"nowMsec"`
	Connections   map[string]uint64          `json:"connections"`
	ServerZones   map[string]serverStatus    `json:"serverZones"`
	UpstreamZones map[string][]backendStatus `json:"upstreamZones"`
	CacheZones    map[string]cacheStatus     `json:"cacheZones"`
}

type serverStatus struct {
	Requests uint64 `json:"requestCounter"`
	zones.Traffic
	zones.RequestTimings
}

type backendStatus struct {
	Server   string `json:"server"`
	Requests uint64 `json:"requestCounter"`
	zones.Traffic
	zones.ResponseTimings
	Up *bool `json:"up,omitempty"`
}

type cacheStatus struct {
	MaxSize  int64  `json:"maxSize,omitempty"`
	UsedSize *int64 `json:"usedSize,omitempty"`
	zones.Traffic
}

// Status returns a snapshot of all zones. version is that of this program.
func (n *Receiver) Status(version string) Status {
	// The general document has zeros for what a log cannot reveal, and BenchFS' own outcome classes. Readers would
	// take them for facts about nginx, so only the known fields are copied.
	all := n.Set.Status("nginx", version, nil)
	s := Status{
		HostName: all.HostName, ModuleVersion: version, LoadMsec: all.LoadMsec, NowMsec: all.NowMsec,
		Connections: map[string]uint64{"requests": all.Connections.Requests},
		ServerZones: map[string]serverStatus{}, UpstreamZones: map[string][]backendStatus{},
		CacheZones: map[string]cacheStatus{},
	}
	for name, z := range all.ServerZones {
		s.ServerZones[name] = serverStatus{z.Requests, keepLoggedClasses(z.Traffic), z.RequestTimings}
	}
	for group, peers := range all.UpstreamZones {
		for _, p := range peers {
			up := n.backends.isUp(p.Server)
			b := backendStatus{p.Server, p.Requests, keepLoggedClasses(p.Traffic), p.ResponseTimings, up}
			s.UpstreamZones[group] = append(s.UpstreamZones[group], b)
		}
	}

	// nginx logs "scarce" as a miss, and no sizes at all. Those come from the meters of the configured caches.
	for name, z := range all.CacheZones {
		delete(z.Responses, zones.Scarce.String())
		s.CacheZones[name] = cacheStatus{Traffic: z.Traffic}
	}
	for _, c := range n.caches {
		// This replaces the entry from above, and so carries its traffic over.
		s.CacheZones[c.Zone] = cacheStatus{c.MaxBytes, c.used.Load(), s.CacheZones[c.Zone].Traffic}
	}
	return s
}

func keepLoggedClasses(t zones.Traffic) zones.Traffic {
	responses := map[string]uint64{}
	for _, class := range loggedClasses {
		responses[class.HTTPClass()] = t.Responses[class.HTTPClass()]
	}
	t.Responses = responses
	return t
}
