package timing

import (
	"maps"
	"time"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
)

const (
	// maxPeriod is the time between observations. Each costs the writers a report, and four resolve a pause.
	maxPeriod = minPause / 4

	// minSpacing is the least time between committed rounds. Each costs requests at the destination.
	minSpacing = 5 * time.Second
	// stallRatio spaces the snapshots so that they stop writers for 1.6 % of the time, which leaves a margin below 2 %.
	stallRatio = 64
	// longStall is more than a snapshot stops the writers of healthy hosts.
	longStall = 500 * time.Millisecond
)

// Reason is why a snapshot is taken.
type Reason uint8

// Reasons for a snapshot.
const (
	None      Reason = iota // it is not the time for one
	Quiet                   // the job is between two saves
	Forced                  // the job has not been quiet for about an interval
	Requested               // the job has asked for it, and knows best
)

// Verdict is what becomes of a round that has not been committed.
type Verdict uint8

// Verdicts on a round.
const (
	Continue Verdict = iota
	Abandon          // a better snapshot can be had
)

// Policy chooses the snapshot times of one drain. The times passed to it must not decrease. It is not safe for
// concurrent use.
//
// The caller calls Observe every Period. For a round it calls Choose, takes a snapshot, and calls Observe and then
// Begin. While it copies, it calls Review and Yield. It concludes with End.
type Policy struct {
	interval    time.Duration
	spacing     Spacing
	bytesPerSec int64
	scale       scale
	history     history

	changed      bool      // the directory may differ from the last snapshot
	unpublished  bool      // the last snapshot has not been committed
	idleSince    time.Time // since when changes have been waiting, with no round under way
	nextSnapshot time.Time // before this, only an overdue or requested snapshot is taken
	restUntil    time.Time // before this, only a requested one is

	round     round         // the current one
	committed round         // the last one that was
	abandoned time.Duration // the pause for which a round was last abandoned, since the last commit
}

// round describes the snapshot of a round.
type round struct {
	reason Reason
	start  time.Time     // just before it
	at     time.Time     // just after it
	pause  time.Duration // the length of the pause around a quiet snapshot, as far as it has been observed

	appended map[posix.Ino]int64 // the sizes of its files, if it only extends them

	yielded    time.Duration // for which its copy has been suspended
	yieldUntil time.Time
}

// New returns the policy of a drain that starts at now. interval is how long it waits for a pause, and is positive.
func New(now time.Time, interval time.Duration, spacing Spacing) *Policy {
	// A stage-in may have filled the directory before the first observation, so the first round needs no change.
	return &Policy{
		interval: interval, spacing: spacing, idleSince: now, unpublished: true,
		scale: scale{appended: map[posix.Ino]int64{}}, history: newHistory(now, interval/2),
	}
}

// Period returns the time between observations.
func (p *Policy) Period() time.Duration { return min(maxPeriod, p.interval/4) }

// Observe takes what has happened since its last call, and the speed of the destination, which must be positive.
func (p *Policy) Observe(now time.Time, a snapmeta.Activity, bytesPerSec int64) {
	p.changed = a.Changed
	p.bytesPerSec = bytesPerSec
	maxNoise := trickle(bytesPerSec, p.Period())
	p.history.add(now, p.scale.weigh(now, a, bytesPerSec, maxNoise), maxNoise)

	// The search for a pause begins only once a round is allowed. Otherwise each spaced round would be forced.
	if p.IsCurrent() || p.isHeldBack(now) {
		p.idleSince = now
	}

	// The pause around the current snapshot may still be growing. A forced snapshot can turn out to have been at its
	// start.
	isChosen := p.round.reason == Quiet || p.round.reason == Forced
	if isChosen && p.history.isQuiet() && !p.history.lastActive.After(p.round.at) {
		p.round.reason = Quiet
		p.round.pause = p.history.measurePause()
	}
}

// IsCurrent reports whether the destination showed the job's present state at the last observation.
func (p *Policy) IsCurrent() bool { return !p.changed && !p.unpublished }

