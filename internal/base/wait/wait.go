// Package wait waits for channels to be closed and for background goroutines to end.
package wait

import (
	"context"
	"errors"
	"sync"
	"time"
)

// Closed waits until c is closed, or returns the context's error.
func Closed(ctx context.Context, c <-chan struct{}) error {
	select {
	case <-c:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// ErrTimeout is returned by [Within].
var ErrTimeout = errors.New("timed out")

// Within is like [Closed], but returns ErrTimeout after d.
func Within(ctx context.Context, c <-chan struct{}, d time.Duration) error {
	select {
	case <-c:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(d):
		return ErrTimeout
	}
}

// OrAbandon calls fn in a goroutine, and waits at most d for it to return. It is for cleanup that cannot be canceled.
func OrAbandon(d time.Duration, fn func()) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		fn()
	}()
	_ = Within(context.Background(), done, d)
}

// Group holds the background goroutines of a volume.
type Group struct {
	Ctx    context.Context // ends with Cancel or Stop
	Cancel context.CancelFunc

	mu      sync.Mutex
	stopped bool
	running sync.WaitGroup
}

// NewGroup returns an empty group, which the caller must stop.
func NewGroup() *Group {
	ctx, cancel := context.WithCancel(context.Background())
	return &Group{Ctx: ctx, Cancel: cancel}
}

// Go runs fn in a goroutine. It returns false instead if the group has been stopped.
func (g *Group) Go(fn func()) bool {
	// A WaitGroup must not gain its first goroutine while Wait is running. The lock orders each start before Stop,
	// or refuses it.
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.stopped {
		g.running.Go(fn)
	}
	return !g.stopped
}

// Stop cancels the group and keeps new goroutines from starting. The result waits for the others.
func (g *Group) Stop() (wait func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.stopped = true
	g.Cancel()
	return g.running.Wait
}
