package monitor

import (
	"cmp"
	"context"
	"net/http"
	"path/filepath"
	"runtime/debug"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	dto "github.com/prometheus/client_model/go"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/resources"
	"github.com/benchfs/benchfs/internal/metrics/external"
	"github.com/benchfs/benchfs/internal/metrics/store"
	"github.com/benchfs/benchfs/internal/metrics/zoneshttp"
	"github.com/benchfs/benchfs/internal/stats/metrics"
	"github.com/benchfs/benchfs/internal/stats/push"
	"github.com/benchfs/benchfs/node/monitor/storeproc"
)

// pipeline is this node's part of the distributed metrics store: the push agent, and a proxy to either
// its own store process, another node's or an external store.
type pipeline struct {
	cfg       *Config
	pusher    *push.Pusher
	series    metrics.Selector // shared by the pusher and /metrics
	store     *storeproc.Supervisor
	external  *external.Store // nil without metrics.external
	replica   *replica
	api, grpc http.Handler
}

func openPipeline(cfg *Config, base http.RoundTripper) (*pipeline, error) {
	p := &pipeline{cfg: cfg, replica: newReplica(cfg)}
	settings := cfg.Settings()

	// The store starts later and in another process, where a bad file would only cause a restart loop. Fail now.
	if !cfg.Self.NoStore {
		if err := storeproc.CheckFiles(settings); err != nil {
			return nil, err
		}
	}

	// Every node has a supervisor, since the leader may make it a store at any time. The Spec is computed for each
	// request, so that the child never responds from an older map than the daemon's. A negative argument makes
	// SetMemoryLimit return the daemon's limit without changing it.
	memory := chooseStoreMemory(settings.MemoryMB<<20, cfg.MemoryBytes, debug.SetMemoryLimit(-1))
	p.store = storeproc.NewSupervisor(storeproc.Config{
		Command: cfg.StoreCommand, Wanted: p.replica.runsStore, Registry: cfg.Registry, Log: cfg.Log.Named("metrics"),
		Spec: func() storeproc.Spec {
			_, leader := cfg.Meta.Leader()
			return storeproc.Spec{
				NodeID: string(cfg.Self.ID), Dir: p.replica.dir, Confine: cfg.Confine,
				MemoryBytes: memory, Nice: settings.Nice,
				Settings: cfg.Settings(), Credentials: cfg.CredentialFiles, Revoked: cfg.Credentials.Revoked(),
				Topology: p.topology(cfg.Meta.Map(), leader != ""), LogLevel: cfg.Log.Level(),
			}
		},
	})
	p.replica.supervisor = p.store

	// HTTP requests go to any store, and probes detect one that hangs. gRPC is served only by the local one.
	probing := &push.ProbingTransport{Base: base}
	client := &http.Client{Transport: zoneshttp.InstrumentTransport(cfg.Zones, "stores", probing)}
	p.api = newProxy(&failoverTransport{p, client.Transport})
	p.grpc = newProxy(localTransport{p, p.store.GRPC()})

	// The client is replaced for the pusher too, so that the cluster's credentials never reach the external server.
	if settings.External != "" {
		var err error
		client, err = storeproc.NewForwardClient(settings.ForwardConfig)
		if err != nil {
			return nil, err
		}
		p.external, err = external.New(settings.External, client)
		if err != nil {
			return nil, err
		}
		p.api = limitRequests(rememberBodyEnd(p.external))
	}

	// An external store gets version 1 of remote write, since it may not support version 2.
	p.pusher = push.NewPusher(push.Config{
		Registry: cfg.Registry, Select: p.series.Select, URLs: p.pushURLs,
		Interval: time.Duration(settings.PushInterval), V1: p.external != nil,
		Labels: map[string]string{"instance": string(cfg.Self.ID), "job": "benchfs"},
		FS:     cfg.FS, Now: cfg.Now, Dir: filepath.Join(cfg.DataDir, "push"),
		Log: cfg.Log.Named("push"), Client: client,
	})
	return p, nil
}

// chooseStoreMemory returns the memory limit of the store's process. All values are in bytes.
func chooseStoreMemory(configured, machine, goLimit int64) int64 {
	// GOMEMLIMIT lowers the default, but not below what the smallest host gets.
	least := resources.Divide(0).MetricsStore
	return cmp.Or(configured, max(min(resources.Divide(machine).MetricsStore, goLimit), least))
}

// spoolRetryDelay is long, because the fault is in the disk and unlikely to pass soon, and each attempt logs an error.
const spoolRetryDelay = time.Minute

// runPusher pushes until ctx is canceled. An unusable spool must not stop the node.
func (p *pipeline) runPusher(ctx context.Context) error {
	for ctx.Err() == nil {
		if err := p.pusher.Run(ctx); err != nil {
			p.cfg.Log.Error("cannot push metrics; retrying in a minute (file service is not affected)", zap.Error(err))
		}
		backoff.Sleep(ctx, spoolRetryDelay)
	}
	return nil
}

// serveRules responds with the built-in rule file, for use with an external store.
func serveRules(w http.ResponseWriter, _ *http.Request) {
	w.Header().Set("Content-Type", "application/yaml")
	_, _ = w.Write(store.BuiltinRules()) // fails only if the client has disconnected
}

// metricsHandler serves the series that the node pushes or, with all=true, also the idle ones.
func (p *pipeline) metricsHandler() http.Handler {
	opts := promhttp.HandlerOpts{EnableOpenMetrics: true}
	all := promhttp.HandlerFor(p.cfg.Registry, opts)
	selected := promhttp.HandlerFor(prometheus.GathererFunc(func() ([]*dto.MetricFamily, error) {
		families, err := p.cfg.Registry.Gather()
		active, _ := p.series.Select(families)
		return active, err
	}), opts)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Query().Get("all") == "true" {
			all.ServeHTTP(w, r)
		} else {
			selected.ServeHTTP(w, r)
		}
	})
}
