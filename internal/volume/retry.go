package volume

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// verdict is what a failed attempt means for the next one.
type verdict uint8

const (
	final verdict = iota // the caller's answer
	moved                // ask elsewhere, or with a newer cluster map
	busy                 // ask again after a moment
	lost                 // the node did not answer; whether it did the work is not known
)

// judge reads an error of package rpc.
func judge(err error) verdict {
	var s *wire.Status
	switch {
	case errors.As(err, &s) && s.Class == wire.Redirect:
		return moved
	case errors.As(err, &s) && s.Class == wire.Transient:
		return busy
	case errors.Is(err, rpc.ErrUnavailable), errors.Is(err, rpc.ErrUnknown):
		return lost
	}
	return final
}

const (
	firstPause = 2 * time.Millisecond
	lastPause  = 500 * time.Millisecond

	attemptTime = 10 * time.Second
	forever     = 1 << 62 // for requests that must not be sent with a new number
)

// retry paces the attempts of one call.
type retry struct {
	begun    time.Time
	deadline time.Time
	tries    int
	pause    time.Duration // the next one's upper bound
	hops     int           // redirects followed since the last pause
}

func newRetry(timeout time.Duration) retry {
	now := time.Now()
	return retry{begun: now, deadline: now.Add(timeout), pause: firstPause}
}

// next counts an attempt, and returns a context that tells the node of those before.
func (r *retry) next(ctx context.Context) context.Context {
	if r.tries++; r.tries == 1 {
		return ctx
	}
	return rpc.Again(ctx, zones.Retries{Count: r.tries - 1, Elapsed: time.Since(r.begun)})
}

// attempt gives one attempt a time of its own, so that a node which is there but silent does not use up the caller's.
func attempt(ctx context.Context) (context.Context, context.CancelFunc) {
	if d, ok := ctx.Deadline(); !ok || time.Until(d) <= attemptTime {
		return ctx, func() {} // package rpc gives calls without a deadline attemptTime
	}
	return context.WithTimeout(ctx, attemptTime)
}

// follow allows a few redirects to be followed at once; two nodes that point at each other, as they may during an election,
// must not keep the client spinning.
func (r *retry) follow(ctx context.Context, cause error) error {
	if r.hops++; r.hops <= 2 {
		return ctx.Err()
	}
	return r.wait(ctx, cause)
}

// wait sleeps before the next attempt: twice as long each time, and a random part of it, so that many clients do not come
// back in step. It returns an error when ctx has ended or the time for attempts is over; cause is why the last one failed.
func (r *retry) wait(ctx context.Context, cause error) error {
	d := r.pause/2 + rand.N(r.pause/2)
	r.pause = min(2*r.pause, lastPause)
	r.hops = 0
	if time.Now().Add(d).After(r.deadline) {
		return &unavailable{cause}
	}
	return sleep(ctx, d)
}

// sleep returns after d, or with an error when ctx ends before.
func sleep(ctx context.Context, d time.Duration) error {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
