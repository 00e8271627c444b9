package fusefs

import (
	"context"
	"sync"
	"time"
)

// How long a request goes on after its caller was sent a signal. Programs do not expect EINTR from a file system, but they want to be
// stopped when the cluster does not answer. Who repeats a change of a name, as Go programs do, finds that it was made already: so that
// takes longer than a new leader needs, or a mount that has died.
const (
	patience       = time.Second
	changePatience = 15 * time.Second

	signalTick = 20 * time.Millisecond
)

// signals ends the requests whose callers were sent one. It looks from time to time: a goroutine for each request would wake another thread.
type signals struct {
	mu       sync.Mutex
	requests map[*request]struct{} // nil while no look is due
}

type request struct {
	signal   <-chan struct{}
	patience time.Duration // what is left of it
	cancel   context.CancelFunc
}

// watch returns a context that ends some time after signal is closed.
func (s *signals) watch(ctx context.Context, signal <-chan struct{}, patience time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	r := &request{signal, patience, cancel}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.requests == nil {
		s.requests = map[*request]struct{}{}
		time.AfterFunc(signalTick, s.look)
	}
	s.requests[r] = struct{}{}
	return ctx, func() {
		cancel()
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.requests, r)
	}
}

func (s *signals) look() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.requests) == 0 {
		s.requests = nil
		return
	}
	for r := range s.requests {
		select {
		case <-r.signal:
			r.patience -= signalTick
		default:
		}
		if r.patience < 0 {
			r.cancel()
		}
	}
	time.AfterFunc(signalTick, s.look)
}
