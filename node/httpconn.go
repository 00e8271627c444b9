package node

import (
	"context"
	"net"
	"net/http"

	"github.com/benchfs/benchfs/internal/base/keylimit"
	"github.com/benchfs/benchfs/internal/base/preauth"
	"github.com/benchfs/benchfs/node/authz"
)

// connKey is the context key of a request's connection.
type connKey struct{}

// closeByDefault makes s close a connection after each response, unless admitClient decides to keep it. A client that
// is not admitted could otherwise reuse its connection just as package preauth closes it. HTTP/2 turns the header into
// a GOAWAY frame, which lets the other streams finish. s must have a ConnContext.
func closeByDefault(s *http.Server) {
	connContext := s.ConnContext
	s.ConnContext = func(ctx context.Context, c net.Conn) context.Context {
		return context.WithValue(connContext(ctx, c), connKey{}, c)
	}
	next := s.Handler
	s.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Connection", "close")
		next.ServeHTTP(w, r)
	})
}

// admitClient applies the connection limit of route. It must be placed behind access control, so that only clients
// that have passed it can use up that limit.
func (e *httpEndpoints) admitClient(route string, next http.Handler) http.Handler {
	limit := e.env.config().Network.ConnectionLimit(route)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c := r.Context().Value(connKey{}).(net.Conn)
		switch {
		case authz.IsAnonymous(r):
			// Health checks and /metrics may be open to every local user, whose connections stay pending.
		case !preauth.Find(c).AdmitUpTo(limit):
			e.env.zones.Refuse(route, r.RemoteAddr, "too many connections")
			w.Header().Set("Retry-After", "1")
			http.Error(w, "too many connections", http.StatusServiceUnavailable)
			return
		case !keylimit.NeedsRenewal(c):
			// The connection stays open, unless its TLS keys are due for renewal, which takes a new connection.
			w.Header().Del("Connection")
		}
		next.ServeHTTP(w, r)
	})
}
