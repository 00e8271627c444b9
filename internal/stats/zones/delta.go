package zones

import (
	"maps"
	"slices"
)

// Delta is a message of /status/stream. The first contains all zones, and later ones contain only
// the zones that changed.
type Delta struct {
	Seq     uint64 `json:"seq"`
	Status  Status `json:"status"`
	Removed []Name `json:"removed,omitempty"` // deleted or evicted since the previous message
}

// Name identifies a zone.
type Name struct {
	Group string `json:"group"`
	Zone  string `json:"zone"`
}

// NewDelta returns the changes from before to now, with sequence number seq.
func NewDelta(seq uint64, before, now *Status) Delta {
	present := now.removableZones()
	names := slices.Collect(maps.Keys(before.removableZones()))
	removed := slices.DeleteFunc(names, func(n Name) bool { return present[n] })
	return Delta{seq, now.changedSince(before), removed}
}

// removableZones returns the names of all zones except caches, which are never removed.
func (s *Status) removableZones() map[Name]bool {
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

// changedSince returns s without the zones that are unchanged from before.
func (s Status) changedSince(before *Status) Status {
	// The caller keeps the full status as the base of the next delta, so its maps must not be modified.
	s.ServerZones = maps.Clone(s.ServerZones)
	s.FilterZones = maps.Clone(s.FilterZones)
	s.UpstreamZones = maps.Clone(s.UpstreamZones)
	maps.DeleteFunc(s.ServerZones, func(name string, z zoneStatus) bool { return before.ServerZones[name].equal(&z) })
	for group, zones := range s.FilterZones {
		zones = maps.Clone(zones)
		old := before.FilterZones[group]
		maps.DeleteFunc(zones, func(name string, z zoneStatus) bool { return old[name].equal(&z) })
		s.FilterZones[group] = zones
	}
	for group, peers := range s.UpstreamZones {
		changed := []peerStatus{}
		for i := range peers {
			old := before.UpstreamZones[group]
			if i >= len(old) || old[i].Server != peers[i].Server ||
				!old[i].equal(&peers[i].zoneStatus) || old[i].Peer != peers[i].Peer {
				changed = append(changed, peers[i])
			}
		}
		s.UpstreamZones[group] = changed
	}
	return s
}

func (z zoneStatus) equal(o *zoneStatus) bool {
	return z.RequestBuckets.Counters != nil && z.Requests == o.Requests && z.Active == o.Active &&
		z.Accepted == o.Accepted && z.Refused == o.Refused && z.In == o.In && z.Out == o.Out
}

// Select keeps only the zones matching group and zone, as in [Set.Control]. It modifies the maps of
// s in place.
func (s Status) Select(group, zone string) Status {
	matches := func(kind, name, z string) bool {
		return (group == "*" || group == kind || name != "" && group == kind+"@"+name) && (zone == "*" || zone == z)
	}
	maps.DeleteFunc(s.ServerZones, func(name string, _ zoneStatus) bool { return !matches(Servers, "", name) })
	maps.DeleteFunc(s.CacheZones, func(name string, _ cacheStatus) bool { return !matches(Caches, "", name) })
	for g, zones := range s.FilterZones {
		maps.DeleteFunc(zones, func(name string, _ zoneStatus) bool { return !matches(Filters, g, name) })
	}
	for g, peers := range s.UpstreamZones {
		s.UpstreamZones[g] = slices.DeleteFunc(peers, func(p peerStatus) bool {
			return !matches(Upstreams, g, p.Server)
		})
	}
	return s
}
