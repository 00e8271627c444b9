// Package periodic schedules background loops on multiples of their period, so that they share one
// wake-up. Waking the Go scheduler costs an idle daemon more CPU than the loops do.
package periodic

import (
	"time"
)

// Until returns the time to the next multiple of period on the wall clock, in (0, period].
func Until(period time.Duration) time.Duration {
	now := time.Now()
	return now.Truncate(period).Add(period).Sub(now)
}

// After is [time.After] for the next multiple of period.
func After(period time.Duration) <-chan time.Time { return time.After(Until(period)) }

// Wake signals the loop that receives from c, unless a signal is pending. c must have a buffer.
func Wake(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// IsClosed reports whether c is closed, without blocking. Nothing may be sent on c.
func IsClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}
