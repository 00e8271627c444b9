package node

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/pprof"
	"time"

	"github.com/prometheus/client_golang/prometheus/promhttp"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/internal/telemetry/access"
	"github.com/benchfs/benchfs/internal/telemetry/push"
	"github.com/benchfs/benchfs/internal/telemetry/webui"
	"github.com/benchfs/benchfs/internal/telemetry/zoneshttp"
)

// openWeb opens the ports for programs that are no members of the cluster, as far as there are to be any.
func (n *Node) openWeb(ctx context.Context, cfg *config.Config) (err error) {
	if cfg.Metrics.WebConfig != "" {
		if n.access, err = access.Open(cfg.Metrics.WebConfig, n.log.Named("web")); err != nil {
			return fmt.Errorf("metrics.web_config: %w", err)
		}
	}
	listen := func(key, addr string) (net.Listener, error) {
		if addr == "" {
			return nil, nil
		}
		l, err := (&net.ListenConfig{}).Listen(ctx, "tcp", addr)
		if err != nil {
			return nil, fmt.Errorf("listen on %s: %w", key, err)
		}
		n.closers = append(n.closers, func() error { return closeListener(l) })
		if ip := l.Addr().(*net.TCPAddr).IP; !ip.IsLoopback() && !n.access.Encrypted() && !cfg.Network.Insecure {
			return nil, fmt.Errorf("%s %s is open to other machines: it needs a file metrics.web_config with tls_server_config", key, addr)
		}
		return l, nil
	}
	if n.web, err = listen("metrics.web_addr", cfg.Metrics.WebAddr); err != nil {
		return err
	}
	n.grpc, err = listen("metrics.grpc_addr", cfg.Metrics.GRPCAddr)
	return err
}

// closeListener closes a listener that its server may have closed already.
func closeListener(l net.Listener) error {
	if err := l.Close(); !errors.Is(err, net.ErrClosed) {
		return err
	}
	return nil
}

// serveWeb answers programs that are no members of the cluster, as far as they may ask, until ctx ends.
func (n *Node) serveWeb(ctx context.Context, route string, l net.Listener, h http.Handler) error {
	outside := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		r.Header.Del(push.ScopeHeader) // which is between stores
		h.ServeHTTP(w, r)
	})
	s := &http.Server{Handler: n.access.Guard(outside), TLSConfig: n.access.TLS(), Protocols: new(http.Protocols)}
	zoneshttp.InstrumentServer(n.zones, s, route, n.cfg.Load().Network.Connections(route))
	s.Protocols.SetHTTP1(true)
	s.Protocols.SetHTTP2(true)
	s.Protocols.SetUnencryptedHTTP2(true) // gRPC needs HTTP/2 in any case
	if s.TLSConfig == nil {
		return n.serve(ctx, s, func() error { return s.Serve(l) })
	}
	return n.serve(ctx, s, func() error { return s.ServeTLS(l, "", "") })
}

// serveHTTP answers the cluster's nodes and clients until ctx ends.
func (n *Node) serveHTTP(ctx context.Context) error {
	mux := http.NewServeMux()
	mux.Handle("/", n.handler())
	mux.HandleFunc("GET /debug/pprof/", pprof.Index)
	mux.HandleFunc("GET /debug/pprof/profile", pprof.Profile)
	s := &http.Server{Handler: mux}
	zoneshttp.InstrumentServer(n.zones, s, "http", n.cfg.Load().Network.Connections("http"))
	return n.serve(ctx, s, func() error { return s.Serve(n.http) })
}

