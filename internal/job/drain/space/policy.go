// Package space decides what a drain does when targets run short of space: which files it releases, when it makes a
// round to get more of those, and when it tells waiting writers that it cannot help. It has no clock and does no I/O.
//
// # Invariants
//
//   - Unless rounds keep failing, the drain gives up on a writer only after a snapshot from within its wait. That has
//     shown that the closed files on its target are too small, or they have stayed although they were published.
//   - Time alone never ends a wait, so the destination may be arbitrarily slow.
//   - Every wait ends once the files on its target stop changing.
//
// Decision 58 has the whole design.
package space

import (
	"time"

	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// patience is how long the files on a full target must have been still. Their writers may be busy on other
	// targets, and about to close them. It also outlasts the collection of deleted files.
	patience = 2 * time.Second
	// stillBytes is by how much they may change between two snapshots all the same, as logs do.
	stillBytes = 256 << 10
	// maxFutileRounds is how many rounds may free nothing. The first may only find that a copy has to be made again.
	maxFutileRounds = 2
	// worthShare is the part of a target that is worth disturbing the ordinary rounds for, while no writer waits.
	worthShare = 16
)

// Inventory is the resident data that the drained directories had at a snapshot.
type Inventory struct {
	Closed Bytes
	Open   Bytes // for writing
}

// Advice is what the drain should do for the sake of space.
type Advice struct {
	Snapshot bool // take a snapshot as soon as no round is under way
	Publish  bool // the latest snapshot has files to release, so its round must be completed
	Abandon  bool // a forced round has none, and should make way for the snapshot
	GiveUp   []Verdict
}

// Verdict says that the drain cannot help the writers that were waiting at a survey.
type Verdict struct {
	wire.TargetSpace
	Closed, Open int64 // see Inventory
}

// Policy follows the targets of one cluster. The zero value is ready for use. It is not safe for concurrent use.
type Policy struct {
	targets map[placement.TargetID]*target

	inventory  Inventory // less what has been released since
	snapshotAt time.Time // just before its snapshot
	published  bool      // that snapshot has been committed
	refused    bool      // a program has got ENOSPC since the last commit

	// isBehind is set from a writer's wait until a round during which the job has written little. The destination then
	// limits the job, and must not idle while the space that a round has freed fills up again.
	isBehind   bool
	hasBacklog bool // isBehind at the last commit, and the snapshot after it has not been dropped
}

// target is what the surveys have shown of one.
type target struct {
	wire.TargetSpace
	lowest int64 // of Used since the last snapshot
	wait   wait
}

// wait is a time in which writers have waited for a target, and nothing has changed there.
type wait struct {
	since  time.Time
	survey uint64 // the latest at that time
	futile int    // rounds that have been published and have freed nothing
}

// NoteSurvey records a survey that has just ended.
func (p *Policy) NoteSurvey(now time.Time, spaces []wire.TargetSpace) {
	targets := make(map[placement.TargetID]*target, len(spaces))
	for _, s := range spaces {
		t := p.targets[s.Target]
		if t == nil {
			t = &target{}
		}
		if t.Wanted == 0 || s.Used != t.Used || s.Number < t.Number {
			t.wait = wait{since: now, survey: s.Number}
		}
		p.isBehind = p.isBehind || s.Wanted > 0
		t.TargetSpace = s
		t.lowest = min(t.lowest, s.Used)
		targets[s.Target] = t
	}
	p.targets = targets
}

// NoteSnapshot records a snapshot that was taken between start and now. It takes the ownership of inventory.
func (p *Policy) NoteSnapshot(start, now time.Time, inventory Inventory) {
	for id, t := range p.targets {
		t.lowest = t.Used

		// A file that has grown may yet be closed, and one that has been closed deserves rounds of its own.
		if max(inventory.Open[id]-p.inventory.Open[id], inventory.Closed[id]-p.inventory.Closed[id]) > stillBytes {
			t.wait = wait{since: now, survey: t.Number}
		}
	}
	p.hasBacklog = p.hasBacklog && p.published
	p.inventory = inventory
	p.snapshotAt = start
	p.published = false
}

