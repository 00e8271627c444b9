package store

import (
	"context"
	"errors"
	"net/http"
	"sync"
	"sync/atomic"
	"time"
)

// gate lets writes in while the store is open, and what reads once the journal was read.
type gate struct {
	opened  chan struct{} // closed when the journal was read, or could not be
	failure error         // set before
	broken  atomic.Pointer[error]

	mu       sync.Mutex
	shutting bool
	inside   sync.WaitGroup
	closing  context.Context // ends when the store is to close
	end      context.CancelFunc
}

// patience is how long a request waits for the journal to be read.
const patience = 5 * time.Second

var errClosed = errors.New("the metrics store is closed")

func newGate() gate {
	ctx, cancel := context.WithCancel(context.Background())
	return gate{opened: make(chan struct{}), closing: ctx, end: cancel}
}

func (g *gate) open(err error) {
	g.failure = err
	close(g.opened)
}

// Ready waits until the store answers queries. It returns why it never will, or ctx.Err().
func (g *gate) Ready(ctx context.Context) error {
	select {
	case <-g.opened:
		return g.failure
	case <-ctx.Done():
		return ctx.Err()
	}
}

// enter reports a request that has begun.
func (g *gate) enter() error {
	if err := g.broken.Load(); err != nil {
		return *err
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.shutting {
		return errClosed
	}
	g.inside.Add(1)
	return nil
}

// guard lets requests through the gate. Their contexts end when the store is to close.
func (g *gate) guard(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := g.enter(); err != nil {
			unavailable(w, err)
			return
		}
		defer g.inside.Done()
		ctx, cancel := context.WithCancel(r.Context())
		defer cancel()
		defer context.AfterFunc(g.closing, cancel)()
		next.ServeHTTP(w, r.WithContext(ctx))
	})
}

func unavailable(w http.ResponseWriter, err error) {
	w.Header().Set("Retry-After", "1")
	http.Error(w, err.Error(), http.StatusServiceUnavailable)
}

// whenRead keeps a request waiting while the journal is read, but not for long.
func (g *gate) whenRead(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithTimeoutCause(r.Context(), patience, errors.New("the metrics store is still reading its journal"))
		defer cancel()
		if err := g.Ready(ctx); err != nil {
			unavailable(w, errors.Join(context.Cause(ctx), g.failure))
			return
		}
		next.ServeHTTP(w, r)
	})
}

// shut ends the requests and waits for them. It reports false when that was done before.
func (g *gate) shut() bool {
	g.mu.Lock()
	before := g.shutting
	g.shutting = true
	g.mu.Unlock()
	g.end()
	<-g.opened
	g.inside.Wait()
	return !before
}
