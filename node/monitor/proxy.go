package monitor

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/http/httputil"
	"net/url"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/stats/push"
)

// newProxy returns a handler that streams requests to a store. via chooses the store.
func newProxy(via http.RoundTripper) http.Handler {
	proxy := &httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) {
			r.Out.URL.RawQuery = r.In.URL.RawQuery // let the store report a malformed one
			r.Out.Header.Del("Authorization")      // meant for this node only
			r.Out.Header.Del("Expect")
		},
		Transport: via, BufferPool: copyBuffers{}, ErrorLog: log.New(io.Discard, "", 0),
		ErrorHandler: func(w http.ResponseWriter, _ *http.Request, err error) {
			if errors.Is(err, errStoreLost) {
				http.Error(w, err.Error(), http.StatusBadGateway) // 503 would invite a retry
				return
			}
			w.Header().Set("Retry-After", "1")
			if !errors.Is(err, errBodyIncomplete) {
				w.Header().Set(push.UndeliveredHeader, "true")
				err = fmt.Errorf("no metrics store is reachable: %w", err)
			}
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
		},
	}
	return limitRequests(rememberBodyEnd(proxy))
}

// rememberBodyEnd keeps a reverse proxy from reading a request's body again after its end.
//
// The proxy's transport reads once more after it has sent the last byte, to check the length. By then the response
// may have begun, at which an HTTP/1 server closes the body. That read would fail, and the transport would close the
// connection in the middle of the response.
func rememberBodyEnd(proxy http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		wrapped := *r // the server inspects the body of the original
		wrapped.Body = &stickyEOFBody{ReadCloser: r.Body}
		proxy.ServeHTTP(w, &wrapped)
	})
}

// stickyEOFBody repeats io.EOF, which the server's body returns together with its last byte.
type stickyEOFBody struct {
	io.ReadCloser
	ended bool
}

func (b *stickyEOFBody) Read(p []byte) (int, error) {
	if b.ended {
		return 0, io.EOF
	}
	n, err := b.ReadCloser.Read(p)
	b.ended = err == io.EOF
	return n, err
}

// copyBuffers implements [httputil.BufferPool].
type copyBuffers struct{}

const copyBufferBytes = 32 << 10 // what the proxy would allocate for each request

var copyBufferPool = sync.Pool{New: func() any { return new([copyBufferBytes]byte) }}

func (copyBuffers) Get() []byte  { return copyBufferPool.Get().(*[copyBufferBytes]byte)[:] }
func (copyBuffers) Put(b []byte) { copyBufferPool.Put((*[copyBufferBytes]byte)(b)) }

var (
	errStoreLost      = errors.New("metrics store failed during the request; not retried on other stores")
	errBodyIncomplete = errors.New("cannot read the request body")
)

// clientBody records a failure to read a request, so that it is not blamed on the store.
type clientBody struct {
	reader io.Reader
	err    atomic.Pointer[error]
}

func (b *clientBody) Read(p []byte) (int, error) {
	n, err := b.reader.Read(p)
	if err != nil && err != io.EOF {
		b.err.Store(new(err))
	}
	return n, err
}

// failoverTransport sends a request to the first reachable store. It never fails over once a store
// may have received the request, because a query that crashed one store would crash the next.
type failoverTransport struct {
	pipeline *pipeline
	via      http.RoundTripper
}

// triedHeader lists the nodes whose stores a proxied request need not try. A node whose store is down
// passes the request on, so that the sender does not have to keep the body.
const triedHeader = "X-Benchfs-Tried"

