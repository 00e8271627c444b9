package delegation

import (
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Mutation is one attempt to modify the file's chunks. It keeps its grant when a newer one arrives.
type Mutation struct {
	Grant command.Grant
	EOF   int64 // the file's size at the start, with buffered writes; exact if the grant is exclusive
}

// Begin starts a mutation if the grant satisfies need. The caller must then call End, and otherwise send
// [Delegation.Request]. need.Resume is ignored, since only the leader can judge it.
func (d *Delegation) Begin(need *command.AcquireWrite, now time.Time) (Mutation, bool) {
	if d.Phase() != Held || !d.permits(need, now) || !d.covers(need) {
		return Mutation{}, false
	}
	d.active++
	if need.Append > 0 {
		d.appends.beginSplit()
	}
	return Mutation{Grant: d.grant, EOF: d.EOF()}, true
}

// permits reports whether the grant is of the right kind for need.
func (d *Delegation) permits(need *command.AcquireWrite, now time.Time) bool {
	if d.grant.AppendOnly {
		return need.Share && d.mayShareEnd(need.Append, now)
	}

	// An append needs an exclusive grant too: to pick its offset ourselves, we must know where the file ends.
	return !need.ExcludesWrites() || d.grant.Exclusive
}

// covers reports whether need stays within the grant's limit. A fence reaches only the chains below that limit, so a
// write beyond it could be neither stopped nor recovered.
func (d *Delegation) covers(need *command.AcquireWrite) bool {
	if need.End > d.grant.Limit {
		return false
	}
	return need.Append <= 0 || d.appends.reach(need.Append) <= d.grant.Limit-d.EOF()
}

// Request returns the command that obtains a grant for need, or EFBIG. In phase Failed, the abort must be committed
// first, or the leader would only extend the failed grant.
func (d *Delegation) Request(need *command.AcquireWrite, now time.Time) (*command.AcquireWrite, error) {
	cmd := &command.AcquireWrite{Ino: d.cfg.Ino, End: need.End, Exclusive: need.Exclusive, Resume: need.Resume}
	if need.Append <= 0 {
		return cmd, nil
	}
	cmd.Append = need.Append + d.appends.rest
	cmd.Continues = d.appends.split != 0
	cmd.Share = need.Share && d.mayShareEnd(need.Append, now)

	// The leader counts Append from the committed size. While we hold a grant, the file may have grown far beyond
	// that, and we would get the same insufficient limit again and again.
	if !d.isStopped() {
		end := d.EOF() + cmd.Append
		if end < 0 { // overflow
			return nil, syscall.EFBIG
		}
		cmd.End = max(cmd.End, end)
	}
	return cmd, nil
}

// Change is a modification of the bytes [Off, End) that all replicas have applied.
type Change struct {
	Off, End   int64
	Sparse     bool                // it may have left holes, and Overwrites has all that it has stored
	Punched    command.Range       // see [command.WriteReport]
	Buffered   bool                // it has come from the buffer, so [Delegation.Buffer] has set the times
	Overwrites []command.Overwrite // its requests that have replaced stored data
	Epoch      placement.Epoch     // of the cluster map before its first request
	Time       posix.Time          // the mtime that the head has given a shared append, or 0
}

// Record makes a change by m part of the file's attributes. It returns false if the change must be repeated under a
// new grant.
func (d *Delegation) Record(m Mutation, c Change, now time.Time) bool {
	// A power failure may have undone the change, and we have told the leader that it has all writes to verify. If
	// this one were acknowledged now, its loss would go unnoticed.
	if m.Grant.ID <= d.abandoned {
		return false
	}

	// The grant was revoked, and another call has obtained a new one. The chunk servers accepted the change before
	// the fence, so size recovery has found it. A truncation may have followed, which we must not undo.
	if m.Grant.Generation != d.grant.Generation {
		return true
	}

	d.unsynced.add(c)
	d.attrs.add(c)
	if c.Time != 0 {
		d.touchAt(c.Time, now)
	} else if !c.Buffered {
		d.touch(now)
	}
	return true
}

// Outcome is how a mutation has ended.
type Outcome uint8

const (
	// Settled means that it has succeeded, or has failed without any effect.
	Settled Outcome = iota
	// Fenced means that its grant has turned out to be revoked.
	Fenced
	// Uncertain means that it has failed after sending a request, which may have been applied or may still arrive.
	Uncertain
)

// End finishes a mutation.
func (d *Delegation) End(m Mutation, outcome Outcome) (actions Actions) {
	switch {
	case m.Grant.Generation != d.grant.Generation:
		// Its generation is fenced already, so its failure says nothing about the current grant.
	case outcome == Fenced:
		// A fence ends a whole generation, including a grant that is newer than m's.
		d.stop(d.grant.ID)
	case outcome == Uncertain:
		// A late request could overwrite a later write, and data past the end of the file would appear when the
		// file next grows. Only a fence rules out both.
		d.failed = true
		actions |= HoldLocks
	}

	d.active--
	if d.active > 0 {
		return actions
	}

	// An abort cuts the file off at the reported size, so it has had to wait for the other mutations.
	if d.failed {
		actions |= QueueReport
	}
	return actions | Wake
}

// IsDrained reports whether the wait for the mutations under the grants up to id is over.
func (d *Delegation) IsDrained(id uint64) bool {
	// Under a newer grant, mutations begin again, and active may never reach zero. There is nothing left to wait
	// for either: the leader has replaced grant id, and will recall the new one if it needs to.
	superseded := d.grant.ID > id && !d.failed
	return d.active == 0 || superseded
}

// Abandon handles the response to a Request that a power failure has ended the grants up to id. The leader grants
// nothing until it has a report of the writes under them, which the caller must commit next.
//
// Mutations in progress cannot be waited for, since they may themselves be waiting for the caller. Record makes them
// start again instead.
func (d *Delegation) Abandon(id uint64) {
	d.stop(id)
	d.abandoned = max(d.abandoned, id)
}
