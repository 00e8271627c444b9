package launch

import (
	"context"
	"crypto/tls"
	"net"
	"net/http"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/keylimit"
	"github.com/benchfs/benchfs/internal/base/preauth"
)

// connKey is the context key of a request's connection.
type connKey struct{}

// serveTLS runs server on l, for the holders of the job's secret. It wraps server.Handler and sets ConnContext.
func serveTLS(server *http.Server, l net.Listener, credentials *auth.Credentials) error {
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

// shutDownServer closes server, after a moment for the responses that are on their way.
func shutDownServer(server *http.Server) {
	ctx, cancel := context.WithTimeout(context.Background(), shutdownTimeout)
	defer cancel()
	_ = server.Shutdown(ctx)
	_ = server.Close()
}
