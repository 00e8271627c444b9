package monitor

import (
	"context"
	"fmt"
	"net/http"

	"github.com/benchfs/benchfs/internal/metrics/nameserver"
	"github.com/benchfs/benchfs/internal/metrics/zoneshttp"
)

// openDNS binds the name server's ports, if it is configured.
func (m *Monitor) openDNS(ctx context.Context) (err error) {
	if m.cfg.DNS.Addr == "" {
		return nil
	}
	m.dns, err = nameserver.Open(ctx, nameserver.Config{
		Addr: m.cfg.DNS.Addr, Domain: m.cfg.DNS.Domain, Cluster: m.healthyNodes, MaxConns: m.cfg.MaxDNSConns,
		Zones: m.cfg.Zones, Registerer: m.cfg.Registry, Log: m.cfg.Log.Named("dns"),
	})
	if err != nil {
		return fmt.Errorf("listen on dns.addr: %w", err)
	}
	return nil
}

// healthyNodes returns the nodes that have a serving target or no targets at all, or nil before
// this node is ready. Without a leader, it uses the last known map.
func (m *Monitor) healthyNodes() *nameserver.Cluster {
	// Until the node is ready, its map may be arbitrarily old. Returning nil makes resolvers try another node.
	select {
	case <-m.cfg.Ready:
	default:
		return nil
	}
	leader, _ := m.cfg.Meta.Leader()
	cmap := m.cfg.Meta.Map()
	c := &nameserver.Cluster{ID: m.cfg.Meta.ClusterID(), Self: string(m.cfg.Self.ID), Leader: string(leader)}

	// The map records the health of targets, not of nodes, and every node has it without asking the leader. A node
	// without targets cannot be judged that way, and is assumed to be up.
	for _, node := range cmap.Nodes {
		targets := 0
		serving := 0
		weight := 0
		for _, t := range cmap.Targets {
			if t.Node != node.ID {
				continue
			}
			targets++
			if t.State.Online() {
				serving++

				// A weight of 0 means 1, as it does in placement.
				weight += int(max(t.Weight, 1))
			}
		}
		if serving > 0 || targets == 0 {
			c.Members = append(c.Members, nameserver.Member{
				ID: string(node.ID), Addr: node.Addr, HTTPAddr: node.HTTPAddr, Store: !node.NoStore, Weight: weight,
			})
		}
	}
	return c
}

func (m *Monitor) serveDNSStats(w http.ResponseWriter, _ *http.Request) {
	if m.dns == nil {
		http.Error(w, "the DNS server is disabled on this node: set dns.addr and dns.domain", http.StatusNotFound)
		return
	}
	zoneshttp.WriteJSON(w, m.dns.Status())
}
