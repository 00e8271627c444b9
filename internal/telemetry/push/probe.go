package push

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/url"
	"sync"
	"time"
)

const (
	probeAfter = time.Second            // that a request has taken, and between two probes
	probeTime  = 3 * time.Second        // for the answer to one
	probeAgain = 250 * time.Millisecond // the same for a store that was silent the last time
)

// ErrSilent is the error of a request to a store that answers nothing at all.
var ErrSilent = errors.New("the store does not answer")

// Watchful is an [http.RoundTripper] that tells a store which takes long for a request from one which is frozen, or gone with its machine: it
// asks for a sign of life meanwhile. No deadline could do that, since a query may rightly take minutes.
type Watchful struct {
	Via    http.RoundTripper
	silent sync.Map // silence by host
}

// silence is when a store was found to be silent, with all patience and at all.
type silence struct{ found, probed time.Time }

// stillSilent spares most requests to a silent store the wait.
func (w *Watchful) stillSilent(r *http.Request) bool {
	known, _ := w.silent.Load(r.URL.Host)
	switch s, _ := known.(silence); {
	case time.Since(s.found) > time.Minute: // it may just be slow by now
		return false
	case time.Since(s.probed) < probeAfter || !w.silent.CompareAndSwap(r.URL.Host, s, silence{s.found, time.Now()}):
		return true
	}
	return !w.lives(r.Context(), r.URL, probeAgain)
}

// RoundTrip implements [http.RoundTripper].
func (w *Watchful) RoundTrip(r *http.Request) (*http.Response, error) {
	if w.stillSilent(r) {
		if r.Body != nil {
			_ = r.Body.Close() // it was not read
		}
		return nil, &net.OpError{Op: "dial", Err: ErrSilent} // by which callers know that nothing was sent
	}
	ctx, end := context.WithCancelCause(r.Context())
	var watch sync.WaitGroup
	watch.Go(func() { end(w.watch(ctx, r.URL)) })
	stop := func() { end(nil); watch.Wait() }
	resp, err := w.Via.RoundTrip(r.WithContext(ctx))
	if err != nil {
		stop()
		return nil, err
	}
	resp.Body = watchedBody{resp.Body, stop}
	return resp, nil
}

// watch returns when ctx ends or the store is silent.
func (w *Watchful) watch(ctx context.Context, at *url.URL) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(probeAfter):
		}
		if !w.lives(ctx, at, probeTime) && ctx.Err() == nil {
			w.silent.Store(at.Host, silence{time.Now(), time.Now()})
			return ErrSilent
		}
	}
}

// lives reports whether the store answers anything in time.
func (w *Watchful) lives(ctx context.Context, at *url.URL, within time.Duration) bool {
	ctx, cancel := context.WithTimeout(ctx, within)
	defer cancel()
	probe := &http.Request{Method: http.MethodHead, URL: &url.URL{Scheme: at.Scheme, Host: at.Host, Path: "/readyz"}, Header: http.Header{}}
	resp, err := w.Via.RoundTrip(probe.WithContext(ctx))
	if err != nil {
		return false
	}
	w.silent.Delete(at.Host)
	return resp.Body.Close() == nil
}

type watchedBody struct {
	io.ReadCloser
	stop func()
}

func (b watchedBody) Close() error {
	defer b.stop()
	return b.ReadCloser.Close()
}
