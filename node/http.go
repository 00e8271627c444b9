package node

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/keylimit"
	"github.com/benchfs/benchfs/internal/base/preauth"
	"github.com/benchfs/benchfs/internal/base/profiling"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/metrics/access"
	"github.com/benchfs/benchfs/internal/metrics/zoneshttp"
	"github.com/benchfs/benchfs/internal/stats/push"
	"github.com/benchfs/benchfs/node/authz"
	"github.com/benchfs/benchfs/transport"
)

// httpEndpoints holds the node's HTTP listeners.
type httpEndpoints struct {
	env       *environment
	internal  net.Listener   // for nodes and clients, with the cluster's credentials
	web, grpc net.Listener   // for external programs; nil if disabled
	access    *access.Access // TLS and authentication for web and grpc
}

// openHTTP binds the HTTP ports. It adds the resources that it acquires to closers, even on error.
func openHTTP(ctx context.Context, env *environment, closers *closerStack) (_ *httpEndpoints, err error) {
	e := &httpEndpoints{env: env}
	cfg := env.config()
	e.internal, err = env.Listen(ctx, cfg.Metrics.HTTPAddr)
	if err != nil {
		return nil, fmt.Errorf("listen on metrics.http_addr: %w", err)
	}
	e.internal = preauth.Listen(e.internal, preauth.DefaultLimit())
	closers.push(func() error { return closeListener(e.internal) })
	if env.credentials != nil {
		e.internal = authz.ListenHTTP(e.internal, env.credentials, cfg.Metrics.LocalHTTP)
	}
	if cfg.Metrics.WebConfig != "" {
		e.access, err = access.Open(cfg.Metrics.WebConfig, env.Log.Named("web"))
		if err != nil {
			return nil, fmt.Errorf("metrics.web_config: %w", err)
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
		l = preauth.Listen(l, preauth.DefaultLimit())
		closers.push(func() error { return closeListener(l) })

		// These ports do not use the cluster's credentials, and would expose the names of users and jobs. The bound
		// address is tested, because a host name does not show whether it is loopback.
		if ip := l.Addr().(*net.TCPAddr).IP; !ip.IsLoopback() && !e.access.Encrypted() && !cfg.Network.Insecure {
			return nil, fmt.Errorf("%s %s is reachable from other machines: "+
				"set metrics.web_config to a file with tls_server_config", key, addr)
		}
		return l, nil
	}
	e.web, err = listen("metrics.web_addr", cfg.Metrics.WebAddr)
	if err != nil {
		return nil, err
	}
	e.grpc, err = listen("metrics.grpc_addr", cfg.Metrics.GRPCAddr)
	return e, err
}

// closeListener closes a listener that its server may already have closed.
func closeListener(l net.Listener) error {
	if err := l.Close(); !errors.Is(err, net.ErrClosed) {
		return err
	}
	return nil
}

// serveExternal serves h with access control until ctx is canceled.
func (e *httpEndpoints) serveExternal(ctx context.Context, route string, l net.Listener, h http.Handler) error {
	external := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		r.Header.Del(push.ScopeHeader) // reserved for requests between stores
		peer := transport.Peer{Addr: r.RemoteAddr, Identity: &auth.Identity{Name: access.ClientName(r)}}
		e.env.audit.ServeHTTP(peer, h, w, r)
	})
	guarded := e.access.Guard(e.admitClient(route, external))
	s := &http.Server{Handler: guarded, TLSConfig: e.access.TLS(), Protocols: new(http.Protocols)}
	zoneshttp.InstrumentServer(e.env.zones, s, route)
	s.Protocols.SetHTTP1(true)
	s.Protocols.SetHTTP2(true)
	s.Protocols.SetUnencryptedHTTP2(true) // gRPC requires HTTP/2 even without TLS
	if s.TLSConfig == nil {
		return e.serve(ctx, s, func() error { return s.Serve(l) })
	}
	return e.serve(ctx, s, func() error { return s.ServeTLS(keylimit.WrapListener(l), "", "") })
}

// serveInternal serves h and the profiling endpoints until ctx is canceled.
func (e *httpEndpoints) serveInternal(ctx context.Context, h http.Handler) error {
	mux := http.NewServeMux()
	mux.Handle("/", h)
	profiling.Register(mux)
	s := &http.Server{Handler: authz.GuardHTTP(e.env.credentials, e.env.audit, e.admitClient("http", mux))}
	zoneshttp.InstrumentServer(e.env.zones, s, "http")
	authz.IdentifyClients(s)
	return e.serve(ctx, s, func() error { return s.Serve(e.internal) })
}

// serve runs s until ctx is canceled, then shuts it down gracefully.
func (e *httpEndpoints) serve(ctx context.Context, s *http.Server, run func() error) error {
	// These timeouts free the connections of clients that have stalled or vanished. The first includes the TLS
	// handshake. If it were short, an overloaded node would spend its CPU time on handshakes that it then abandons, and
	// that all nodes repeat. Package preauth bounds the number of such connections.
	s.ReadHeaderTimeout = timing.OperationTimeout
	s.IdleTimeout = 2 * time.Minute
	s.ReadTimeout = time.Duration(e.env.config().Network.TimeoutSecs) * time.Second
	closeByDefault(s)
	s.ErrorLog = zap.NewStdLog(e.env.Log.Named("http"))
	stopped := make(chan struct{})
	defer context.AfterFunc(ctx, func() {
		defer close(stopped)
		drain, cancel := context.WithTimeout(context.WithoutCancel(ctx), 3*time.Second)
		defer cancel()
		if s.Shutdown(drain) != nil {
			_ = s.Close() // the grace period has expired
		}
	})()
	err := run()
	if errors.Is(err, http.ErrServerClosed) {
		// run returns as soon as the shutdown begins, while requests may still be using the node's components.
		<-stopped
		return nil
	}
	return err
}
