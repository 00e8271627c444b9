package delegation

import (
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/demand"
)

// Config describes a file, and the limits of the layers that carry out the decisions.
type Config struct {
	Ino             posix.Ino
	Layout          placement.Layout
	MaxRequestBytes int64         // the most that one request to a chunk server carries
	MaxGrantDelay   time.Duration // the longest that a response of the leader can be under way
}

// Delegation is one session's state for one file, from the first open for writing until the last close has been
// committed. It outlasts any number of grants. It is not safe for concurrent use.
type Delegation struct {
	cfg Config

	// grant is the one with the highest ID that has arrived. It stays here after its end, so that older ones can be
	// recognized. Its ID and generation never decrease.
	grant command.Grant
	// No mutation begins under a grant whose ID is at most stopped. It never decreases, and exceeds grant.ID if a
	// recall has overtaken its grant.
	stopped uint64
	// The leader has committed the return of all grants up to released. It never decreases, and is at most stopped.
	released uint64
	// No write is recorded under a grant whose ID is at most abandoned. It never decreases, and is at most stopped.
	abandoned uint64
	// failed is set if and only if a mutation in the generation of grant has ended as [Uncertain].
	failed bool
	// active counts the mutations between Begin and End, under this grant and earlier ones.
	active int
	// lastUsed is the time of the latest write or grant. Safety does not depend on it.
	lastUsed time.Time

	// users counts the open handles, and the calls and buffers that have retained the file. The leader counts only
	// the handles. While users is positive, it counts at least one.
	users int
	// closes counts the closed handles that are in no report yet.
	closes uint32
	// hasReaders is set if another client has wanted the file since it was last published. It is only a hint.
	hasReaders bool

	attrs    attributes
	unsynced unsyncedWrites
	appends  appendState
	right    bufferRight
}

// New returns the state of a file that is not open yet, in phase None.
func New(cfg Config) *Delegation {
	return &Delegation{
		cfg:     cfg,
		appends: appendState{exclusive: demand.New(&exclusivePolicy)},
		right:   bufferRight{buffering: demand.New(&bufferingPolicy), queries: demand.New(&queryPolicy)},
	}
}

// Phase says what may be done under the latest grant. The package comment draws the transitions.
type Phase uint8

const (
	// None means that there has been no grant, or that the return of the latest is committed.
	None Phase = iota
	// Held means that mutations may begin. The leader may have revoked the grant, but then it has fenced them.
	Held
	// Draining means that the grant is stopped, but cannot be returned until the mutations in progress have ended.
	Draining
	// Returning means that the grant is stopped and unused. The next report returns it, or one in flight does.
	Returning
	// Failed means that a request may yet take effect, or has left data past the end of the file. Once the other
	// mutations have ended, a report aborts the delegation, upon which the leader fences its generation.
	Failed
)

// Phase returns the current phase. It is derived and not stored, because a grant's phase may be settled before that
// grant arrives.
func (d *Delegation) Phase() Phase {
	switch {
	case d.failed:
		return Failed
	case !d.isStopped():
		return Held
	case d.active > 0:
		return Draining
	case !d.isReleased():
		return Returning
	}
	return None
}

// CountActive returns the number of mutations in progress.
func (d *Delegation) CountActive() int { return d.active }

func (d *Delegation) isStopped() bool  { return d.grant.ID <= d.stopped }
func (d *Delegation) isReleased() bool { return d.grant.ID <= d.released }

// stop keeps new mutations from using the grants up to id.
func (d *Delegation) stop(id uint64) { d.stopped = max(d.stopped, id) }

// Actions is a set of things that the caller must do after an event. None of them blocks.
type Actions uint8

const (
	// Wake makes those who wait for [Delegation.IsDrained] or [Delegation.IsReady] check again.
	Wake Actions = 1 << iota
	// HoldLocks keeps the session from releasing a file lock until the abort is committed. The failed request could
	// otherwise take effect under the lock's next holder.
	HoldLocks
	// QueueReport sends a report soon.
	QueueReport
	// DeferReport sends a report that no client is waiting for, so it may wait for others to share its commit.
	DeferReport
	// InvalidateAttrs drops the file's cached attributes.
	InvalidateAttrs
)

