package control

import (
	"context"
	"crypto/tls"
	"net"
	"net/http"
	"time"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/keylimit"
	"github.com/benchfs/benchfs/internal/base/preauth"
)

// shutdownTimeout only has to cover sending one small response.
const shutdownTimeout = time.Second

// HeaderTimeout frees a connection on which no request arrives. It is arbitrary; a coordinator just dials again.
const HeaderTimeout = time.Minute

// connKey is the context key of a request's connection.
type connKey struct{}

// ServeTLS runs server on l, for the holders of the job's secret. It wraps server.Handler and sets ConnContext.
func ServeTLS(server *http.Server, l net.Listener, credentials *auth.Credentials) error {
	server.ConnContext = func(ctx context.Context, c net.Conn) context.Context {
		// Admit a connection after its handshake and not at its first request, because an HTTP client may dial one
		// and then leave it in its pool. net/http has no hook there, but concurrent calls of Handshake share a result.
		go func() {
			if c.(*tls.Conn).Handshake() == nil {
				preauth.Find(c).Admit()
			}
		}()
		return context.WithValue(ctx, connKey{}, c)
	}

	// A TLS key may protect only so much data. Closing the connection after the response makes the client dial
	// again, and so get new keys.
	next := server.Handler
	server.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if keylimit.NeedsRenewal(r.Context().Value(connKey{}).(net.Conn)) {
			w.Header().Set("Connection", "close")
		}
		next.ServeHTTP(w, r)
	})

	l = keylimit.WrapListener(preauth.Listen(l, preauth.DefaultLimit()))
	return server.Serve(tls.NewListener(l, credentials.TLSConfig()))
}

// ShutDownServer closes server, after a moment for the responses that are on their way.
func ShutDownServer(server *http.Server) {
	ctx, cancel := context.WithTimeout(context.Background(), shutdownTimeout)
	defer cancel()
	_ = server.Shutdown(ctx)
	_ = server.Close()
}
