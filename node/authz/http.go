package authz

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"

	"github.com/felixge/httpsnoop"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/metrics/access"
	"github.com/benchfs/benchfs/internal/stats/push"
	"github.com/benchfs/benchfs/transport"
)

// RouteRoles gives the role that each route of metrics.http_addr requires, by [http.ServeMux] pattern.
// Statistics name the users, jobs and directories of the whole cluster, so most need Host. A prefix
// under which routes are registered needs Admin, so that one which is missing here does too.
var RouteRoles = func() map[string]auth.Role {
	roles := map[string]auth.Role{}
	for role, patterns := range map[auth.Role][]string{
		auth.Anonymous: {"GET /healthz", "GET /readyz", "GET /-/healthy", "GET /-/ready", "GET /metrics"},
		auth.Host: {
			"/", "/federate", "GET /federate", "POST /api/v1/read",
			"POST /api/v1/write", "POST /api/v1/import/prometheus", "POST /api/v1/otlp/v1/metrics",
			"GET /status/json", "GET /status/stream", "GET /status/connections", "GET /status/control",
			"GET /status/limits", "GET /status/rules",
			"GET /status/slow", "GET /status/slow/all", "GET /status/cluster", "GET /status/events", "GET /status/dns",
			"GET /status/nginx",
		},
		auth.Admin: {
			"/status/", "/api/v1/", "/api/v1/admin/", "POST /status/control", "GET /debug/pprof/",
			"GET /debug/pprof/profile",
		},
	} {
		for _, pattern := range patterns {
			roles[pattern] = role
		}
	}
	for _, path := range []string{
		"query", "query_range", "query_exemplars", "format_query", "parse_query", "series", "labels",
		"label/{name}/values",
		"metadata", "rules", "alerts", "status/buildinfo", "status/runtimeinfo", "status/tsdb",
	} {
		roles["GET /api/v1/"+path] = auth.Host
		roles["POST /api/v1/"+path] = auth.Host
	}
	for _, path := range []string{"status", "windows", "digest", "chunks"} {
		roles["GET /api/v1/history/"+path] = auth.Node
	}
	for _, path := range []string{"delete_series", "clean_tombstones", "snapshot"} {
		roles["POST /api/v1/admin/tsdb/"+path] = auth.Admin
		roles["PUT /api/v1/admin/tsdb/"+path] = auth.Admin
	}
	return roles
}()

var routes = func() *http.ServeMux {
	mux := http.NewServeMux()
	for pattern := range RouteRoles {
		mux.Handle(pattern, http.NotFoundHandler())
	}
	return mux
}()

func findRole(r *http.Request) auth.Role {
	if _, pattern := routes.Handler(r); pattern != "" {
		if role, ok := RouteRoles[pattern]; ok {
			return role
		}
	}
	return auth.Admin
}

// GuardHTTP passes the permitted requests to next, and responds to the others with 403. Unless
// credentials is nil, the server must use a listener from [ListenHTTP], and [IdentifyClients].
func GuardHTTP(credentials *auth.Credentials, log *AuditLog, next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		peer := transport.Peer{Addr: r.RemoteAddr}
		if credentials != nil {
			var err error
			c := r.Context().Value(connKey{}).(*httpConn)
			peer.Identity, err = c.identify()
			if err != nil {
				// The identity belongs to the connection, so no later request on it could succeed.
				w.Header().Set("Connection", "close")
				http.Error(w, err.Error(), http.StatusForbidden)
				return
			}

			// Plain HTTP is trusted for the owner of the client's socket. That user's browser also sends requests
			// for any page that it shows, and those must not act as an administrator.
			if r.TLS == nil && isForeign(r) {
				peer.Identity = &auth.Identity{}
			}
		}
		if role := findRole(r); !peer.Identity.Has(role) {
			text := fmt.Sprintf("this request requires an unrestricted credential with the role %s", role)
			http.Error(w, text, http.StatusForbidden)
			return
		}

		// The header marks traffic between metrics stores, which a client must not be able to imitate.
		if !peer.Identity.Has(auth.Node) {
			r.Header.Del(push.ScopeHeader)
		}

		// A host can list any directory as root, so file names in the statistics reveal nothing new to it.
		if peer.Identity.Has(auth.Host) {
			r = access.AllowNames(r)
		}
		log.ServeHTTP(peer, next, w, r)
	})
}

// IsAnonymous reports whether r has arrived through [ListenHTTP] from a client that has proved no identity.
func IsAnonymous(r *http.Request) bool {
	c, ok := r.Context().Value(connKey{}).(*httpConn)
	if !ok {
		return false
	}
	id, err := c.identify()
	return err != nil || id.Role == auth.Anonymous
}

var crossOrigin = http.NewCrossOriginProtection()

// isForeign reports whether another site may have made a local browser send r, with a form or by pointing
// its own host name at a loopback address.
func isForeign(r *http.Request) bool {
	host := (&url.URL{Host: r.Host}).Hostname()
	return host != "localhost" && !net.ParseIP(host).IsLoopback() || crossOrigin.Check(r) != nil
}

// ServeHTTP passes a permitted request to next, and records it if it is an administrative action.
func (l *AuditLog) ServeHTTP(peer transport.Peer, next http.Handler, w http.ResponseWriter, r *http.Request) {
	if r.Method == http.MethodGet || r.Method == http.MethodHead || findRole(r) != auth.Admin {
		next.ServeHTTP(w, r)
		return
	}
	var result error
	if code := httpsnoop.CaptureMetrics(next, w, r).Code; code >= http.StatusMultipleChoices {
		result = errors.New(http.StatusText(code))
	}
	l.Record(peer, r.Method+" "+r.URL.RequestURI(), result)
}

type connKey struct{}

// IdentifyClients makes the connections of s known to [GuardHTTP], and sets Request.TLS for all its
// handlers. s must have a ConnContext.
func IdentifyClients(s *http.Server) {
	connContext := s.ConnContext
	next := s.Handler
	s.ConnContext = func(ctx context.Context, c net.Conn) context.Context {
		return context.WithValue(connContext(ctx, c), connKey{}, c)
	}
	s.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if c, ok := r.Context().Value(connKey{}).(*httpConn); ok {
			r.TLS = c.findTLS()
		}
		next.ServeHTTP(w, r)
	})
}
