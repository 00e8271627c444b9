package node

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

// otherStore answers in place of a metrics store that this node does not have: it passes requests on to one that it pushes to.
func (n *Node) otherStore(via http.RoundTripper) http.Handler {
	return &httputil.ReverseProxy{
		Rewrite:   func(r *httputil.ProxyRequest) { r.Out.Header.Del("Authorization") }, // it was for this node
		Transport: &firstStore{n, via},
		ErrorHandler: func(w http.ResponseWriter, _ *http.Request, err error) {
			if errors.Is(err, errStoreLost) {
				http.Error(w, err.Error(), http.StatusBadGateway) // 503 would invite a retry
				return
			}
			w.Header().Set("Retry-After", "1")
			http.Error(w, "no metrics store answers: "+err.Error(), http.StatusServiceUnavailable)
		},
	}
}

var errStoreLost = errors.New("metrics store failed during the request; not retried on other stores")

// firstStore sends a request to the first reachable store. It never fails over once a store may
// have received the request, because a query that crashed one store would crash the next.
type firstStore struct {
	node *Node
	via  http.RoundTripper
}

// RoundTrip implements [http.RoundTripper].
func (f *firstStore) RoundTrip(r *http.Request) (*http.Response, error) {
	addrs, _ := f.node.storeAddrs()
	err := errors.New("the cluster has none")
	for _, id := range push.Choose(string(f.node.self.ID), slices.Collect(maps.Keys(addrs)), len(addrs)) {
		base, bad := url.Parse(addrs[id])
		if bad != nil {
			return nil, bad
		}
		// A dial error alone does not prove that nothing was sent: net/http redials when a reused
		// connection breaks.
		var connected atomic.Bool
		trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { connected.Store(true) }}
		to := r.Clone(httptrace.WithClientTrace(r.Context(), trace))
		to.URL.Scheme, to.URL.Host, to.Host = base.Scheme, base.Host, base.Host
		if r.Body != nil {
			to.Body = io.NopCloser(r.Body) // the next one may need it
		}
		var resp *http.Response
		if resp, err = f.via.RoundTrip(to); err == nil {
			return resp, nil
		}
		dial := (*net.OpError)(nil)
		onlyProbed := errors.As(err, &dial) && dial.Op == "dial" && errors.Is(err, push.ErrSilent)
		if connected.Load() && !onlyProbed {
			return nil, fmt.Errorf("%w: %w", errStoreLost, err)
		}
	}
	return nil, err
}
