// Package demand decides whether a right is worth requesting from the leader.
//
// A right, such as the delegation of a directory or of a file's locks, lets a client work without round trips. But it
// costs one to get, and any other client that needs the object must wait for a recall. It therefore pays only if the
// client keeps using the object and others stay away. A [Tracker] predicts both from the recent past:
//
//   - A use is an operation that the right makes cheaper, or would. A streak of uses speaks for a request.
//   - A conflict is a refusal, a recall or another sign of a second client. It ends the streak and starts a pause.
//
// A request is worthwhile when the streak is long enough and no pause is in effect. A wrong prediction costs only time:
// whether a right may be granted or used is decided elsewhere.
//
// The package has no locks and reads no clock. The caller serializes calls and passes the time.
package demand

import (
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
)

// Policy says how much evidence one kind of right needs. A field that is zero turns its rule off.
type Policy struct {
	// Streak is the number of uses in a row that make a request worthwhile.
	Streak int
	// MaxStreak lets the required streak double with each conflict, up to this length.
	MaxStreak int
	// Gap is the longest time between two uses of one streak.
	Gap time.Duration

	// Pause is how long no request is worthwhile after a conflict.
	Pause time.Duration
	// MaxPause lets the pause double with each conflict, up to this length.
	MaxPause time.Duration
	// Tolerated is the number of conflicts at the start of a burst that cause no pause. A burst lasts while conflicts
	// are less than Pause apart.
	Tolerated int
}

// Tracker holds the evidence for and against requesting one right. Copies are independent of each other.
type Tracker struct {
	policy *Policy

	streak   int // uses since the last conflict, restart or gap
	required int // the streak that makes a request worthwhile
	lastUse  time.Time

	burst        int // conflicts in the current burst
	lastConflict time.Time
	pauses       backoff.Exponential
	pause        time.Duration // counted from lastConflict
}

// New returns a tracker that has seen nothing yet. It retains p, which must not change.
func New(p *Policy) Tracker { return Tracker{policy: p, required: p.Streak} }

// RecordUse extends the streak, or starts a new one after a gap.
func (t *Tracker) RecordUse(now time.Time) {
	if t.policy.Gap > 0 && now.Sub(t.lastUse) > t.policy.Gap {
		t.streak = 0
	}
	t.streak++
	t.lastUse = now
}

// RestartStreak discards the uses so far, without the penalties of a conflict.
func (t *Tracker) RestartStreak() { t.streak = 0 }

// RecordConflict ends the streak and starts a pause, unless the policy tolerates the conflict.
func (t *Tracker) RecordConflict(now time.Time) { t.RecordCostlyConflict(now, t.policy.Pause) }

// RecordCostlyConflict is like RecordConflict with another minimum for the pause.
func (t *Tracker) RecordCostlyConflict(now time.Time, minPause time.Duration) {
	p := t.policy

	// Clients that take turns would each earn the right, only to lose it at once. Doubling the requirement makes such
	// wasted requests ever rarer. But a streak that exceeds even the doubled requirement shows that the right has paid
	// for itself before this conflict, so the next request need not be harder than the first.
	if p.MaxStreak > 0 {
		t.required = min(2*t.required, p.MaxStreak)
		if t.streak > t.required {
			t.required = p.Streak
		}
	}
	t.streak = 0

	// Bursts are measured by the policy's pause and not by minPause, which prices only this conflict. A new burst
	// renews the tolerance, but does not undo the doubling of the pauses.
	if now.Sub(t.lastConflict) >= p.Pause {
		t.burst = 0
	}
	t.burst++
	t.lastConflict = now

	t.pause = 0
	if t.burst > p.Tolerated {
		// The bounds are set each time, since minPause differs between conflicts. It wins over a smaller MaxPause,
		// so a policy without one gets a pause that does not grow.
		t.pauses.Min, t.pauses.Max = minPause, max(minPause, p.MaxPause)
		t.pause = t.pauses.Next()
	}
}

// IsWorthwhile reports whether the right should be requested now. Only the next use notices a gap, so an operation that
// has completed a streak keeps its verdict however long it takes.
func (t *Tracker) IsWorthwhile(now time.Time) bool {
	paused := t.pause > 0 && now.Sub(t.lastConflict) < t.pause
	return t.streak >= t.required && !paused
}

// HasCalmedDown reports whether the last pause has been over for its own length plus the policy's Gap. The caller may
// then drop the tracker. If it did so as soon as the pause ends, the next conflict would look like the first, and the
// pause would never grow.
func (t *Tracker) HasCalmedDown(now time.Time) bool {
	return now.Sub(t.lastConflict) > 2*t.pause+t.policy.Gap
}
