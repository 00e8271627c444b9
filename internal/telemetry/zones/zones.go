package zones

import (
	"cmp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// Kinds of groups.
const (
	Servers   = "server"   // what the node answers, by route
	Upstreams = "upstream" // whom it calls: "upstream@chains" and others, by peer
	Filters   = "filter"   // for whom it works: "filter@user" and others
	Caches    = "cache"
)

// Set has all zones of a node. A group's name is its kind, or "kind@name".
type Set struct {
	mu     sync.RWMutex
	groups map[string]*group
	caches []*cacheZone
	begun  time.Time
	most   int // zones in a group

	conns Connections
	slow  slowList
	looks looks

	byPeer sync.Map // *Connection by the address of its peer
}

// group is a set of zones that can be told apart by their names.
type group struct {
	mu      sync.RWMutex
	zones   map[string]*Zone
	most    int
	dropped atomic.Uint64 // zones forgotten for others
}

// New returns a set in which each group has up to most zones. Those that were not used for longest make room for new ones.
func New(most int) *Set {
	return &Set{groups: map[string]*group{}, begun: time.Now(), most: most}
}

// Zone returns a zone, and makes it when it is new.
// Whoever keeps it may go on counting when it was dropped or deleted: then it is there again.
func (s *Set) Zone(groupName, name string) *Zone {
	return s.group(groupName).zone(strings.ToValidUTF8(name, "\uFFFD"), nil) // a label has to be UTF-8, a directory's name has not
}

// Received returns the bytes that have come in for a zone. It makes none.
func (s *Set) Received(groupName, name string) (in uint64) {
	g := s.group(groupName)
	g.mu.RLock()
	defer g.mu.RUnlock()
	if z := g.zones[strings.ToValidUTF8(name, "\uFFFD")]; z != nil {
		in, _ = z.bytes()
	}
	return in
}

// zone returns the zone of a name. When there is none it is spare, or a new one.
func (g *group) zone(name string, spare *Zone) *Zone {
	g.mu.RLock()
	z := g.zones[name]
	g.mu.RUnlock()
	if z != nil {
		return z
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if z = g.zones[name]; z == nil {
		if len(g.zones) >= g.most {
			g.drop()
		}
		if z = spare; z == nil {
			z = &Zone{group: g, name: strings.Clone(name), made: time.Now()}
		}
		z.gone.Store(false)
		z.used.Store(time.Now().UnixMilli())
		g.zones[z.name] = z
	}
	return z
}

// drop forgets the zone that was not used for longest. g.mu is held.
func (g *group) drop() {
	var oldest *Zone
	for _, z := range g.zones {
		if oldest == nil || z.lastUsed() < oldest.used.Load() {
			oldest = z
		}
	}
	g.forget(oldest)
	g.dropped.Add(1)
}

// forget takes a zone out. g.mu is held.
func (g *group) forget(z *Zone) {
	if g.zones[z.name] == z {
		delete(g.zones, z.name)
		z.gone.Store(true)
		z.reset()
	}
}

// maxGroups bounds what others can have counted with names of their own. Further groups count as one.
const maxGroups = 200

func (s *Set) group(name string) *group {
	s.mu.RLock()
	g := s.groups[name]
	s.mu.RUnlock()
	if g != nil {
		return g
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if kind, _, _ := strings.Cut(name, "@"); len(s.groups) >= maxGroups && s.groups[name] == nil {
		name = kind + "@others"
	}
	if g = s.groups[name]; g == nil {
		g = &group{most: s.most, zones: map[string]*Zone{}}
		s.groups[name] = g
	}
	return g
}

// named is a group with its name.
type named struct {
	kind, name string
	*group
}

// list returns the groups of a kind by name; "" is every kind.
func (s *Set) list(kind string) []named {
	s.mu.RLock()
	defer s.mu.RUnlock()
	var all []named
	for key, g := range s.groups {
		k, name, _ := strings.Cut(key, "@")
		if kind == "" || k == kind {
			all = append(all, named{k, name, g})
		}
	}
	slices.SortFunc(all, func(a, b named) int { return cmp.Or(cmp.Compare(a.kind, b.kind), cmp.Compare(a.name, b.name)) })
	return all
}

// key returns the name by which [Set.Zone] finds the group.
func (n named) key() string {
	if n.name == "" {
		return n.kind
	}
	return n.kind + "@" + n.name
}

// list returns the zones by name.
func (g *group) list() []*Zone {
	g.mu.RLock()
	defer g.mu.RUnlock()
	all := make([]*Zone, 0, len(g.zones))
	for _, z := range g.zones {
		all = append(all, z)
	}
	slices.SortFunc(all, func(a, b *Zone) int { return cmp.Compare(a.name, b.name) })
	return all
}

// Control counts zones anew ("reset") or forgets them ("delete"), and returns how many. group is "server", "upstream", "filter", "cache", "*", or one with a name;
// zone is a zone's name or "*". With idle only those are meant that were not used for so long.
func (s *Set) Control(cmd, group, zone string, idle time.Duration) int {
	before, n := time.Now().Add(-idle).UnixMilli(), 0
	for _, c := range s.cacheList() { // which stay, because what they describe does
		if (group == "*" || group == Caches) && (zone == "*" || zone == c.name) && idle == 0 {
			c.reset()
			n++
		}
	}
	for _, g := range s.list("") {
		if group != "*" && group != g.kind && group != g.key() {
			continue
		}
		for _, z := range g.list() {
			if zone != "*" && zone != z.name || idle > 0 && z.lastUsed() > before {
				continue
			}
			if n++; cmd == "reset" || z.conns.Load() > 0 { // open connections are counted there, and bounded
				z.reset()
				continue
			}
			g.mu.Lock()
			g.forget(z)
			g.mu.Unlock()
		}
	}
	return n
}
