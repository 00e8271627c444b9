package monitor

import (
	"cmp"
	"slices"

	"github.com/benchfs/benchfs/internal/metrics/store"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/stats/push"
)

const writePath = "/api/v1/write"

// storeMember is a metrics store and its base URL.
type storeMember struct {
	placement.Store
	url string
}

// listStores returns the stores of m in an order that is specific to key, and as stable as possible.
func (p *pipeline) listStores(m *placement.Map, key string) (all []storeMember) {
	var ids []string
	for _, s := range m.Stores.Members {
		ids = append(ids, string(s.Node))
	}
	for _, id := range push.ChooseStores(key, ids, len(ids)) {
		if n, ok := m.Node(placement.NodeID(id)); ok {
			s, _ := m.Stores.Member(n.ID)
			all = append(all, storeMember{s, p.cfg.Credentials.URL(n.HTTPAddr)})
		}
	}
	return all
}

// topology returns the stores, as this node's store sees them. Equal maps give equal results.
func (p *pipeline) topology(m *placement.Map, hasLeader bool) store.Topology {
	// The map may be arbitrarily old. If the store was released meanwhile, a write accepted now would be deleted
	// with the rest of its content.
	if !p.replica.hasJoined(m) {
		return store.Topology{Unjoined: true, ReadOnly: true}
	}
	self, isMember := m.Stores.Member(p.cfg.Self.ID)
	t := store.Topology{Version: m.Stores.Version, ReadOnly: !isMember || self.Leaving}
	t.Complete = self.Complete
	t.Behind = self.Behind

	// Without a leader, this node may be partitioned, and would not learn that its store has missed writes.
	t.Current = t.Complete && !t.ReadOnly && hasLeader

	// The fixed key gives every node the same order, so that all agree on the evaluators and on the first of them.
	for _, s := range p.listStores(m, "rules") {
		if s.Node == self.Node {
			s.url = ""
		} else {
			// A leaving store still has samples to read, but takes no writes.
			t.Peers = append(t.Peers, s.url)
			if s.Leaving {
				t.Leaving = append(t.Leaving, s.url)
			} else {
				t.Replicas = append(t.Replicas, s.url+writePath)
			}
		}

		// With three evaluators, one is left to raise the alert when two are down.
		if !s.Leaving && len(t.RuleStores) < 3 {
			t.RuleStores = append(t.RuleStores, s.url)
		}
	}
	return t
}

// pushURLs returns the write URLs for this node's own series.
func (p *pipeline) pushURLs() (urls []string) {
	if p.external != nil {
		return []string{p.external.WriteURL()}
	}
	for _, s := range p.listStores(p.cfg.Meta.Map(), string(p.cfg.Self.ID)) {
		if !s.Leaving {
			urls = append(urls, s.url+writePath)
		}
	}
	return urls
}

// routeRequest returns the stores to try for a client's request, best first. The local one has no URL. Complete
// stores come first. Unlike a new store, they are known to all other stores, so a query anywhere sees a write to
// them at once.
func (p *pipeline) routeRequest(proxied bool) []storeMember {
	m := p.cfg.Meta.Map()
	self := p.cfg.Self.ID
	all := slices.DeleteFunc(p.listStores(m, string(self)), func(s storeMember) bool { return s.Node == self })
	if p.replica.runsStore() {
		s, isMember := m.Stores.Member(self)
		s.Node = self

		// These fields of the copy only decide its rank. A store that is not in a current map refuses writes, as a
		// leaving one does.
		s.Leaving = s.Leaving || !isMember || !p.replica.hasJoined(m)

		// The local store yields to the complete ones while it restarts or replays. It does not yield if another
		// node has sent the request here, or the request could bounce back.
		s.Complete = proxied || s.Complete && p.store.Err() == nil && !p.replica.replaying.Load()
		all = slices.Insert(all, 0, storeMember{Store: s})
	}
	rank := func(s storeMember) int {
		if s.Leaving {
			return 2
		} else if !s.Complete {
			return 1
		}
		return 0
	}

	// The sort is stable, so that within a rank the local store stays first, which saves a hop. The others keep
	// this node's own order, which spreads the nodes' requests over the stores.
	slices.SortStableFunc(all, func(a, b storeMember) int { return cmp.Compare(rank(a), rank(b)) })
	return all
}

// expectsStore reports whether a store may appear in a moment: this node has no current map yet, or some node is
// eligible to run one.
func (p *pipeline) expectsStore() bool {
	m := p.cfg.Meta.Map()
	return !p.replica.hasJoined(m) || slices.ContainsFunc(m.Nodes, func(n placement.Node) bool { return !n.NoStore })
}
