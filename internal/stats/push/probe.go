package push

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"net/http"
	"net/url"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
)

// Most requests should end before the first probe, a loaded store should pass it, and a store that is known to be dead
// should add little to each query.
const (
	probeInterval  = time.Second            // before the first probe and between probes
	probeTimeout   = 3 * time.Second        // for a probe's response
	reprobeTimeout = 250 * time.Millisecond // timeout if the store was already unresponsive
	outageTTL      = time.Minute            // after which the store gets a full-length probe again

	dialTimeout = 2 * time.Second // bounds the wait for a dead node, and allows for one lost SYN
)

// NewTransport returns a transport for the HTTP ports of other nodes. tlsConfig may be nil.
//
// It does not limit the wait for a response, because a proxied query may take as long as the store that runs it
// allows. Callers need a deadline or a [ProbingTransport].
func NewTransport(tlsConfig *tls.Config) *http.Transport {
	return &http.Transport{
		DialContext:         (&net.Dialer{Timeout: dialTimeout}).DialContext,
		IdleConnTimeout:     time.Minute,
		MaxIdleConnsPerHost: 8,
		TLSClientConfig:     tlsConfig,
	}
}

// ErrUnresponsive is returned for requests to a store that fails its liveness probe.
var ErrUnresponsive = errors.New("metrics store is not responding")

// ProbingTransport is an [http.RoundTripper] that sends liveness probes while a request is in
// flight, to distinguish a slow request from a hung or dead store. A deadline would not work,
// because a valid query can take minutes.
type ProbingTransport struct {
	Base    http.RoundTripper
	outages sync.Map           // host to outage
	probes  singleflight.Group // by host
}

// outage records when a store failed a full-length probe and when it was last probed.
type outage struct{ detected, probed time.Time }

// shouldFailFast reports whether r is addressed to a store that is still unresponsive.
func (w *ProbingTransport) shouldFailFast(r *http.Request) bool {
	// During an outage, one request per interval wins the swap and probes briefly, and all others fail at once.
	known, _ := w.outages.Load(r.URL.Host)
	switch s, _ := known.(outage); {
	case time.Since(s.detected) > outageTTL:
		// No outage is known, or it is old. The store may be alive by now, but too slow for the short probe.
		return false
	case time.Since(s.probed) < probeInterval ||
		!w.outages.CompareAndSwap(r.URL.Host, s, outage{s.detected, time.Now()}):
		return true
	}
	return !w.probe(r.Context(), r.URL, reprobeTimeout)
}

// RoundTrip implements [http.RoundTripper].
func (w *ProbingTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	if w.shouldFailFast(r) {
		if r.Body != nil {
			_ = r.Body.Close() // required of a RoundTripper
		}
		return nil, &net.OpError{Op: "dial", Err: ErrUnresponsive} // a dial error signals that nothing was sent
	}
	ctx, cancel := context.WithCancelCause(r.Context())
	var wg sync.WaitGroup
	wg.Go(func() { cancel(w.monitor(ctx, r.URL)) })
	stop := func() {
		cancel(nil)
		wg.Wait()
	}
	resp, err := w.Base.RoundTrip(r.WithContext(ctx))
	if err != nil {
		stop()
		return nil, err
	}

	// The store can also hang in the middle of its response, so probing continues until the body is closed.
	resp.Body = monitoredBody{resp.Body, stop}
	return resp, nil
}

// monitor probes the store until ctx is done or a probe fails.
func (w *ProbingTransport) monitor(ctx context.Context, u *url.URL) error {
	for backoff.Sleep(ctx, probeInterval) {
		if !w.probe(ctx, u, probeTimeout) && ctx.Err() == nil {
			w.outages.Store(u.Host, outage{time.Now(), time.Now()})
			return ErrUnresponsive
		}
	}
	return nil
}

// probe reports whether the store sends any response within the timeout.
func (w *ProbingTransport) probe(ctx context.Context, u *url.URL, timeout time.Duration) bool {
	// A probe usually needs a new connection. If each caller sent its own and abandoned it, a slow store would get
	// ever more handshakes. So callers share one probe, which outlives them, and a late response still ends the outage.
	result := w.probes.DoChan(u.Host, func() (any, error) { return nil, w.sendProbe(context.WithoutCancel(ctx), u) })
	select {
	case r := <-result:
		return r.Err == nil
	case <-ctx.Done():
	case <-time.After(timeout):
	}
	return false
}

// sendProbe ends the store's outage if the store responds.
func (w *ProbingTransport) sendProbe(ctx context.Context, u *url.URL) error {
	ctx, cancel := context.WithTimeout(ctx, timing.AttemptTimeout)
	defer cancel()
	target := &url.URL{Scheme: u.Scheme, Host: u.Host, Path: "/readyz"}
	probe := &http.Request{Method: http.MethodHead, URL: target, Header: http.Header{}}
	resp, err := w.Base.RoundTrip(probe.WithContext(ctx))
	if err != nil {
		return err
	}
	w.outages.Delete(u.Host)
	return resp.Body.Close()
}

type monitoredBody struct {
	io.ReadCloser
	stop func()
}

func (b monitoredBody) Close() error {
	defer b.stop()
	return b.ReadCloser.Close()
}