// Has reports whether a includes any of the actions in b.
func (a Actions) Has(b Actions) bool { return a&b != 0 }

// Grant installs a grant from a response of the leader. It ignores the zero value, and a grant that a newer one has
// overtaken.
func (d *Delegation) Grant(g command.Grant, now time.Time) Actions {
	if g.ID <= d.grant.ID {
		return 0
	}

	// A new generation follows a truncation, an abort or a revocation. Each has settled the size without what we
	// still have here, and reporting that would make the file grow again. Its fence also covers a failed request.
	// One also follows a snapshot, without a fence, but only once we have reported everything and returned our grant.
	if g.Generation != d.grant.Generation {
		d.attrs.startGeneration()
		d.unsynced.reset()
		d.failed = false
	}

	// Unless g merely extends the previous grant, others may have opened or written the file in between. Our block
	// count and our right to buffer are then out of date. What is still buffered is stranded: its grant has ended,
	// and sending it could overwrite their changes. It counts toward the end of the file again only once the leader
	// has confirmed that there were none; see ResumeBuffer.
	if g.Since != d.grant.Since {
		d.attrs.blocks = newBlockCounter(d.cfg.Layout, g)
		d.attrs.buffered = 0
		d.resetBufferRight(g, now)
	}

	// g.Size lacks our unreported writes, and may predate our last report. Within a generation, a file only grows.
	d.attrs.size = max(d.attrs.size, g.Size)
	d.attrs.committed = max(d.attrs.committed, g.Size)

	// An append-only grant shows that the file has other writers, so do not ask for an exclusive one soon.
	if g.AppendOnly {
		d.appends.exclusive.RecordConflict(now)
	}
	d.grant = g
	d.lastUsed = now
	return Wake
}

// Latest returns the latest grant, even if it has ended.
func (d *Delegation) Latest() command.Grant { return d.grant }

// LastUsed returns the time of the latest write or grant.
func (d *Delegation) LastUsed() time.Time { return d.lastUsed }

// Open adds a handle that the leader has registered.
func (d *Delegation) Open() { d.users++ }

// Close undoes Open.
func (d *Delegation) Close() Actions {
	d.closes++
	return d.Release() | d.reportClose()
}

// Retain keeps the file open without telling the leader. It returns false if the file has no users, because the
// report of the last close may then be on its way.
func (d *Delegation) Retain() bool {
	if d.users == 0 {
		return false
	}
	d.users++
	return true
}

// Borrow is like Retain, but also succeeds if the last close is in no report yet. TakeReport then holds that back.
func (d *Delegation) Borrow() bool {
	if d.users == 0 && d.closes == 0 {
		return false
	}
	d.users++
	return true
}

// Release undoes Retain.
func (d *Delegation) Release() Actions {
	d.users--
	if d.users > 0 {
		return 0
	}

	// No further part of an append can come, and the close that TakeReport has held back is now due.
	actions := d.EndSplit()
	return actions | d.reportClose()
}

// CloseBorrowed undoes a Borrow, which has stood in for an open. Like any close, it commits the writes so far, even if
// the file stays open. That is not urgent: the grant stays, so other clients must ask for the size in any case.
func (d *Delegation) CloseBorrowed() Actions {
	actions := d.Release()
	if !d.IsClean() {
		actions |= DeferReport
	}
	return actions
}

// reportClose returns how urgent the report of a close is. As long as the leader counts us as a holder, each stat by
// another client costs a recall. Otherwise the report changes only the count of handles.
func (d *Delegation) reportClose() Actions {
	if d.isReleased() && d.IsClean() {
		return DeferReport
	}
	return QueueReport
}

// IsSoleWriter reports whether no other client is known to have had the file open for writing when it had the
// attributes a.
func (d *Delegation) IsSoleWriter(a *posix.Attr) bool {
	wasAlone := d.grant.Exclusive && !d.grant.OtherWriters && d.grant.Generation == a.Generation

	// Another client may have opened the file after the grant. While the leader counts us as a holder, that causes a
	// recall. Afterwards we are not told, but the open raises the version beyond that of our last report.
	noLaterOpen := !d.right.recalled && (!d.isReleased() || a.Version <= d.attrs.cleanAt)
	return wasAlone && noLaterOpen
}
