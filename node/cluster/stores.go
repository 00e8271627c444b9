package cluster

import (
	"cmp"
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

// storeNode is what the choice of metrics stores depends on.
type storeNode struct {
	placement.Node
	up      bool
	retired bool // all its targets are decommissioning or out
	domain  string
	report  wire.StoreReport
}

func (n storeNode) isEligible() bool { return !n.NoStore && !n.retired }
func (n storeNode) isWorking() bool  { return n.up && !n.report.Failed }

// storePlanner computes the next list of metrics stores. See docs/decisions/0025-metrics-replicas.md.
type storePlanner struct {
	placement.Stores
	nodes map[placement.NodeID]storeNode
}

func newStorePlanner(m *placement.Map, health func(placement.NodeID) (nodeHealth, bool)) *storePlanner {
	p := &storePlanner{Stores: m.Stores, nodes: map[placement.NodeID]storeNode{}}
	p.Members = slices.Clone(p.Members)
	hasTarget := map[placement.NodeID]bool{}
	inService := map[placement.NodeID]bool{}
	domains := map[placement.NodeID]string{}
	for _, t := range m.Targets {
		hasTarget[t.Node] = true
		domains[t.Node] = t.Domain
		inService[t.Node] = inService[t.Node] || t.State != placement.Out && t.OnlineState() == placement.Up
	}
	for _, n := range m.Nodes {
		h, up := health(n.ID)
		p.nodes[n.ID] = storeNode{
			Node: n, up: up, retired: hasTarget[n.ID] && !inService[n.ID], domain: domains[n.ID], report: h.store,
		}
	}
	return p
}

// updateStores keeps metrics.replicas nodes in the role of metrics store.
func (c *Controller) updateStores(ctx context.Context, d *failureDetector) error {
	m := c.cfg.Meta.Map()
	// A store may have stopped replicating some time before its failure was detected.
	next := newStorePlanner(m, d.health).plan(c.cfg.StoreReplicas(), time.Now().Add(-d.downAfter()-time.Minute))
	if c.cfg.StoreReplicas() == 0 { // nothing can be handed over; the former stores keep their data
		next = placement.Stores{Version: m.Stores.Version + 1}
	}
	if slices.Equal(next.Members, m.Stores.Members) {
		return nil
	}
	c.cfg.Log.Info("the metrics stores have changed", zap.Any("stores", next.Members))
	return c.cfg.Meta.Submit(ctx, &command.SetStores{After: m.Stores.Version, Stores: next})
}

// plan returns the next list. A store found to be down lacks the samples since behind.
func (p *storePlanner) plan(replicas int, behind time.Time) placement.Stores {
	before := slices.Clone(p.Members)
	p.markComplete(before)
	p.Members = slices.DeleteFunc(p.Members, func(s placement.Store) bool {
		_, inCluster := p.nodes[s.Node]
		return !inCluster || s.Leaving && p.isHandedOver(s, before)
	})
	p.markBehind(behind)
	p.choose(replicas)
	if !slices.Equal(before, p.Members) {
		p.ID = cmp.Or(p.ID, rand.Uint64()|1)
		p.Version++
	}
	return p.Stores
}

// hasCopied reports whether one store has copied another since the last change of the list.
func (p *storePlanner) hasCopied(to, from placement.NodeID) bool {
	r := p.nodes[to].report
	return r.Version == p.Version && (to == from || slices.Contains(r.Copied, from))
}

// markComplete marks the stores that have copied a complete one or, if there is none, all others.
func (p *storePlanner) markComplete(before []placement.Store) {
	noneComplete := !slices.ContainsFunc(before, func(s placement.Store) bool { return s.Complete })
	for i, s := range p.Members {
		copiedComplete := false
		copiedAll := true
		for _, from := range before {
			copied := p.hasCopied(s.Node, from.Node)
			copiedComplete = copiedComplete || copied && from.Complete
			copiedAll = copiedAll && copied
		}

		// A node that is out of service may still report copies. markBehind would mark its store again at once, with a
		// later time, and so each report would change the cluster map.
		if !s.Leaving && p.nodes[s.Node].isWorking() && (copiedComplete || noneComplete && copiedAll) {
			p.Members[i].Complete = true
			p.Members[i].Behind = 0
		}
	}
}

// isHandedOver reports whether the remaining stores have copied a leaving one. Those that have failed
// will copy from the others when they return.
func (p *storePlanner) isHandedOver(leaving placement.Store, members []placement.Store) bool {
	copies := 0
	for _, s := range members {
		if s.Leaving || !p.nodes[s.Node].isWorking() {
			continue
		}
		if !p.hasCopied(s.Node, leaving.Node) {
			return false
		}
		copies++
	}
	return copies > 0
}

// markBehind marks the stores that miss writes. The last complete store stays complete.
func (p *storePlanner) markBehind(since time.Time) {
	isSource := func(s placement.Store) bool { return s.Complete && !s.Leaving && p.nodes[s.Node].isWorking() }
	if !slices.ContainsFunc(p.Members, isSource) {
		return
	}
	for i, s := range p.Members {
		if s.Complete && (s.Leaving || !p.nodes[s.Node].isWorking()) {
			p.Members[i].Complete = false
			p.Members[i].Behind = max(since.UnixMilli(), 1)
		}
	}
}

// choose adds stores and marks others as leaving.
func (p *storePlanner) choose(replicas int) {
	chosen := p.pickNodes(replicas)
	for i, s := range p.Members {
		// Without a successor, a retired node continues to take writes.
		p.Members[i].Leaving = !slices.Contains(chosen, s.Node) && (len(chosen) > 0 || p.nodes[s.Node].NoStore)
	}
	added := placement.Store{Since: p.Version + 1}
	if p.ID != 0 {
		// Unless these are the cluster's first stores, a new one lacks the whole history. 1 is the earliest time,
		// since 0 means that nothing is missing.
		added.Behind = 1
	}

	// A node with metrics that the map does not know of is added even if it is not chosen. It is then leaving, so
	// the others copy its history.
	for id, n := range p.nodes {
		_, isMember := p.Member(id)
		if isChosen := slices.Contains(chosen, id); !isMember && (isChosen || n.up && n.report.Unclaimed) {
			added.Node = id
			added.Leaving = !isChosen
			p.Members = append(p.Members, added)
		}
	}
	slices.SortFunc(p.Members, func(a, b placement.Store) int { return cmp.Compare(a.Node, b.Node) })
}

// pickNodes returns the nodes that should take writes: all pinned ones, and others up to replicas.
func (p *storePlanner) pickNodes(replicas int) (chosen []placement.NodeID) {
	var candidates []storeNode
	for id, n := range p.nodes {
		if s, isMember := p.Member(id); n.isEligible() && (n.up || isMember && !s.Leaving) {
			candidates = append(candidates, n)
		}
	}
	for len(candidates) > 0 {
		best := slices.MinFunc(candidates, func(a, b storeNode) int {
			return cmp.Or(slices.Compare(p.rank(a, chosen), p.rank(b, chosen)), cmp.Compare(a.ID, b.ID))
		})
		if len(chosen) >= replicas && !best.PinStore {
			break
		}
		chosen = append(chosen, best.ID)
		candidates = slices.DeleteFunc(candidates, func(n storeNode) bool { return n.ID == best.ID })
	}
	return chosen
}

// rank orders candidates, lowest first. Current stores precede others, so the choice is stable.
func (p *storePlanner) rank(n storeNode, chosen []placement.NodeID) (rank []int) {
	s, isMember := p.Member(n.ID)
	inDomain := func(id placement.NodeID) bool { return p.nodes[id].domain == n.domain }
	sharesDomain := slices.ContainsFunc(chosen, inDomain)
	sharesHost := slices.ContainsFunc(chosen, func(id placement.NodeID) bool {
		return p.nodes[id].Host.Machine() == n.Host.Machine()
	})
	criteria := []bool{n.PinStore, isMember && !s.Leaving, s.Complete, isMember, !sharesDomain, !sharesHost}
	for _, preferred := range criteria {
		rank = append(rank, 1)
		if preferred {
			rank[len(rank)-1] = 0
		}
	}
	return rank
}

// holdsOnlyHistory reports whether removing a live node would lose metrics. That is so if its store has samples
// that the others are not taking, or if it is complete and no other working store is.
func (p *storePlanner) holdsOnlyHistory(id placement.NodeID) bool {
	s, _ := p.Member(id)
	if n := p.nodes[id]; n.up && (n.report.Unreplicated || s.Leaving && p.describeHandover(id).Problem != "") {
		return true
	}
	return s.Complete && p.nodes[id].up && !slices.ContainsFunc(p.Members, func(s placement.Store) bool {
		return s.Node != id && s.Complete && p.nodes[s.Node].isWorking()
	})
}

// describe returns the status of the store on a node, or the zero value if it has none.
func (p *storePlanner) describe(id placement.NodeID) wire.StoreStatus {
	s, isMember := p.Member(id)
	n := p.nodes[id]
	switch {
	case !isMember:
		return wire.StoreStatus{}
	case s.Leaving || n.retired:
		return p.describeHandover(id)
	case s.Complete && n.report.Unreplicated:
		return wire.StoreStatus{State: wire.StoreComplete, Problem: "no other store is taking its writes"}
	case s.Complete:
		return wire.StoreStatus{State: wire.StoreComplete, Problem: n.report.Problem}
	}
	return wire.StoreStatus{
		State: wire.StoreIncomplete, Done: n.report.Done, Total: n.report.Total, Problem: n.report.Problem,
	}
}

func (p *storePlanner) describeHandover(id placement.NodeID) wire.StoreStatus {
	status := wire.StoreStatus{State: wire.StoreLeaving}
	successors := 0
	for _, s := range p.Members {
		n := p.nodes[s.Node]
		if s.Leaving || !n.isEligible() || !n.isWorking() {
			continue
		}
		successors++
		status.Done += n.report.Done
		status.Total += n.report.Total
		if n.report.Problem != "" && !p.hasCopied(s.Node, id) {
			status.Problem = "node " + string(s.Node) + ": " + n.report.Problem
		}
	}
	if successors == 0 {
		status.Problem = "no other node that is up can run a metrics store"
	}
	return status
}
