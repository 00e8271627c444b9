package node

import (
	"context"
	"fmt"
	"maps"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	httpconfig "github.com/prometheus/common/config"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/telemetry/push"
	"github.com/benchfs/benchfs/internal/telemetry/store"
	"github.com/benchfs/benchfs/internal/telemetry/zoneshttp"
	"github.com/benchfs/benchfs/internal/version"
	"github.com/benchfs/benchfs/transport/ucx"
)

// openMetrics opens this node's part of the cluster's metrics store, if it is to have one, and the agent that pushes the node's own metrics.
func (n *Node) openMetrics(_ context.Context, cfg *config.Config) error {
	client := &http.Client{Transport: &http.Transport{
		DialContext: func(ctx context.Context, network, addr string) (net.Conn, error) {
			c, err := (&net.Dialer{Timeout: 2 * time.Second}).DialContext(ctx, network, addr) // a query waits for a node that is gone
			if err != nil {
				return nil, err
			}
			return n.zones.Dialed("http", addr).Stream(c), nil
		},
		ResponseHeaderTimeout: time.Minute,
		IdleConnTimeout:       time.Minute,
		MaxIdleConnsPerHost:   8,
		TLSClientConfig:       n.trust.Config(),
	}}
	n.closers = append(n.closers, func() error { client.CloseIdleConnections(); return nil })
	n.toHTTP = client.Transport
	client.Transport = zoneshttp.InstrumentTransport(n.zones, "stores", &push.Watchful{Via: client.Transport})
	n.storeAPI = n.otherStore(client.Transport)
	if cfg.Metrics.Store {
		if err := n.openStore(cfg, client); err != nil {
			return fmt.Errorf("open metrics store: %w", err)
		}
	}
	n.registry.MustRegister(
		n.chainGauge("short", func(h placement.Health) int { return h.Short }),
		n.chainGauge("unreachable", func(h placement.Health) int { return h.Lost }),
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "benchfs_ucx_connections", Help: "Connections that go over UCX; others have stayed with TCP.",
		}, ucx.Connections),
	)
	n.expiryGauge("cluster", n.trust.Expires)
	if n.access != nil {
		n.expiryGauge("web", n.access.Expires)
	}
	n.pusher = push.NewPusher(push.PushConfig{
		Registry: n.registry, URLs: n.stores, Interval: time.Duration(cfg.Metrics.PushInterval),
		Labels: map[string]string{"instance": cfg.Node.NodeID, "job": "benchfs"},
		FS:     n.host.FS, Now: n.host.Now, Dir: filepath.Join(n.dir, "push"), Log: n.log.Named("push"), Client: client,
	})
	return nil
}

func (n *Node) openStore(cfg *config.Config, client *http.Client) (err error) {
	archive := cfg.Metrics.Archive
	if archive != "" {
		archive = strings.TrimRight(archive, "/") + "/" + cfg.Node.NodeID
	}
	outOfOrder := time.Duration(cfg.Metrics.OutOfOrder)
	if outOfOrder == 0 {
		outOfOrder = -1 // 0 would be the store's default
	}
	forward, err := forwardClient(cfg.Metrics.ForwardConfig)
	if err != nil {
		return err
	}
	n.closers = append(n.closers, func() error { forward.CloseIdleConnections(); return nil })
	n.series, err = store.Open(store.Config{
		ForwardClient: forward, Experimental: cfg.Metrics.Experimental,
		FS: n.host.FS, Now: n.host.Now, Dir: filepath.Join(n.dir, "metrics"), Retention: time.Duration(cfg.Metrics.Retention),
		Log: n.log.Named("metrics"), Registerer: n.registry, Version: version.String(),
		Client: client, Peers: n.otherStores, Copies: n.copyStores, Forward: cfg.Metrics.Forward, Admin: cfg.Metrics.AdminAPI, Archive: archive,
		Rules: store.RuleConfig{
			Files: cfg.Metrics.Rules, Alertmanagers: cfg.Metrics.Alertmanagers, Webhooks: cfg.Metrics.Webhooks, Stores: n.ruleStores,
		},
		MaxBytes: cfg.Metrics.MaxStorageGB << 30, Durability: store.Durability(cfg.Metrics.Durability),
		OutOfOrder: outOfOrder, Future: time.Duration(cfg.Metrics.Future),
		MaxRequestBytes: int(cfg.Metrics.MaxRequestBytes), BufferSamples: int(cfg.Metrics.BufferSamples),
		QueryTimeout: time.Duration(cfg.Metrics.QueryTimeout), MaxQueries: cfg.Metrics.MaxQueries,
		MaxSamples: int(cfg.Metrics.MaxQuerySamples), MaxResponseBytes: int(cfg.Metrics.MaxResponseBytes),
	})
	if err != nil {
		return err
	}
	n.closers = append(n.closers, n.series.Close)
	n.storeAPI = n.series.Handler()
	return nil
}

