package drain

import (
	"fmt"
	"time"

	"github.com/benchfs/benchfs/internal/base/bytesize"
	"github.com/benchfs/benchfs/internal/job/drain/timing"
)

const (
	// failingAfter is how long rounds may fail before the user is told. It outlasts the election of a leader.
	failingAfter = 5 * time.Second
	// stuckAfter is how long a step may show no progress. It outlasts the retry of a stalled request to S3.
	stuckAfter = 30 * time.Second
	// behindAfter is how long copying may take. With the wait for a pause, the user is told within a minute of a save.
	behindAfter = 45 * time.Second
	// repeatAfter is the time between warnings of one kind, which share a log with the command's output.
	repeatAfter = 5 * time.Minute

	// assumedSpeed, in bytes per second, is that of gigabit Ethernet. It applies unless a copy has been slower.
	assumedSpeed = 100 << 20
	// A copy that is smaller or shorter than this shows the destination's latency, and not its speed.
	minMeasuredBytes = 1 << 20
	minMeasuredTime  = 2 * time.Second
)

// Status describes a drain.
type Status struct {
	Copied      int64 // bytes sent to the destinations
	Backlog     int64 // bytes of the latest snapshot that are still to be sent
	PeakBacklog int64
	Rounds      int64 // that were committed
	Failures    int64 // of rounds

	// Safe is the latest time at which the job is known to have had what the destinations show. It is zero until the
	// first round has been committed.
	Safe time.Time

	Paused   time.Duration // for which all snapshots together have stopped writers
	MaxPause time.Duration // of one snapshot
	Problem  string        // why the drain is failing, stuck or behind, or ""

	Releases  int64         // files that this drain has released
	SpaceWait time.Duration // for which writers have waited for space
}

// phase is what a round is doing.
type phase uint8

const (
	idle phase = iota
	cutting
	copying
	publishing
)

// trouble is a kind of problem, in the words that the user gets.
type trouble string

const (
	failing trouble = "failing, and keeps trying"
	stuck   trouble = "stuck"
	behind  trouble = "falling behind"
)

// monitor keeps a drain's status, and decides what the user is told. It has no clock and no lock.
type monitor struct {
	status Status
	limit  int64 // bytes per second, or 0
	speed  int64 // as last measured, in bytes per second

	phase      phase
	phaseStart time.Time
	progressed time.Time // when the phase last made progress
	total      int64     // the bytes that the current round has to copy
	snapshotAt time.Time // just before the current round's snapshot
	copyStart  time.Time // of the first copy since the last commit or failure, or zero
	observed   time.Time // when the last successful observation began

	failure      error // of the last round that failed since the last commit
	failingSince time.Time
	wasted       time.Duration // spent on the copies of the rounds that have failed since then

	warned    map[trouble]time.Time // when the user was last told of each
	announced bool                  // the user was told that the drain is failing or stuck, and not yet of the end

	toldUnfinished time.Time // when the user was last told of a snapshot during writing
	isUnfinished   bool      // all snapshots since then have been such
}

func newMonitor(now time.Time, limit int64) monitor {
	return monitor{limit: limit, speed: assumedSpeed, observed: now, warned: map[trouble]time.Time{}}
}

// estimateSpeed returns the bytes per second to expect of the next copy. It is positive.
func (m *monitor) estimateSpeed() int64 {
	if m.limit > 0 {
		return min(m.speed, m.limit)
	}
	return m.speed
}

// noteObservation records one that began at start. isCurrent means that it found nothing to drain.
func (m *monitor) noteObservation(start time.Time, isCurrent bool) {
	m.observed = start
	if isCurrent {
		m.status.Safe = start
	}
}

func (m *monitor) noteStall(d time.Duration) {
	m.status.Paused += d
	m.status.MaxPause = max(m.status.MaxPause, d)
}

func (m *monitor) enter(now time.Time, p phase) {
	m.phase = p
	m.phaseStart = now
	m.progressed = now
	if p == cutting {
		m.snapshotAt = now
		m.total = 0
	}
	if p == copying && m.copyStart.IsZero() {
		m.copyStart = now
	}
}

// noteProgress records the bytes that the current copy has left.
func (m *monitor) noteProgress(now time.Time, remaining int64) {
	if remaining != m.status.Backlog {
		m.progressed = now
	}
	m.status.Backlog = remaining
	m.status.PeakBacklog = max(m.status.PeakBacklog, remaining)
	m.total = max(m.total, remaining)

	switch elapsed := now.Sub(m.phaseStart); {
	case m.total < minMeasuredBytes:
	case elapsed >= minMeasuredTime:
		m.speed = max(int64(float64(m.total-remaining)/elapsed.Seconds()), 1)
	case remaining == 0:
		// Without this, one stall would mark the destination as slow for as long as the rounds stay small.
		m.speed = max(m.speed, assumedSpeed)
	}
}

