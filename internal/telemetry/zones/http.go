package zones

import (
	"context"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/common/model"
)

// host returns an address without its port.
func host(addr string) string {
	if h, _, err := net.SplitHostPort(addr); err == nil {
		return h
	}
	return addr
}

// Watch has an HTTP server's connections and requests counted as those of a route. Connections above the given number are told to come
// back later.
func (s *Set) Watch(server *http.Server, route string, most int) {
	z := s.Zone(Servers, route)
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
			c.known.Do(func() { c.identify(r.TLS.PeerCertificates[0].Subject.CommonName) })
		}
		begun, body := time.Now(), &counter{ReadCloser: r.Body}
		r.Body = body
		answer := &answer{ResponseWriter: w, status: http.StatusOK}
		defer func() {
			q := Request{In: body.n, Out: answer.n, Class: classOfStatus(answer.status), Elapsed: time.Since(begun)}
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
		h := &holder{Connection: s.admit(route, c.RemoteAddr().String(), most)}
		if h.Connection != nil {
			s.byConn.Store(c, h)
		}
		return context.WithValue(ctx, connKey{}, h)
	}
	server.ConnState = func(c net.Conn, state http.ConnState) {
		if state != http.StateClosed && state != http.StateHijacked {
			return
		}
		if h, ok := s.byConn.LoadAndDelete(c); ok && state == http.StateHijacked {
			h.(*holder).hijacked = true
		} else if ok {
			h.(*holder).Close("")
		}
	}
}

type connKey struct{}

type holder struct {
	*Connection // nil when it was refused
	known       sync.Once
	hijacked    bool // by the handler, on its goroutine
}

func classOfStatus(code int) Class {
	switch {
	case code < 400:
		return OK
	case code == http.StatusUnauthorized || code == http.StatusForbidden:
		return Denied
	case code == http.StatusServiceUnavailable || code == http.StatusTooManyRequests:
		return Retry
	case code == http.StatusGatewayTimeout || code == http.StatusRequestTimeout:
		return Timeout
	case code < 500:
		return Client
	}
	return Broken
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
func (s *Set) Via(upstream string, next http.RoundTripper) http.RoundTripper {
	return roundTripper(func(r *http.Request) (*http.Response, error) {
		begun := time.Now()
		resp, err := next.RoundTrip(r)
		q := Request{Out: max(r.ContentLength, 0), Elapsed: time.Since(begun), Class: Timeout}
		q.Response = q.Elapsed
		if err == nil {
			q.In, q.Class = max(resp.ContentLength, 0), classOfStatus(resp.StatusCode)
		}
		s.Zone(Upstreams+"@"+upstream, r.URL.Host).Done(q)
		return resp, err
	})
}

type roundTripper func(*http.Request) (*http.Response, error)

func (f roundTripper) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }

// API answers questions about a set below /status/.
type API struct {
	Set           *Set
	Host, Version string
	Describe      func(addr string) Peer
	// MayChange reports whether whoever sent a request may reset and delete zones.
	MayChange func(*http.Request) bool
}

// Handler returns the API.
func (a *API) Handler() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /status/json", func(w http.ResponseWriter, _ *http.Request) { reply(w, a.status()) })
	mux.HandleFunc("GET /status/stream", a.stream)
	mux.HandleFunc("GET /status/connections", a.connections)
	mux.HandleFunc("GET /status/slow", a.slow)
	mux.HandleFunc("GET /status/control", a.control)
	mux.HandleFunc("POST /status/control", a.control)
	return mux
}

func (a *API) status() Status { return a.Set.Status(a.Host, a.Version, a.Describe) }

func reply(w http.ResponseWriter, v any) {
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(v) // the asker is gone when this fails
}

// control answers as nginx-module-vts does.
func (a *API) control(w http.ResponseWriter, r *http.Request) {
	q := r.URL.Query()
	cmd, group, zone := q.Get("cmd"), q.Get("group"), q.Get("zone")
	if group == "" {
		group = "*"
	}
	if zone == "" {
		zone = "*"
	}
	if name, rest, ok := strings.Cut(zone, "@"); ok && (group == Filters || group == Upstreams) { // as that module names them
		group, zone = group+"@"+name, rest
	}
	if kind, _, _ := strings.Cut(group, "@"); !slices.Contains([]string{"*", Servers, Upstreams, Filters, Caches}, kind) {
		http.Error(w, "group is server, upstream, filter, cache or *", http.StatusBadRequest)
		return
	}
	idle, err := model.ParseDuration(q.Get("expire"))
	if q.Get("expire") != "" && err != nil {
		http.Error(w, "expire is a time such as 1h", http.StatusBadRequest)
		return
	}
	switch {
	case cmd == "status":
		reply(w, a.status().only(group, zone))
		return
	case cmd != "reset" && cmd != "delete":
		http.Error(w, "cmd is status, reset or delete", http.StatusBadRequest)
		return
	case r.Method != http.MethodPost:
		http.Error(w, cmd+" changes something: send it by POST", http.StatusMethodNotAllowed)
		return
	case a.MayChange != nil && !a.MayChange(r):
		http.Error(w, cmd+" is for administrators", http.StatusForbidden)
		return
	}
	n := a.Set.Control(cmd, group, zone, time.Duration(idle))
	reply(w, map[string]any{"processingReturn": true, "processingCommandString": cmd, "processingGroupString": group, "processingZoneString": zone, "processingCounts": n})
}