// RoundTrip implements [http.RoundTripper].
func (f *failoverTransport) RoundTrip(r *http.Request) (resp *http.Response, err error) {
	p := f.pipeline

	// Nodes and stores address each store themselves. Passing their requests on would count one store as two
	// replicas. The two exceptions are the scopes that the sender has not replicated. Any store can take those, and
	// replicates them itself.
	if scope := push.Scope(r.Header.Get(push.ScopeHeader)); scope != push.ScopeDefault && scope != push.ScopeBackfill {
		return tryStore(localTransport{p, p.store}, &url.URL{}, r)
	}

	// The header grows with each hop, which keeps nodes with different maps from passing a request around forever.
	tried := slices.Clone(r.Header.Values(triedHeader))
	proxied := len(tried) > 0

	// While the cluster is forming, wait for its first store.
	await(r.Context(), formationWait, func() bool { return len(p.routeRequest(proxied)) > 0 || !p.expectsStore() })

	// A node that runs a store may still pass a client's request on to a better one. It does not list itself then,
	// so that its store remains the last resort if the request comes back.
	if proxied || !p.replica.runsStore() {
		tried = append(tried, string(p.cfg.Self.ID))
	} else {
		tried = append(tried, "-") // marks the request as proxied
	}

	// The body is streamed and not kept, so the next store can be tried only if none of it was sent.
	err = errors.New("no node runs a metrics store, or none is ready")
	for _, s := range p.routeRequest(proxied) {
		via := f.via

		// An empty URL is the local store. It is exempt from tried, to which this node may just have added itself.
		if s.url == "" {
			via = p.store
		} else if slices.Contains(tried, string(s.Node)) {
			continue
		}
		base, parseErr := url.Parse(s.url)
		if parseErr != nil {
			return nil, parseErr
		}
		r.Header[triedHeader] = tried // r is the proxy's copy
		resp, err = tryStore(via, base, r)
		if err == nil || errors.Is(err, errStoreLost) || errors.Is(err, errBodyIncomplete) {
			break
		}
		tried = append(tried, string(s.Node))
	}
	return resp, err
}

// formationWait is how long a request waits for the leader to choose a store. A query right after the cluster's start
// should succeed, and one to a cluster that cannot form should fail soon.
const formationWait = timing.LeaderWait

// mapLagWait is how long a node that is no store waits for a newer map, which the sender may have.
const mapLagWait = time.Second

// awaitInterval is arbitrary. Requests wait only while the list of stores changes.
const awaitInterval = 20 * time.Millisecond

// await polls until done returns true, ctx is canceled or the timeout expires.
func await(ctx context.Context, timeout time.Duration, done func() bool) {
	for deadline := time.Now().Add(timeout); !done() && ctx.Err() == nil && time.Now().Before(deadline); {
		time.Sleep(awaitInterval)
	}
}

// localTransport sends requests to this node's store, which the sender may know of before this node does.
type localTransport struct {
	pipeline *pipeline
	via      http.RoundTripper
}

// RoundTrip implements [http.RoundTripper].
func (l localTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	p := l.pipeline

	// Wait longer if this node is likely to become a store: it is listed or pinned as one, or has no current map
	// yet. Otherwise allow only for a map that is on its way.
	timeout := mapLagWait
	m := p.cfg.Meta.Map()
	if _, isMember := m.Stores.Member(p.cfg.Self.ID); isMember || p.cfg.Self.PinStore || !p.replica.hasJoined(m) {
		timeout = formationWait
	}
	await(r.Context(), timeout, p.replica.runsStore)
	if !p.replica.runsStore() {
		return nil, &net.OpError{Op: "dial", Err: fmt.Errorf("node %s is not a metrics store", p.cfg.Self.ID)}
	}
	return l.via.RoundTrip(r)
}

// tryStore sends r to the store at base. If that may have received it, the error wraps errStoreLost or
// errBodyIncomplete. Otherwise r can be sent again.
func tryStore(via http.RoundTripper, base *url.URL, r *http.Request) (*http.Response, error) {
	// A dial error alone does not prove that nothing was sent: net/http redials when a reused
	// connection breaks.
	var connected atomic.Bool
	trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { connected.Store(true) }}
	req := r.Clone(httptrace.WithClientTrace(r.Context(), trace))
	req.URL.Scheme = base.Scheme
	req.URL.Host = base.Host
	req.Host = base.Host
	body := &clientBody{reader: r.Body}
	if r.Body != nil {
		req.Body = io.NopCloser(body) // keep it open for the next attempt
	}
	resp, err := via.RoundTrip(req)

	// A client that breaks off its upload also fails the request after it has connected. Test for that first, or it
	// would be reported as a crash of the store.
	if readErr := body.err.Load(); err != nil && readErr != nil {
		return nil, fmt.Errorf("%w: %w", errBodyIncomplete, *readErr)
	}

	// A probe inherits the trace, and so may have connected although the request itself was never sent.
	dial := (*net.OpError)(nil)
	onlyProbed := errors.As(err, &dial) && dial.Op == "dial" && errors.Is(err, push.ErrUnresponsive)
	if err != nil && connected.Load() && !onlyProbed {
		return nil, fmt.Errorf("%w: %w", errStoreLost, err)
	}
	return resp, err
}