// Choose returns why a round should begin now, or None.
func (p *Policy) Choose(now time.Time) Reason {
	if p.IsCurrent() {
		return None
	}

	if now.Before(p.restUntil) || p.isHeldBack(now) {
		return None
	}

	// What passes for noise may be small and frequent saves, so its gaps are preferred.
	isOverdue := !now.Before(p.findDeadline())
	isEarly := now.Before(p.nextSnapshot) || now.Sub(p.committed.at) < min(minSpacing, p.interval)
	if !isOverdue && (isEarly || p.history.isAvoidableNoise()) {
		return None
	}
	return p.classify(now)
}

// classify returns the reason that a snapshot at now would have.
func (p *Policy) classify(now time.Time) Reason {
	left := p.findDeadline().Sub(now)
	switch {
	case p.history.isQuiet():
		return Quiet
	case left <= 0, left <= p.interval/4 && p.history.isLull():
		return Forced
	}
	return None
}

// findDeadline returns when a snapshot is forced at the latest. The last quarter of the interval before that is spent
// on looking for a lull.
func (p *Policy) findDeadline() time.Time {
	// The interval begins with the activity. If it began with the last snapshot, the first save after a long pause or a
	// slow round would take its snapshot at once. The deadline is noticed up to a period late, which is subtracted.
	start := p.history.lastQuiet
	// But a pause that the drain was free to use, and has missed, does not count. It might miss all of them.
	if start.After(p.idleSince) {
		start = p.idleSince
	}
	deadline := later(start, p.committed.at).Add(p.interval - p.Period())
	return later(deadline, p.idleSince.Add(p.interval/4))
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}

// NoteStall records that a snapshot, or an attempt at one, has just stopped the writers for d.
func (p *Policy) NoteStall(now time.Time, d time.Duration) {
	p.unpublished = true
	p.nextSnapshot = now.Add(min(stallRatio*d, p.interval))

	// On slow hosts, even one snapshot per interval can cost too much. An interval for each second of the stall is 1.7
	// % by default, and leaves a user who has chosen a shorter one the more frequent rounds.
	if d > longStall {
		p.restUntil = now.Add(min(stallRatio*d, time.Duration(d.Seconds()*float64(p.interval))))
	}
}

// Begin starts the round of a snapshot that was taken between start and now, and returns its reason. That is None if
// the spacing forbids a round, or if the observation after the snapshot has shown that a save began just before it. The
// snapshot must then be dropped, without a call of End.
func (p *Policy) Begin(start, now time.Time, requested bool) Reason {
	p.round = round{start: start, at: now}
	if p.hasOnlyAppends() {
		p.round.appended = maps.Clone(p.scale.appended)
	}
	clear(p.scale.appended)

	if requested {
		p.round.reason = Requested
	} else if !p.isHeldBack(now) {
		p.round.reason = p.classify(now)
	}
	if p.round.reason == Quiet {
		p.round.pause = p.history.measurePause()
	}
	return p.round.reason
}

// IsQuiet reports whether the job was between two saves at the last observation.
func (p *Policy) IsQuiet() bool { return p.history.isQuiet() }

// Insist makes the current round a requested one, which is always completed.
func (p *Policy) Insist() { p.round.reason = Requested }

// Review judges the current round.
func (p *Policy) Review() Verdict {
	// Giving up a round is of use only if its replacement can be taken right away.
	if p.round.reason == Requested || !p.history.isQuiet() {
		return Continue
	}

	// The job has come to a far longer pause than the one around the snapshot, which thus was a gap in a save, if it
	// was a pause at all. This cannot starve the drain: each further abandonment takes a pause gapRatio times as long,
	// up to a limit, even if the replacement has come too late for its pause.
	if p.changed && max(p.round.pause, p.abandoned) < min(p.history.measurePause()/gapRatio, maxPause) {
		return Abandon
	}
	return Continue
}

// IsForced reports whether the current round's snapshot may have fallen into a save.
func (p *Policy) IsForced() bool { return p.round.reason == Forced }

// End concludes the current round. v is the verdict that the caller has followed, and committed says whether a round
// that continued has succeeded.
func (p *Policy) End(now time.Time, v Verdict, committed bool) {
	if v == Continue {
		p.idleSince = now
	} else {
		// The round was given up for the present pause, which may not last until the next snapshot is due.
		p.nextSnapshot = now
		p.abandoned = p.history.measurePause()
	}

	if committed {
		p.unpublished = false
		p.abandoned = 0
		p.committed = p.round
	}
	p.round = round{}
}