// forwardClient returns what reaches larger systems as a file says, which may be "".
func forwardClient(file string) (*http.Client, error) {
	if file == "" {
		return http.DefaultClient, nil
	}
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("metrics.forward_config: %w", err)
	}
	c, err := httpconfig.LoadHTTPConfig(string(text))
	if err != nil {
		return nil, fmt.Errorf("metrics.forward_config: %s: %w", file, err)
	}
	c.SetDirectory(filepath.Dir(file))
	return httpconfig.NewClientFromConfig(*c, "forward")
}

// chainGauge tells how many chains are in a state, as far as this node knows.
func (n *Node) chainGauge(state string, count func(placement.Health) int) prometheus.Collector {
	return prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "benchfs_node_chains", ConstLabels: prometheus.Labels{"state": state},
		Help: "Chains that are short of copies that answer, and those that are unreachable because none does.",
	}, func() float64 { return float64(count(n.meta.Map().Health())) })
}

// expiryGauge tells when a certificate ends, if there is one.
func (n *Node) expiryGauge(use string, expires func() time.Time) {
	if expires().IsZero() {
		return
	}
	n.registry.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "benchfs_node_certificate_expiry_timestamp_seconds", ConstLabels: prometheus.Labels{"use": use},
		Help: "When the certificate ends by which the node is known to the cluster, or to other programs on the web.",
	}, func() float64 { return float64(expires().Unix()) }))
}

// push pushes the node's metrics until ctx ends, if that is wanted.
func (n *Node) push(ctx context.Context) error {
	if n.cfg.Load().Metrics.PushInterval == 0 {
		return nil
	}
	return n.pusher.Run(ctx)
}

// storeAddrs returns the HTTP addresses of the members' metrics stores by the members' names, and the names of the others.
func (n *Node) storeAddrs() (addrs map[string]string, others []string) {
	addrs = map[string]string{}
	for _, m := range n.meta.Map().Nodes {
		if m.NoStore {
			continue
		}
		addrs[string(m.ID)] = n.trust.URL(m.HTTPAddr)
		if m.ID != n.self.ID {
			others = append(others, string(m.ID))
		}
	}
	return addrs, others
}

// stores returns where this node's own series go: always the same few stores, as long as they are members.
func (n *Node) stores() []string {
	addrs, _ := n.storeAddrs()
	return writeURLs(push.Choose(string(n.self.ID), slices.Collect(maps.Keys(addrs)), n.cfg.Load().Metrics.Replicas), addrs)
}

// copyStores returns the stores that get a copy of what others sent to this node's.
func (n *Node) copyStores() []string {
	addrs, others := n.storeAddrs()
	return writeURLs(push.Choose(string(n.self.ID), others, n.cfg.Load().Metrics.Replicas-1), addrs)
}

// ruleStores returns the two stores that evaluate the rules, so that there is one when the other is away.
func (n *Node) ruleStores() []string {
	addrs, _ := n.storeAddrs()
	chosen := push.Choose("rules", slices.Collect(maps.Keys(addrs)), 2)
	for i, id := range chosen {
		if chosen[i] = addrs[id]; id == string(n.self.ID) {
			chosen[i] = ""
		}
	}
	return chosen
}

// otherStores returns the stores that are asked together with this node's.
func (n *Node) otherStores() (all []string) {
	addrs, others := n.storeAddrs()
	for _, id := range others {
		all = append(all, addrs[id])
	}
	return all
}

func writeURLs(ids []string, addrs map[string]string) (urls []string) {
	for _, id := range ids {
		urls = append(urls, addrs[id]+"/api/v1/write")
	}
	return urls
}
