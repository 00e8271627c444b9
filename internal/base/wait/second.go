package wait

import (
	"context"
	"time"
)

// PastSecond waits while the clock is within the second of a timestamp that has no fraction. It fails only if ctx ends.
//
// Such a timestamp does not identify the contents of a file until its second is over, because a further write would
// get the same one. Git knows this as the problem of racily clean files. A timestamp in the future causes no wait: a
// program has set it, or it is from a clock that says nothing about ours.
func PastSecond(ctx context.Context, stamp time.Time) error {
	// The kernel stamps files with the time of its last tick, which is up to 10 ms old. The rest of the margin is for
	// a file server whose clock is slightly behind.
	const window = time.Second + 50*time.Millisecond

	age := time.Since(stamp)
	if stamp.Nanosecond() != 0 || age < 0 || age >= window {
		return nil
	}
	select {
	case <-time.After(window - age):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
