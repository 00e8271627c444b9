package node

import (
	"context"
	"net/http"
	"net/url"
	"time"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/metrics/webui"
	"github.com/benchfs/benchfs/internal/metrics/zoneshttp"
)

// httpServers returns the serve loops of the enabled HTTP listeners.
func (n *Node) httpServers() []runFunc {
	e := n.http
	servers := []runFunc{func(ctx context.Context) error { return e.serveInternal(ctx, n.routes()) }}
	if e.web != nil {
		serve := func(ctx context.Context) error { return e.serveExternal(ctx, "web", e.web, n.routes()) }
		servers = append(servers, serve)
	}
	if e.grpc != nil {
		serve := func(ctx context.Context) error { return e.serveExternal(ctx, "grpc", e.grpc, n.monitor.GRPC()) }
		servers = append(servers, serve)
	}
	return servers
}

// routes returns the handler for the web UI, health checks, status and metrics.
func (n *Node) routes() http.Handler {
	mux := http.NewServeMux()
	mux.Handle("/", webui.Handler())
	mux.HandleFunc("GET /healthz", n.serveHealth)
	mux.HandleFunc("GET /readyz", n.serveReady)
	mux.HandleFunc("GET /-/healthy", serveAlive)
	mux.Handle("GET /-/ready", probeQueries(mux))
	mux.HandleFunc("GET /status/limits", func(w http.ResponseWriter, _ *http.Request) {
		zoneshttp.WriteJSON(w, n.metaServer.Limits())
	})
	n.monitor.Register(mux)
	return mux
}

type healthReply struct {
	NodeID   string        `json:"node_id"`
	Status   string        `json:"status"` // starting, ok, degraded
	Problem  string        `json:"problem,omitempty"`
	Warnings []string      `json:"warnings,omitempty"`        // settings that are not in effect
	Metrics  string        `json:"metrics_problem,omitempty"` // of this node's metrics store; does not affect Status
	Uptime   float64       `json:"uptime_secs"`
	Cluster  string        `json:"cluster_id"`
	Leader   string        `json:"leader"`
	Cache    cacheHealth   `json:"cache"`
	Storage  storageHealth `json:"storage"`
}

type cacheHealth struct {
	Entries       int   `json:"metadata_entries"`
	BuffersMapped int64 `json:"buffers_mapped_bytes"`
	BuffersInUse  int64 `json:"buffers_used_bytes"`
}

type storageHealth struct {
	Capacity int64 `json:"capacity_bytes"`
	Used     int64 `json:"used_bytes"`
	Chunks   int64 `json:"chunks"`
}

func (n *Node) serveHealth(w http.ResponseWriter, _ *http.Request) {
	leader, _ := n.meta.Leader()
	u := n.storage.Usage()
	health := healthReply{
		NodeID: string(n.identity.Self().ID), Uptime: time.Since(n.env.started).Seconds(),
		Cluster: n.meta.ClusterID(), Leader: string(leader), Warnings: n.settings.Warnings(),
		Storage: storageHealth{Capacity: u.Capacity, Used: u.Used, Chunks: u.Chunks},
	}
	health.Cache.Entries = n.lookups.Len()
	health.Cache.BuffersMapped, health.Cache.BuffersInUse = bufpool.Stats()
	if err := n.monitor.StoreErr(); err != nil {
		health.Metrics = err.Error()
	}
	health.Status, health.Problem = n.member.Health()
	zoneshttp.WriteJSON(w, health)
}

func (n *Node) serveReady(w http.ResponseWriter, _ *http.Request) {
	if !n.member.IsServing() {
		_, problem := n.member.Health()
		http.Error(w, "not ready: "+problem, http.StatusServiceUnavailable)
		return
	}
	_, _ = w.Write([]byte("ready\n")) // fails only if the client has disconnected
}

// serveAlive is Prometheus' liveness probe. A failed metrics store does not fail it, because
// restarting the node would not help and would interrupt file service.
func serveAlive(w http.ResponseWriter, _ *http.Request) {
	_, _ = w.Write([]byte("healthy\n")) // fails only if the client has disconnected
}

// probeQueries returns Prometheus' readiness probe, which succeeds if the metrics API in api responds.
func probeQueries(api http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithTimeout(r.Context(), 10*time.Second)
		defer cancel()
		target := &url.URL{Path: "/api/v1/status/buildinfo"}
		probe := &http.Request{Method: http.MethodGet, URL: target, Header: http.Header{}, Body: http.NoBody}
		status := statusRecorder(http.StatusOK)
		api.ServeHTTP(&status, probe.WithContext(ctx))
		if status != http.StatusOK {
			http.Error(w, "not ready: no metrics store answers queries", http.StatusServiceUnavailable)
			return
		}
		_, _ = w.Write([]byte("ready\n")) // fails only if the client has disconnected
	})
}

// statusRecorder is an [http.ResponseWriter] that keeps only the status.
type statusRecorder int

func (*statusRecorder) Header() http.Header         { return http.Header{} }
func (*statusRecorder) Write(p []byte) (int, error) { return len(p), nil }
func (s *statusRecorder) WriteHeader(code int)      { *s = statusRecorder(code) }
