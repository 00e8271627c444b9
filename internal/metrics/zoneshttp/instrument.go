package zoneshttp

import (
	"context"
	"crypto/x509"
	"io"
	"net"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/felixge/httpsnoop"

	"github.com/benchfs/benchfs/internal/stats/zones"
)

// InstrumentServer counts the server's connections and requests under route. It wraps server.Handler and replaces
// ConnContext and ConnState, so call it before the server starts.
func InstrumentServer(s *zones.Set, server *http.Server, route string) {
	z := s.Zone(zones.Servers, route)
	var conns sync.Map // net.Conn to *connState
	next := server.Handler
	server.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c := r.Context().Value(connKey{}).(*connState)

		// A connection is registered before its handshake, so its certificate is known only now, and with HTTP/2
		// several requests may get here at once. Nodes, whose certificates are also valid for servers, can share
		// one, and so stay listed by address.
		if r.TLS != nil && len(r.TLS.PeerCertificates) > 0 &&
			!slices.Contains(r.TLS.PeerCertificates[0].ExtKeyUsage, x509.ExtKeyUsageServerAuth) {
			c.identifyOnce.Do(func() { c.Identify(r.TLS.PeerCertificates[0].Subject.CommonName) })
		}

		// Recording is deferred because a proxy aborts a broken response by panicking.
		start := time.Now()
		body := &countingReader{ReadCloser: r.Body}
		r.Body = body

		// A handler that never calls WriteHeader responds with 200.
		resp := httpsnoop.Metrics{Code: http.StatusOK}
		defer func() {
			class := classOfStatus(resp.Code)
			q := zones.Request{In: body.n, Out: resp.Written, Class: class, Elapsed: time.Since(start)}
			if c.hijacked || w.Header().Get("Content-Type") == "text/event-stream" {
				q.Elapsed = 0 // the lifetime of a stream is not latency
			}
			c.Record(z, q)
			if c.hijacked {
				c.Close("stream ended")
			}
		}()
		resp.CaptureMetrics(w, func(w http.ResponseWriter) { next.ServeHTTP(w, r) })
	})

	// Handlers get only the context, and ConnState only the connection, so the state is kept under both.
	server.ConnContext = func(ctx context.Context, c net.Conn) context.Context {
		h := &connState{Connection: s.Connect(route, c.RemoteAddr().String(), "")}
		conns.Store(c, h)
		return context.WithValue(ctx, connKey{}, h)
	}
	server.ConnState = func(c net.Conn, state http.ConnState) {
		if state != http.StateClosed && state != http.StateHijacked {
			return
		}

		// The server never reports the end of a hijacked connection, such as a WebSocket. The end of its handler
		// stands in for that.
		if h, ok := conns.LoadAndDelete(c); ok && state == http.StateHijacked {
			// This needs no lock, because Hijack calls this hook in the goroutine of the handler that reads the
			// flag.
			h.(*connState).hijacked = true
		} else if ok {
			h.(*connState).Close("")
		}
	}
}

type connKey struct{}

type connState struct {
	*zones.Connection
	identifyOnce sync.Once
	hijacked     bool // accessed only on the handler's goroutine
}

func classOfStatus(code int) zones.Class {
	switch {
	case code < 400:
		return zones.OK
	case code == http.StatusUnauthorized || code == http.StatusForbidden:
		return zones.Denied
	case code == http.StatusServiceUnavailable || code == http.StatusTooManyRequests:
		return zones.Retry
	case code == http.StatusGatewayTimeout || code == http.StatusRequestTimeout:
		return zones.Timeout
	case code < 500:
		return zones.ClientError
	}
	return zones.ServerError
}

type countingReader struct {
	io.ReadCloser
	n int64
}

func (c *countingReader) Read(p []byte) (int, error) {
	n, err := c.ReadCloser.Read(p)
	c.n += int64(n)
	return n, err
}

// InstrumentTransport counts the requests sent through next in the named upstream group.
func InstrumentTransport(s *zones.Set, upstream string, next http.RoundTripper) http.RoundTripper {
	return roundTripper(func(r *http.Request) (*http.Response, error) {
		start := time.Now()
		resp, err := next.RoundTrip(r)
		q := zones.Request{Out: max(r.ContentLength, 0), Elapsed: time.Since(start), Class: zones.Timeout}
		q.Response = q.Elapsed
		if err == nil {
			q.In = max(resp.ContentLength, 0)
			q.Class = classOfStatus(resp.StatusCode)
		}
		s.Zone(zones.Upstreams+"@"+upstream, r.URL.Host).Record(q)
		return resp, err
	})
}

type roundTripper func(*http.Request) (*http.Response, error)

func (f roundTripper) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }
