package monitor

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/http/httputil"
	"net/url"
	"slices"
	"sync/atomic"

	"github.com/benchfs/benchfs/internal/telemetry/push"
)

// newProxy returns a handler that forwards store API requests, preferring the stores that this node
// pushes to.
func (p *pipeline) newProxy(via http.RoundTripper) http.Handler {
	return &httputil.ReverseProxy{
		Rewrite:   func(r *httputil.ProxyRequest) { r.Out.Header.Del("Authorization") }, // meant for this node only
		Transport: &failoverTransport{p, via},
		ErrorHandler: func(w http.ResponseWriter, _ *http.Request, err error) {
			if errors.Is(err, errStoreLost) {
				http.Error(w, err.Error(), http.StatusBadGateway) // 503 would invite a retry
				return
			}
			w.Header().Set("Retry-After", "1")
			http.Error(w, "no metrics store is reachable: "+err.Error(), http.StatusServiceUnavailable)
		},
	}
}

var errStoreLost = errors.New("metrics store failed during the request; not retried on other stores")

// failoverTransport sends a request to the first reachable store. It never fails over once a store
// may have received the request, because a query that crashed one store would crash the next.
type failoverTransport struct {
	pipeline *pipeline
	via      http.RoundTripper
}

// RoundTrip implements [http.RoundTripper].
func (f *failoverTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	addrs, _ := f.pipeline.storeAddrs()
	err := errors.New("no node runs a metrics store")
	for _, id := range push.ChooseStores(string(f.pipeline.cfg.Self.ID), slices.Collect(maps.Keys(addrs)), len(addrs)) {
		base, parseErr := url.Parse(addrs[id])
		if parseErr != nil {
			return nil, parseErr
		}
		// A dial error alone does not prove that nothing was sent: net/http redials when a reused
		// connection breaks.
		var connected atomic.Bool
		trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { connected.Store(true) }}
		req := r.Clone(httptrace.WithClientTrace(r.Context(), trace))
		req.URL.Scheme, req.URL.Host, req.Host = base.Scheme, base.Host, base.Host
		if r.Body != nil {
			req.Body = io.NopCloser(r.Body) // keep it open for the next attempt
		}
		var resp *http.Response
		if resp, err = f.via.RoundTrip(req); err == nil {
			return resp, nil
		}
		dial := (*net.OpError)(nil)
		onlyProbed := errors.As(err, &dial) && dial.Op == "dial" && errors.Is(err, push.ErrUnresponsive)
		if connected.Load() && !onlyProbed {
			return nil, fmt.Errorf("%w: %w", errStoreLost, err)
		}
	}
	return nil, err
}
