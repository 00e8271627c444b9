package zones

import (
	"context"
	"encoding/json"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/coder/websocket"
	"github.com/coder/websocket/wsjson"
)

const (
	streamEvery = time.Second
	streamSlow  = 5 * time.Second // a reader that takes longer is let go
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

// stream sends the zones by WebSocket as they change.
func (a *API) stream(w http.ResponseWriter, r *http.Request) {
	c, err := websocket.Accept(w, r, nil)
	if err != nil {
		return // Accept has answered
	}
	defer c.CloseNow()
	ctx := c.CloseRead(r.Context())
	tick := time.NewTicker(streamEvery)
	defer tick.Stop()
	before := Status{}
	for seq := uint64(1); ; seq++ {
		now := a.status()
		send, cancel := context.WithTimeout(ctx, streamSlow)
		there := now.names()
		gone := slices.DeleteFunc(slices.Collect(maps.Keys(before.names())), func(n Name) bool { return there[n] })
		err := wsjson.Write(send, c, Delta{seq, now.since(&before), gone})
		cancel()
		if err != nil {
			return
		}
		before = now
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
	}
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
func (s Status) only(group, zone string) Status {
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

// openConnection is a connection as JSON.
type openConnection struct {
	ID    uint64  `json:"id"`
	Route string  `json:"route"`
	Peer  string  `json:"peer"`
	Who   string  `json:"certificate,omitempty"`
	Secs  float64 `json:"duration_secs"`
	In    uint64  `json:"in_bytes"`
	Out   uint64  `json:"out_bytes"`
}

// connections tells what is open and what happened behind the event ?after=N, or with "Accept: text/event-stream" each event as it happens.
func (a *API) connections(w http.ResponseWriter, r *http.Request) {
	if r.Header.Get("Accept") == "text/event-stream" {
		a.follow(w, r)
		return
	}
	after, _ := strconv.ParseUint(r.URL.Query().Get("after"), 10, 64) // without one all of them
	events, open := a.Set.conns.list(after)
	routes, rates := a.Set.routes()
	answer := struct {
		Counts struct {
			connectionCounts
			ConnectionRates
			Routes map[string]RouteStatus `json:"by_route"`
		} `json:"statistics"`
		Open   []openConnection `json:"open"`
		Events []Event          `json:"events"`
	}{Open: []openConnection{}, Events: append([]Event{}, events...)}
	answer.Counts.connectionCounts = a.status().Connections
	answer.Counts.ConnectionRates, answer.Counts.Routes = rates, routes
	for _, c := range open {
		answer.Open = append(answer.Open, openConnection{c.id, c.route, c.peer, *c.who.Load(), time.Since(c.since).Seconds(), c.in.Load(), c.out.Load()})
	}
	reply(w, answer)
}

func (a *API) follow(w http.ResponseWriter, r *http.Request) {
	events, stop := a.Set.conns.Subscribe()
	defer stop()
	w.Header().Set("Content-Type", "text/event-stream")
	out := http.NewResponseController(w)
	for {
		if out.Flush() != nil {
			return
		}
		select {
		case e, ok := <-events:
			if !ok {
				return
			}
			text, _ := json.Marshal(e) // it has nothing that cannot be
			if _, err := w.Write([]byte("data: " + string(text) + "\n\n")); err != nil {
				return
			}
		case <-r.Context().Done():
			return
		}
	}
}