// NoteCommit records that the latest snapshot has been published, and by how many bytes the files have grown since it
// was taken. The caller must release what it can before it follows the next Advice.
func (p *Policy) NoteCommit(grown int64) {
	var capacity int64
	for _, t := range p.targets {
		capacity += t.Limit
	}
	p.isBehind = p.isBehind && grown > capacity/worthShare
	p.hasBacklog = p.isBehind

	p.refused = false
	p.published = true
	for _, t := range p.targets {
		if !p.snapshotAt.Before(t.wait.since) {
			t.wait.futile++
		}
	}
}

// NoteRelease records space that has been freed. Writers may take all of it before a survey shows it.
func (p *Policy) NoteRelease(now time.Time, freed Bytes) {
	for id, bytes := range freed {
		if closed := p.inventory.Closed[id]; closed > 0 {
			p.inventory.Closed[id] = max(closed-bytes, 0)
		}
		if t := p.targets[id]; t != nil {
			t.wait = wait{since: now, survey: t.Number}
		}
	}
}

// NoteVerdicts records that verdicts have been sent.
func (p *Policy) NoteVerdicts(verdicts []Verdict) {
	for _, v := range verdicts {
		p.refused = p.refused || v.Failed
	}
}

// CountResident returns the raw bytes of the last snapshot that have not been released.
func (p *Policy) CountResident() int64 { return p.inventory.Closed.Sum() + p.inventory.Open.Sum() }

// HasWaiters reports whether the last survey has found writers waiting for the drain.
func (p *Policy) HasWaiters() bool {
	for _, t := range p.targets {
		if t.Wanted > 0 {
			return true
		}
	}
	return false
}

// ShouldBreakSnapshot reports whether a snapshot should give up the deleted files that it holds, which take that many
// raw bytes. Small ones are not worth it: a job that keeps deleting some would break each round that its writers wait
// for.
func (p *Policy) ShouldBreakSnapshot(held int64) bool {
	for _, t := range p.targets {
		if t.Wanted > 0 && held > t.Limit/worthShare {
			return true
		}
	}
	return false
}

// Advise assumes that nothing more can be released. isFailing means that the rounds keep failing.
func (p *Policy) Advise(now time.Time, isFailing bool) (a Advice) {
	for id, t := range p.targets {
		closed := p.inventory.Closed[id]
		verdict := Verdict{TargetSpace: t.TargetSpace, Closed: closed, Open: p.inventory.Open[id]}

		// A write that has failed has been patient before its overcommit.
		stillUntil := t.wait.since
		if !t.Failed {
			stillUntil = stillUntil.Add(patience)
		}

		if p.hasBacklog {
			a.Snapshot = a.Snapshot || p.published
			a.Publish = a.Publish || !p.published && closed > t.Limit/worthShare
		}

		switch {
		case !IsShort(t.TargetSpace):
		case t.Wanted == 0:
			// A target that just stays full, as with scratch data, must not cause one round after the other.
			a.Snapshot = a.Snapshot || t.Used-t.lowest > t.Limit/worthShare
			a.Publish = a.Publish || !p.published && closed > t.Limit/worthShare
		case isFailing:
			a.GiveUp = append(a.GiveUp, verdict)
		case closed >= t.Used+t.Wanted-t.Limit && t.wait.futile < maxFutileRounds:
			a.Snapshot = true
			a.Publish = a.Publish || !p.published
		case !p.snapshotAt.Before(stillUntil):
			verdict.Number = t.wait.survey
			a.GiveUp = append(a.GiveUp, verdict)
		case p.snapshotAt.Before(t.wait.since) || !now.Before(stillUntil):
			a.Snapshot = true
			a.Abandon = true
		}
	}

	// A program that keeps retrying after ENOSPC must not keep all rounds from ending.
	a.Abandon = a.Abandon && !a.Publish && !p.refused
	a.Snapshot = a.Snapshot || a.Publish
	return a
}