// handler answers health, metrics and the metrics store's API.
func (n *Node) handler() http.Handler {
	mux := http.NewServeMux()
	mux.Handle("/", webui.Handler())
	mux.HandleFunc("GET /healthz", n.healthz)
	mux.HandleFunc("GET /readyz", n.readyz)
	mux.Handle("GET /metrics", promhttp.HandlerFor(n.registry, promhttp.HandlerOpts{EnableOpenMetrics: true}))
	mux.Handle("/api/v1/", n.storeAPI)
	mux.Handle("/federate", n.storeAPI)
	// A page from elsewhere is not to have the operator's browser delete anything.
	ownPages := http.NewCrossOriginProtection()
	mux.Handle("/api/v1/admin/", ownPages.Handler(n.storeAPI))
	mux.Handle("/status/", ownPages.Handler(n.status()))
	mux.HandleFunc("GET /status/cluster", n.report)
	mux.HandleFunc("GET /status/events", n.tellEvents)
	mux.HandleFunc("GET /status/slow/all", n.tellAllSlow)
	mux.HandleFunc("GET /status/limits", n.tellLimits)
	mux.HandleFunc("GET /status/dns", n.tellDNS)
	mux.HandleFunc("GET /status/nginx", n.tellNginx)
	return mux
}

// serve runs a server until ctx ends.
func (n *Node) serve(ctx context.Context, s *http.Server, run func() error) error {
	s.ReadHeaderTimeout, s.IdleTimeout = 5*time.Second, 2*time.Minute
	s.ReadTimeout = time.Duration(n.cfg.Load().Network.TimeoutSecs) * time.Second
	s.ErrorLog = zap.NewStdLog(n.log.Named("http"))
	stopped := make(chan struct{})
	defer context.AfterFunc(ctx, func() {
		defer close(stopped)
		drain, cancel := context.WithTimeout(context.WithoutCancel(ctx), 3*time.Second)
		defer cancel()
		if s.Shutdown(drain) != nil {
			_ = s.Close() // whoever is still connected has had his time
		}
	})()
	err := run()
	if errors.Is(err, http.ErrServerClosed) {
		<-stopped
		return nil
	}
	return err
}

type healthReply struct {
	NodeID  string        `json:"node_id"`
	Status  string        `json:"status"` // starting, ok, degraded
	Trouble string        `json:"trouble,omitempty"`
	Uptime  float64       `json:"uptime_secs"`
	Cluster string        `json:"cluster_id"`
	Leader  string        `json:"leader"`
	Cache   cacheHealth   `json:"cache"`
	Storage storageHealth `json:"storage"`
}

type cacheHealth struct {
	Entries     int   `json:"metadata_entries"`
	ArenaMapped int64 `json:"buffers_mapped_bytes"`
	ArenaInUse  int64 `json:"buffers_used_bytes"`
}

type storageHealth struct {
	Capacity int64 `json:"capacity_bytes"`
	Used     int64 `json:"used_bytes"`
	Chunks   int64 `json:"chunks"`
}

func (n *Node) isReady() bool {
	select {
	case <-n.ready:
		_, leader := n.meta.Leader()
		return leader != ""
	default:
		return false
	}
}

// condition tells how the node is, and why it is not better.
func (n *Node) condition() (status, trouble string) {
	select {
	case <-n.ready:
	default:
		if why := n.waits.Load(); why != nil {
			return "starting", *why
		}
		return "starting", "looking for the cluster"
	}
	if !n.isReady() {
		return "degraded", noLeader
	}
	for _, d := range n.dirs {
		if fault := d.fault.Load(); fault != nil {
			return "degraded", "storage directory " + d.path + ": " + *fault
		}
	}
	return "ok", ""
}

const noLeader = "the cluster has no leader"

func (n *Node) healthz(w http.ResponseWriter, _ *http.Request) {
	leader, _ := n.meta.Leader()
	u := n.held()
	health := healthReply{
		NodeID: string(n.self.ID), Uptime: time.Since(n.started).Seconds(),
		Cluster: n.meta.ClusterID(), Leader: string(leader),
		Storage: storageHealth{Capacity: u.Capacity, Used: u.Used, Chunks: u.Chunks},
	}
	health.Cache.Entries = n.meta.CacheLen()
	health.Cache.ArenaMapped, health.Cache.ArenaInUse = bufpool.Stats()
	health.Status, health.Trouble = n.condition()
	reply(w, health)
}

func (n *Node) readyz(w http.ResponseWriter, _ *http.Request) {
	if !n.isReady() {
		_, trouble := n.condition()
		http.Error(w, "not ready: "+trouble, http.StatusServiceUnavailable)
		return
	}
	_, _ = w.Write([]byte("ready\n")) // the asker is gone when this fails
}
