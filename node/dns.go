package node

import (
	"context"
	"fmt"
	"net/http"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/cluster/discovery/nameserver"
)

// openDNS takes the ports of the name server, if there is to be one.
func (n *Node) openDNS(ctx context.Context, cfg *config.Config) (err error) {
	if cfg.DNS.Addr == "" {
		return nil
	}
	n.dns, err = nameserver.Open(ctx, nameserver.Config{
		Addr: cfg.DNS.Addr, Domain: cfg.DNS.Domain, Cluster: n.healthy, MaxConns: cfg.Network.Connections("dns"), Zones: n.zones, Registerer: n.registry, Log: n.log.Named("dns"),
	})
	if err != nil {
		return fmt.Errorf("listen on dns.addr: %w", err)
	}
	n.closers = append(n.closers, n.dns.Close)
	return nil
}

// healthy returns the nodes that others can use: those of which a storage directory serves, or that have none. While nobody leads the cluster,
// nobody knows better than the last map.
func (n *Node) healthy() *nameserver.Cluster {
	select {
	case <-n.ready:
	default:
		return nil
	}
	leader, _ := n.meta.Leader()
	m := n.meta.Map()
	c := &nameserver.Cluster{ID: n.meta.ClusterID(), Self: string(n.self.ID), Leader: string(leader)}
	for _, node := range m.Nodes {
		targets, serving, weight := 0, 0, 0
		for _, t := range m.Targets {
			if t.Node != node.ID {
				continue
			}
			targets++
			if t.State.Answers() {
				serving++
				weight += int(max(t.Weight, 1))
			}
		}
		if serving > 0 || targets == 0 {
			c.Members = append(c.Members, nameserver.Member{ID: string(node.ID), Addr: node.Addr, HTTPAddr: node.HTTPAddr, Store: !node.NoStore, Weight: weight})
		}
	}
	return c
}

// tellDNS answers with what was asked for by DNS.
func (n *Node) tellDNS(w http.ResponseWriter, r *http.Request) {
	if n.dns == nil {
		http.Error(w, "this node answers no DNS: set dns.addr and dns.domain", http.StatusNotFound)
		return
	}
	n.dns.ServeHTTP(w, r)
}
