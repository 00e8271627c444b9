package zoneshttp

import (
	"context"
	"io"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/telemetry/zones"
)

// Watch has an HTTP server's connections and requests counted as those of a route. Connections above the given number are told to come
// back later.
func InstrumentServer(s *zones.Set, server *http.Server, route string, most int) {
	z := s.Zone(zones.Servers, route)
	var conns sync.Map // net.Conn to *connState
	next := server.Handler
	server.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c := r.Context().Value(connKey{}).(*holder)
		if c.Connection == nil {
			w.Header().Set("Connection", "close")
			w.Header().Set("Retry-After", "1")
			http.Error(w, "too many connections", http.StatusServiceUnavailable)
			return
		}
		if r.TLS != nil && len(r.TLS.PeerCertificates) > 0 {
			c.known.Do(func() { c.Identify(r.TLS.PeerCertificates[0].Subject.CommonName) })
		}
		begun, body := time.Now(), &counter{ReadCloser: r.Body}
		r.Body = body
		answer := &answer{ResponseWriter: w, status: http.StatusOK}
		defer func() {
			q := zones.Request{In: body.n, Out: answer.n, Class: classOfStatus(answer.status), Elapsed: time.Since(begun)}
			if c.hijacked || w.Header().Get("Content-Type") == "text/event-stream" {
				q.Elapsed = 0 // nobody has waited for a stream to end
			}
			if c.Done(z, q); c.hijacked {
				c.Close("its stream has ended")
			}
		}()
		next.ServeHTTP(answer, r)
	})
	server.ConnContext = func(ctx context.Context, c net.Conn) context.Context {
		h := &holder{Connection: s.Admit(route, c.RemoteAddr().String(), most)}
		if h.Connection != nil {
			conns.Store(c, h)
		}
		return context.WithValue(ctx, connKey{}, h)
	}
	server.ConnState = func(c net.Conn, state http.ConnState) {
		if state != http.StateClosed && state != http.StateHijacked {
			return
		}
		if h, ok := conns.LoadAndDelete(c); ok && state == http.StateHijacked {
			h.(*holder).hijacked = true
		} else if ok {
			h.(*holder).Close("")
		}
	}
}

type connKey struct{}

type holder struct {
	*zones.Connection // nil when it was refused
	known             sync.Once
	hijacked          bool // by the handler, on its goroutine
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
		return zones.Client
	}
	return zones.Broken
}

type counter struct {
	io.ReadCloser
	n int64
}

func (c *counter) Read(p []byte) (int, error) {
	n, err := c.ReadCloser.Read(p)
	c.n += int64(n)
	return n, err
}

// answer counts what a handler writes.
type answer struct {
	http.ResponseWriter
	status int
	n      int64
}

// Unwrap lets [http.ResponseController] flush and take over the connection.
func (a *answer) Unwrap() http.ResponseWriter { return a.ResponseWriter }

// Flush implements [http.Flusher], without which gRPC answers nothing.
func (a *answer) Flush() { _ = http.NewResponseController(a.ResponseWriter).Flush() } // the client is gone when this fails

func (a *answer) WriteHeader(status int) {
	a.status = status
	a.ResponseWriter.WriteHeader(status)
}

func (a *answer) Write(p []byte) (int, error) {
	n, err := a.ResponseWriter.Write(p)
	a.n += int64(n)
	return n, err
}

// ReadFrom keeps the way on which files are sent without a copy.
func (a *answer) ReadFrom(r io.Reader) (int64, error) {
	n, err := io.Copy(a.ResponseWriter, r)
	a.n += n
	return n, err
}

// Via counts the requests that an HTTP client sends, as those of an upstream.
func InstrumentTransport(s *zones.Set, upstream string, next http.RoundTripper) http.RoundTripper {
	return roundTripper(func(r *http.Request) (*http.Response, error) {
		begun := time.Now()
		resp, err := next.RoundTrip(r)
		q := zones.Request{Out: max(r.ContentLength, 0), Elapsed: time.Since(begun), Class: zones.Timeout}
		q.Response = q.Elapsed
		if err == nil {
			q.In, q.Class = max(resp.ContentLength, 0), classOfStatus(resp.StatusCode)
		}
		s.Zone(zones.Upstreams+"@"+upstream, r.URL.Host).Done(q)
		return resp, err
	})
}

type roundTripper func(*http.Request) (*http.Response, error)

func (f roundTripper) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }
