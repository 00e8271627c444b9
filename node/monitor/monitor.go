// Package monitor runs a node's telemetry: its share of the metrics store, the push agent, zone
// statistics, the cluster event log, the nginx log receiver and DNS service discovery. It only
// observes the cluster; the file system does not depend on it.
//
// The leader lists a few nodes in the cluster map as metrics stores. On every node, the pipeline pushes to all of them
// and proxies clients' requests to one, and the replica starts, stops or deletes the local store as the list says. Two
// rules protect the history: a store's directory is deleted only when a current map has released it, and a request
// that a store may have received is never tried on another, which it might crash too.
package monitor

import (
	"context"
	"errors"
	"net"
	"net/http"
	"os/exec"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/metrics/access"
	"github.com/benchfs/benchfs/internal/metrics/nameserver"
	"github.com/benchfs/benchfs/internal/metrics/nginx"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/stats/push"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Config holds the settings and dependencies of a [Monitor].
type Config struct {
	Self        placement.Node
	DataDir     string
	Settings    func() config.Metrics // current settings
	DownAfter   func() time.Duration  // current cluster.down_after
	DNS         config.DNS
	MaxDNSConns int

	StoreCommand    func() *exec.Cmd // starts the metrics store; nil only if Self.NoStore is set
	MemoryBytes     int64            // of the machine or cgroup; 0 if unknown
	Confine         bool             // node.confine
	CredentialFiles auth.Files       // of Credentials

	Ready       <-chan struct{} // closed when the node has joined
	Meta        *metadata.Service
	Liveness    func() (map[placement.NodeID]bool, error) // fails unless this node is the leader
	RPC         *rpc.Client
	Credentials *auth.Credentials // nil without TLS
	Access      *access.Access    // nil without metrics.web_config
	Registry    *prometheus.Registry
	Zones       *zones.Set
	FS          vfs.FS
	Now         func() time.Time
	Log         *zap.Logger
}

// Monitor is the telemetry of one node.
type Monitor struct {
	cfg       Config
	transport *http.Transport // to the HTTP ports of other nodes
	pipeline  *pipeline
	events    eventLog
	health    healthCache
	dns       *nameserver.Server // nil if disabled
	nginx     *nginx.Receiver    // nil if disabled

	lostChanges, clientTimeouts prometheus.Counter
}

// Open checks the configuration, binds the optional listeners and loads the saved statistics.
func Open(ctx context.Context, cfg Config) (_ *Monitor, err error) {
	m := &Monitor{cfg: cfg}
	m.transport = m.newTransport()
	m.pipeline, err = openPipeline(&m.cfg, m.transport)
	if err != nil {
		return nil, err
	}
	if err := errors.Join(m.openNginx(ctx), m.openDNS(ctx)); err != nil {
		return nil, errors.Join(err, m.Close())
	}
	m.loadZones()
	m.registerGauges()
	m.lostChanges, m.clientTimeouts = newLossCounters(cfg.Registry)
	return m, nil
}

// newTransport returns a transport whose connections appear in the zone statistics.
func (m *Monitor) newTransport() *http.Transport {
	t := push.NewTransport(m.cfg.Credentials.TLSConfig())
	dial := t.DialContext
	t.DialContext = func(ctx context.Context, network, addr string) (net.Conn, error) {
		c, err := dial(ctx, network, addr)
		if err != nil {
			return nil, err
		}
		return m.cfg.Zones.TrackOutgoing("http", addr).WrapConn(c), nil
	}
	return t
}

// Register installs the metrics and status endpoints.
func (m *Monitor) Register(mux *http.ServeMux) {
	mux.Handle("GET /metrics", m.pipeline.metricsHandler())
	mux.Handle("/api/v1/", m.pipeline.api)
	mux.Handle("/federate", m.pipeline.api)
	csrf := http.NewCrossOriginProtection() // for endpoints that can delete data
	mux.Handle("/api/v1/admin/", csrf.Handler(m.pipeline.api))
	mux.Handle("/status/", csrf.Handler(m.zonesHandler()))
	mux.HandleFunc("GET /status/cluster", m.serveCluster)
	mux.HandleFunc("GET /status/events", m.serveEvents)
	mux.HandleFunc("GET /status/rules", serveRules)
	mux.HandleFunc("GET /status/slow", m.serveLocalSlow)
	mux.HandleFunc("GET /status/slow/all", m.serveSlow)
	mux.HandleFunc("GET /status/dns", m.serveDNSStats)
	mux.HandleFunc("GET /status/nginx", m.serveNginxStats)
}

// GRPC returns the gRPC handler of the local metrics store, which must be enabled.
func (m *Monitor) GRPC() http.Handler { return m.pipeline.grpc }

// Servers returns the serve loops of the metrics store and the enabled listeners. Each runs until its
// context is canceled.
func (m *Monitor) Servers() (servers []func(context.Context) error) {
	servers = append(servers, m.pipeline.store.Run)
	if m.cfg.StoreCommand != nil && m.pipeline.external == nil {
		servers = append(servers, m.pipeline.replica.run)
	}
	if m.dns != nil {
		servers = append(servers, m.dns.Run)
	}
	if m.nginx != nil {
		servers = append(servers, m.nginx.Run)
	}
	return servers
}

// Run pushes metrics, saves statistics and records events until ctx is canceled. The node's HTTP
// server and [Monitor.Servers] must outlast it, to receive the final push.
func (m *Monitor) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	if m.cfg.Settings().PushInterval != 0 {
		g.Go(func() error { return m.pipeline.runPusher(ctx) })
		g.Go(func() error { return m.reportLiveness(ctx) })
	}
	g.Go(func() error { return m.saveZonesLoop(ctx) })
	g.Go(func() error { return m.recordEvents(ctx) })
	return g.Wait()
}

// Reload makes the metrics store apply the current retention and reread the rule files, in the
// background. Failures are logged.
func (m *Monitor) Reload() { m.pipeline.store.Reload() }

// StoreErr returns why this node's metrics store is unavailable. It returns nil if there is none.
func (m *Monitor) StoreErr() error { return m.pipeline.store.Err() }

// StoreReport returns what the leader needs to know about this node's metrics store. It does not block.
func (m *Monitor) StoreReport() wire.StoreReport { return *m.pipeline.replica.report.Load() }

// Close closes the listeners.
func (m *Monitor) Close() error {
	defer m.transport.CloseIdleConnections()
	var errs []error
	if m.dns != nil {
		errs = append(errs, m.dns.Close())
	}
	if m.nginx != nil {
		errs = append(errs, m.nginx.Close())
	}
	return errors.Join(errs...)
}