func (m *monitor) noteCommit() {
	m.status.Safe = m.snapshotAt
	m.status.Rounds++
}

// noteTiming records whether the job was writing at the snapshot that has just been published, and returns the line
// that the user should get, or "". A job that never pauses gets only one.
func (m *monitor) noteTiming(now time.Time, wasWriting bool, reason timing.Reason) string {
	m.isUnfinished = m.isUnfinished && wasWriting
	if !wasWriting || m.isUnfinished || now.Sub(m.toldUnfinished) < repeatAfter {
		return ""
	}
	m.isUnfinished = true
	m.toldUnfinished = now

	why := "the disks were filling up"
	if reason == timing.Forced {
		why = "the job did not pause within --drain-interval"
	}
	return "the drain has saved a snapshot while the job was writing, because " + why + ". Until the drain has " +
		"saved another during a pause, the destination may have half-written files"
}

// endRound records the outcome of a round. One that was given up has neither a commit nor an error.
func (m *monitor) endRound(now time.Time, committed bool, err error) {
	m.enter(now, idle)
	switch {
	case committed:
		m.failure = nil
		m.wasted = 0
		m.copyStart = time.Time{}
	case err != nil:
		if m.failure == nil {
			m.failingSince = now
		}
		if !m.copyStart.IsZero() {
			m.wasted += now.Sub(m.copyStart)
		}
		m.failure = err
		m.copyStart = time.Time{}
	}
}

// findTrouble returns the kind of the drain's problem and its cause, or "".
func (m *monitor) findTrouble(now time.Time) (_ trouble, why string) {
	waited := now.Sub(m.progressed).Round(time.Second)
	isStalled := m.phase != idle && waited >= stuckAfter
	// A long copy that is under way has probably overcome the failure before it. But if each copy runs for a while and
	// then fails, as when the nodes are short of space, one is nearly always under way. The user must be told once.
	isAdvancing := m.phase == copying && m.status.Backlog < m.total && !isStalled
	if m.wasted >= failingAfter && !m.announced {
		isAdvancing = false
	}

	switch {
	case m.failure != nil && now.Sub(m.failingSince) >= failingAfter && !isAdvancing:
		return failing, m.failure.Error()
	case now.Sub(m.observed) >= stuckAfter:
		return stuck, fmt.Sprintf("the metadata leader has not responded for %v; check the job's nodes",
			now.Sub(m.observed).Round(time.Second))
	case isStalled && m.phase == cutting:
		return stuck, fmt.Sprintf("finding the changes has taken %v; check the job's nodes and the destination", waited)
	case isStalled && m.phase == copying:
		return stuck, fmt.Sprintf("no data has reached the destination for %v, with %s left; check that it responds",
			waited, bytesize.Format(m.status.Backlog))
	case isStalled:
		return behind, fmt.Sprintf("the data has been copied, but the destination has taken %v so far to put it in "+
			"place; unless very many files have changed, check that it responds", waited)
	case m.phase == copying && now.Sub(m.copyStart) >= behindAfter:
		return behind, fmt.Sprintf("it has been copying for %v and has %s left, %s",
			now.Sub(m.copyStart).Round(time.Second), bytesize.Format(m.status.Backlog), m.explainSpeed(now))
	}
	return "", ""
}

// explainSpeed says what limits the current copy.
func (m *monitor) explainSpeed(now time.Time) string {
	speed := int64(float64(m.total-m.status.Backlog) / max(now.Sub(m.phaseStart), time.Second).Seconds())
	// Progress is counted in ranges, so a copy at the limit can appear well below it.
	if m.limit > 0 && speed >= m.limit/2 {
		return "since --drain-limit allows " + bytesize.Format(m.limit) + "/s"
	}
	return "since the destination accepts only " + bytesize.Format(speed) + "/s"
}

// diagnose returns [Status].Problem.
func (m *monitor) diagnose(now time.Time) string {
	kind, why := m.findTrouble(now)
	if kind == "" {
		return ""
	}
	return fmt.Sprintf("drain is %s: %s", kind, why)
}

// nextWarning returns the line that the user should get now, or "".
func (m *monitor) nextWarning(now time.Time) string {
	kind, _ := m.findTrouble(now)
	if kind == "" && m.announced && m.failure == nil {
		// After this line, silence would mean that all is well. So a relapse is reported at once.
		m.announced = false
		clear(m.warned)
		return "drain is working again"
	}
	if kind == "" || now.Sub(m.warned[kind]) < repeatAfter {
		return ""
	}

	line := m.diagnose(now) // before m.announced changes the diagnosis
	m.warned[kind] = now
	m.announced = m.announced || kind != behind
	return line
}
