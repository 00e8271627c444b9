// Package backoff spaces out retries and polls.
//
// It computes delays and leaves the loop to the caller, since callers differ in what ends a wait: a newer cluster map,
// a deadline, or a server's Retry-After. An [Exponential] reads no clock and allocates nothing, so it can be part of
// every request and of pure state machines.
package backoff

import (
	"context"
	"math/rand/v2"
	"time"
)

// Exponential yields the delays Min, 2*Min, 4*Min and so on, and then stays at Max. Min must be positive, and Max wins
// if it is the smaller one. Both may be changed between calls. It is not safe for concurrent use.
type Exponential struct {
	Min, Max time.Duration

	last time.Duration // result of the last call of Next, or 0
}

// Peek returns the delay that Next would return.
func (b *Exponential) Peek() time.Duration {
	if b.last > b.Max/2 { // compared before doubling, which could overflow
		return b.Max
	}
	return min(max(2*b.last, b.Min), b.Max)
}

// Next returns a delay and doubles the following one.
func (b *Exponential) Next() time.Duration {
	b.last = b.Peek()
	return b.last
}

// Reset starts over at Min.
func (b *Exponential) Reset() { b.last = 0 }

// Wait is [Sleep] for the next delay.
func (b *Exponential) Wait(ctx context.Context) bool { return Sleep(ctx, b.Next()) }

// Jitter returns a random duration in [d/2, d). Clients that have all seen the same failure would otherwise retry at
// the same instants, and overload the server again each time.
func Jitter(d time.Duration) time.Duration {
	if d <= 0 {
		return 0
	}
	return d/2 + rand.N(d-d/2)
}

// Sleep waits for d and returns true, or returns false as soon as ctx is done.
func Sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-ctx.Done():
		return false
	}
}
