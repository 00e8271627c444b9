package node

import (
	"errors"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"slices"

	"github.com/benchfs/benchfs/internal/telemetry/metrics"
)

// otherStore answers in place of a metrics store that this node does not have: it passes requests on to one that it pushes to.
func (n *Node) otherStore(via http.RoundTripper) http.Handler {
	return &httputil.ReverseProxy{
		Rewrite:   func(r *httputil.ProxyRequest) { r.Out.Header.Del("Authorization") }, // it was for this node
		Transport: &firstStore{n, via},
		ErrorHandler: func(w http.ResponseWriter, _ *http.Request, err error) {
			w.Header().Set("Retry-After", "1")
			http.Error(w, "no metrics store answers: "+err.Error(), http.StatusServiceUnavailable)
		},
	}
}

// firstStore sends a request to the first store that can be reached.
type firstStore struct {
	node *Node
	via  http.RoundTripper
}

// RoundTrip implements [http.RoundTripper].
func (f *firstStore) RoundTrip(r *http.Request) (*http.Response, error) {
	addrs, _ := f.node.storeAddrs()
	err := errors.New("the cluster has none")
	for _, id := range metrics.Choose(string(f.node.self.ID), slices.Collect(maps.Keys(addrs)), len(addrs)) {
		base, bad := url.Parse(addrs[id])
		if bad != nil {
			return nil, bad
		}
		to := r.Clone(r.Context())
		to.URL.Scheme, to.URL.Host, to.Host = base.Scheme, base.Host, base.Host
		if r.Body != nil {
			to.Body = io.NopCloser(r.Body) // the next one may need it
		}
		var resp *http.Response
		resp, err = f.via.RoundTrip(to)
		dial := (*net.OpError)(nil)
		if unsent := errors.As(err, &dial) && dial.Op == "dial"; !unsent && (r.Body != nil || !errors.Is(err, metrics.ErrSilent)) {
			return resp, err
		}
	}
	return nil, err
}
