package timing

import (
	"time"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// Spacing is a rule for the least time between two rounds. It does not apply to requested rounds.
type Spacing uint8

// Rules of spacing.
const (
	Prompt  Spacing = iota // rounds may be seconds apart
	Metered                // likewise, but rounds that would only extend files stay within a budget of requests
	Strict                 // rounds are at least an interval apart
)

const (
	// requestTime makes that budget 1,500 requests an hour.
	requestTime = time.Hour / 1500
	// roundRequests is more than a round takes for one small file, as TestDrainRequests checks.
	roundRequests = 50
	// bytesPerRequest accounts for large files. S3 cannot append, so the server copies the whole object in parts.
	bytesPerRequest = 8 << 20
	// maxAppendDelay bounds the work that a kill can cost. Files that reach it are copied in larger parts.
	maxAppendDelay = time.Hour
)

// priceAppends returns the time that the budget needs to pay for a round that extends files of these sizes.
func priceAppends(sizes map[posix.Ino]int64) time.Duration {
	requests := int64(roundRequests)
	for _, size := range sizes {
		requests = min(requests+size/bytesPerRequest, int64(maxAppendDelay/requestTime))
	}
	return time.Duration(requests) * requestTime
}

// Hurry ends the spacing of rounds, because the job is about to be killed.
func (p *Policy) Hurry() { p.spacing = Prompt }

// hasOnlyAppends reports whether files have at most grown since the last committed snapshot.
func (p *Policy) hasOnlyAppends() bool { return p.scale.lastEvent.Before(p.committed.start) }

// isHeldBack reports whether the spacing forbids a round at now.
func (p *Policy) isHeldBack(now time.Time) bool {
	elapsed := now.Sub(p.committed.at)
	switch p.spacing {
	case Strict:
		return elapsed < p.interval
	case Metered:
		// A round is paid for afterwards. The price of the next one could grow faster than time passes.
		return p.hasOnlyAppends() && elapsed < priceAppends(p.committed.appended)
	}
	return false
}
