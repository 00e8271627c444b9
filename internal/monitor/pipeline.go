package monitor

import (
	"fmt"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	httpconfig "github.com/prometheus/common/config"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/telemetry/push"
	"github.com/benchfs/benchfs/internal/telemetry/store"
	"github.com/benchfs/benchfs/internal/telemetry/zoneshttp"
	"github.com/benchfs/benchfs/internal/version"
)

// pipeline is this node's part of the distributed metrics store: the push agent, and either a local
// store or a proxy to another node's.
type pipeline struct {
	cfg     *Config
	pusher  *push.Pusher
	api     http.Handler // the store's API, or the proxy
	store   *store.Store // nil if metrics.store is off
	forward *http.Client // the store's client for external systems
}

func openPipeline(cfg *Config, base http.RoundTripper) (*pipeline, error) {
	p, settings := &pipeline{cfg: cfg}, cfg.Settings()
	client := &http.Client{Transport: base}
	client.Transport = zoneshttp.InstrumentTransport(p.cfg.Zones, "stores", &push.ProbingTransport{Base: client.Transport})
	p.api = p.newProxy(client.Transport)
	if settings.Store {
		if err := p.openStore(settings, client); err != nil {
			return nil, fmt.Errorf("open metrics store: %w", err)
		}
	}
	p.pusher = push.NewPusher(push.Config{
		Registry: p.cfg.Registry, URLs: p.pushURLs, Interval: time.Duration(settings.PushInterval),
		Labels: map[string]string{"instance": string(p.cfg.Self.ID), "job": "benchfs"},
		FS:     p.cfg.FS, Now: p.cfg.Now, Dir: filepath.Join(p.cfg.DataDir, "push"), Log: p.cfg.Log.Named("push"), Client: client,
	})
	return p, nil
}

func (p *pipeline) openStore(settings config.Metrics, client *http.Client) (err error) {
	archive := settings.Archive
	if archive != "" {
		archive = strings.TrimRight(archive, "/") + "/" + string(p.cfg.Self.ID)
	}
	outOfOrder := time.Duration(settings.OutOfOrder)
	if outOfOrder == 0 {
		outOfOrder = -1 // 0 selects the store's default
	}
	p.forward, err = newForwardClient(settings.ForwardConfig)
	if err != nil {
		return err
	}
	p.store, err = store.Open(store.Config{
		ForwardClient: p.forward, Experimental: settings.Experimental,
		FS: p.cfg.FS, Now: p.cfg.Now, Dir: filepath.Join(p.cfg.DataDir, "metrics"), Retention: time.Duration(settings.Retention),
		Log: p.cfg.Log.Named("metrics"), Registerer: p.cfg.Registry, Version: version.String(),
		Client: client, Peers: p.otherStores, Replicas: p.replicaURLs, Forward: settings.Forward, Admin: settings.AdminAPI, Archive: archive,
		Rules: store.RuleConfig{
			Files: settings.Rules, Alertmanagers: settings.Alertmanagers, Webhooks: settings.Webhooks, Stores: p.ruleStores,
		},
		MaxBytes: settings.MaxStorageGB << 30, Durability: store.Durability(settings.Durability),
		OutOfOrder: outOfOrder, Future: time.Duration(settings.Future),
		MaxRequestBytes: int(settings.MaxRequestBytes), BufferSamples: int(settings.BufferSamples),
		QueryTimeout: time.Duration(settings.QueryTimeout), MaxQueries: settings.MaxQueries,
		MaxSamples: int(settings.MaxQuerySamples), MaxResponseBytes: int(settings.MaxResponseBytes),
	})
	if err != nil {
		return err
	}
	p.api = p.store.Handler()
	return nil
}

func (p *pipeline) close() error {
	if p.store == nil {
		return nil
	}
	defer p.forward.CloseIdleConnections()
	return p.store.Close()
}

// newForwardClient returns the HTTP client for forwarding samples, configured from file unless that
// is empty.
func newForwardClient(file string) (*http.Client, error) {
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

// storeAddrs returns the base URLs of all stores by node ID, and the IDs other than this node's.
func (p *pipeline) storeAddrs() (addrs map[string]string, others []string) {
	addrs = map[string]string{}
	for _, m := range p.cfg.Meta.Map().Nodes {
		if m.NoStore {
			continue
		}
		addrs[string(m.ID)] = p.cfg.Credentials.URL(m.HTTPAddr)
		if m.ID != p.cfg.Self.ID {
			others = append(others, string(m.ID))
		}
	}
	return addrs, others
}

// pushURLs returns the write URLs for this node's own series. The choice is stable while those
// stores remain members.
func (p *pipeline) pushURLs() []string {
	addrs, _ := p.storeAddrs()
	return writeURLs(push.ChooseStores(string(p.cfg.Self.ID), slices.Collect(maps.Keys(addrs)), p.cfg.Settings().Replicas), addrs)
}

// replicaURLs returns the write URLs to which the local store replicates external samples.
func (p *pipeline) replicaURLs() []string {
	addrs, others := p.storeAddrs()
	return writeURLs(push.ChooseStores(string(p.cfg.Self.ID), others, p.cfg.Settings().Replicas-1), addrs)
}

// ruleStores returns the two stores that evaluate rules, for redundancy. "" denotes the local
// store.
func (p *pipeline) ruleStores() []string {
	addrs, _ := p.storeAddrs()
	chosen := push.ChooseStores("rules", slices.Collect(maps.Keys(addrs)), 2)
	for i, id := range chosen {
		if chosen[i] = addrs[id]; id == string(p.cfg.Self.ID) {
			chosen[i] = ""
		}
	}
	return chosen
}

// otherStores returns the remote stores that a query fans out to.
func (p *pipeline) otherStores() (all []string) {
	addrs, others := p.storeAddrs()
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
