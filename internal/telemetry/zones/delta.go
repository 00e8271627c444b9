package zones

import (
	"maps"
	"slices"
)

// Delta is a message of the stream. The first one has everything, the others the zones that have counted since.
type Delta struct {
	Seq    uint64 `json:"seq"`
	Status Status `json:"status"`
	Gone   []Name `json:"gone,omitempty"` // deleted or dropped since
}

// Name says which zone is meant.
type Name struct {
	Group string `json:"group"`
	Zone  string `json:"zone"`
}

// NewDelta returns the changes from before to now, with sequence number seq.
func NewDelta(seq uint64, before, now *Status) Delta {
	there := now.names()
	gone := slices.DeleteFunc(slices.Collect(maps.Keys(before.names())), func(n Name) bool { return there[n] })
	return Delta{seq, now.since(before), gone}
}

// names returns the zones that can go.
func (s *Status) names() map[Name]bool {
	all := map[Name]bool{}
	for zone := range s.ServerZones {
		all[Name{Servers, zone}] = true
	}
	for group, zones := range s.FilterZones {
		for zone := range zones {
			all[Name{Filters + "@" + group, zone}] = true
		}
	}
	for group, peers := range s.UpstreamZones {
		for i := range peers {
			all[Name{Upstreams + "@" + group, peers[i].Server}] = true
		}
	}
	return all
}

// since returns s without the zones that are the same in before.
func (s Status) since(before *Status) Status {
	s.ServerZones, s.FilterZones, s.UpstreamZones = maps.Clone(s.ServerZones), maps.Clone(s.FilterZones), maps.Clone(s.UpstreamZones)
	maps.DeleteFunc(s.ServerZones, func(name string, z zoneStatus) bool { return before.ServerZones[name].same(&z) })
	for group, zones := range s.FilterZones {
		zones = maps.Clone(zones)
		maps.DeleteFunc(zones, func(name string, z zoneStatus) bool { return before.FilterZones[group][name].same(&z) })
		s.FilterZones[group] = zones
	}
	for group, peers := range s.UpstreamZones {
		changed := []peerStatus{}
		for i := range peers {
			old := before.UpstreamZones[group]
			if i >= len(old) || old[i].Server != peers[i].Server || !old[i].same(&peers[i].zoneStatus) || old[i].Peer != peers[i].Peer {
				changed = append(changed, peers[i])
			}
		}
		s.UpstreamZones[group] = changed
	}
	return s
}

func (z zoneStatus) same(o *zoneStatus) bool {
	return z.RequestBuckets.Counters != nil && z.Requests == o.Requests && z.Active == o.Active && z.Accepted == o.Accepted && z.Refused == o.Refused && z.In == o.In && z.Out == o.Out
}

// only leaves the zones that a control command names.
func (s Status) Select(group, zone string) Status {
	matches := func(kind, name, z string) bool {
		key := kind
		if name != "" {
			key += "@" + name
		}
		return (group == "*" || group == kind || group == key) && (zone == "*" || zone == z)
	}
	maps.DeleteFunc(s.ServerZones, func(name string, _ zoneStatus) bool { return !matches(Servers, "", name) })
	maps.DeleteFunc(s.CacheZones, func(name string, _ cacheStatus) bool { return !matches(Caches, "", name) })
	for g, zones := range s.FilterZones {
		maps.DeleteFunc(zones, func(name string, _ zoneStatus) bool { return !matches(Filters, g, name) })
	}
	for g, peers := range s.UpstreamZones {
		left := []peerStatus{}
		for _, p := range peers {
			if matches(Upstreams, g, p.Server) {
				left = append(left, p)
			}
		}
		s.UpstreamZones[g] = left
	}
	return s
}
