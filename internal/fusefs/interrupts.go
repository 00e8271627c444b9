package fusefs

import (
	"context"
	"sync"
	"time"
)

// Grace periods for which a request continues after its caller receives a signal. Applications do
// not expect EINTR from a file system, but must remain interruptible if the cluster hangs. Retrying
// a namespace mutation after EINTR, as Go programs do, fails if it was already applied, so
// mutationGrace outlasts a leader failover or the lease of a crashed mount.
const (
	interruptGrace = time.Second
	mutationGrace  = 15 * time.Second

	pollInterval = 20 * time.Millisecond
)

// interruptWatcher cancels interrupted requests. It polls, because a goroutine per request would
// cost a thread wakeup each time.
type interruptWatcher struct {
	mu       sync.Mutex
	requests map[*watchedRequest]struct{} // nil while no poll is scheduled
}

type watchedRequest struct {
	signal <-chan struct{}
	grace  time.Duration // remaining
	cancel context.CancelFunc
}

// watch returns a context that is cancelled once grace has elapsed after signal is closed.
func (w *interruptWatcher) watch(ctx context.Context, signal <-chan struct{}, grace time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	r := &watchedRequest{signal, grace, cancel}
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.requests == nil {
		w.requests = map[*watchedRequest]struct{}{}
		time.AfterFunc(pollInterval, w.poll)
	}
	w.requests[r] = struct{}{}
	return ctx, func() {
		cancel()
		w.mu.Lock()
		defer w.mu.Unlock()
		delete(w.requests, r)
	}
}

func (w *interruptWatcher) poll() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(w.requests) == 0 {
		w.requests = nil
		return
	}
	for r := range w.requests {
		select {
		case <-r.signal:
			r.grace -= pollInterval
		default:
		}
		if r.grace < 0 {
			r.cancel()
		}
	}
	time.AfterFunc(pollInterval, w.poll)
}
