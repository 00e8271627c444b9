package delegation

import (
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/volume/demand"
)

// Verdict says whether a write may be buffered, that is, return to the application before it is stored. The constants
// list all reasons why it may not, in the order in which they are tested.
type Verdict uint8

const (
	// Allowed means that none of the following applies.
	Allowed Verdict = iota
	// Disabled means that the client does not buffer, since it would not flush at each close, or is shutting down.
	// It also applies while the leader prepares a snapshot.
	Disabled
	// Synchronous means that the write has O_DIRECT, O_DSYNC or O_SYNC.
	Synchronous
	// Failing means that the file's last flush has failed. The next one would probably lose this write too.
	Failing
	// NoMemory means that the client's buffers are full.
	NoMemory
	// NotExclusive means that no exclusive grant is in phase Held. The flush could overwrite a later write of another
	// client.
	NotExclusive
	// Recalling means that a recall is being served. The write could miss its flush.
	Recalling
	// Contended means that recalls have been frequent. Each would have to wait for the buffer, which would save little.
	Contended
	// Uninformed means that the session has not heard from the leader lately, and may have missed a revocation.
	Uninformed
	// Unconfirmed means that the grant dates from before such a silence or a change of leader. [Delegation.BeginQuery]
	// may help.
	Unconfirmed
	// Visible means that another client might miss the write. A reader asks for the size, and so causes a recall,
	// before it reads past the end of the file, but reads below it straight from the chunk servers. BeginQuery may
	// help.
	Visible
	// Outdated means that the delegation has been interrupted since the mutation began, or that a resumed buffer has
	// moved the end of the file away from an append's offset.
	Outdated
	// Stranded means that the buffer holds writes from an earlier delegation, which may yet have to be discarded.
	Stranded
	// LeavesHole means that the write would leave a hole while [Delegation.MayHaveOldData]. A read of that hole would
	// not flush the buffer, and would find the old data.
	LeavesHole
)

// Write describes a write, and those of its circumstances that are kept outside the delegation.
type Write struct {
	Off     int64
	Appends bool // Off was chosen as the end of the file

	Disabled, Synchronous, Failing, NoMemory, Stranded bool // see the verdicts of these names

	// If Informed is set, the session knows of every revocation of a grant that was valid at InformedSince or later.
	Informed      bool
	InformedSince time.Time
}

// Check is the part of [Delegation.CheckBuffering] that needs neither the delegation nor the session.
func (w *Write) Check() Verdict {
	switch {
	case w.Disabled:
		return Disabled
	case w.Synchronous:
		return Synchronous
	case w.Failing:
		return Failing
	case w.NoMemory:
		return NoMemory
	}
	return Allowed
}

// CheckBuffering decides whether m may buffer w. The verdict holds only until the next event. The comments of
// [Verdict] give the reason for each condition.
func (d *Delegation) CheckBuffering(m Mutation, w *Write, now time.Time) Verdict {
	switch verdict := w.Check(); {
	case verdict != Allowed:
		return verdict
	case d.Phase() != Held || !d.grant.Exclusive:
		return NotExclusive
	case d.right.suspensions > 0:
		return Recalling
	case !d.right.buffering.IsWorthwhile(now):
		return Contended
	case !w.Informed:
		return Uninformed
	case d.right.validAt.Before(w.InformedSince):
		return Unconfirmed
	case !d.isHidden(w.Off):
		return Visible
	case m.Grant.Since != d.grant.Since, w.Appends && w.Off != d.EOF():
		return Outdated
	case w.Stranded:
		return Stranded
	case d.MayHaveOldData() && w.Off > d.EOF():
		return LeavesHole
	}
	return Allowed
}

// isHidden reports whether no other client can read offset off without causing a recall first.
func (d *Delegation) isHidden(off int64) bool {
	r := &d.right
	return r.unseen || r.scope == scopeAll || r.scope == scopeGrowth && off >= d.EOF()
}

// Buffer records that a write up to offset end has been buffered.
func (d *Delegation) Buffer(end int64, now time.Time) {
	d.attrs.buffered = max(d.attrs.buffered, end)
	d.touch(now)
}

// ResumeBuffer records that a stranded buffer, after which the file has size bytes, continues under the current grant.
// Its writes get a new mtime, because other clients may have seen the file without them.
func (d *Delegation) ResumeBuffer(size int64, now time.Time) {
	d.attrs.buffered = size
	d.touch(now)
}

// DiscardBuffer records that the buffered writes are lost.
func (d *Delegation) DiscardBuffer() { d.attrs.buffered = 0 }

// sharingPause is how long a file is written through after signs that other clients use it. It limits the wasted
// flushes and queries to about one per second and file, and a writer that is alone again is slow for no longer than
// that.
const sharingPause = time.Second

var (
	// A single recall, as from ls -l, says nothing about the next.
	bufferingPolicy = demand.Policy{Pause: sharingPause, Tolerated: 1}
	queryPolicy     = demand.Policy{Pause: sharingPause}
)

// scope says which writes the leader's last word on the file's other users allows to be buffered.
type scope uint8

const (
	scopeNothing scope = iota // others have it open for writing, or may have opened it since
	scopeGrowth               // those at or past the end of the file, since others may have it open for reading
	scopeAll                  // no other session has it open
)

// bufferRight is what a session knows of the other users of a file on which it has an exclusive grant. Each open by
// another client causes a recall, so that knowledge holds until the next one.
type bufferRight struct {
	scope   scope
	validAt time.Time // the leader had not revoked the delegation before this time
	unseen  bool      // the file was created asynchronously, has its first delegation, and has had no recall

	suspensions int    // recalls between BeginRecall and EndRecall
	recalls     uint64 // calls of BeginRecall so far
	recalled    bool   // one of them has come from the leader; never cleared

	buffering demand.Tracker // each recall by the leader is a conflict

	// queries limits how often the leader is asked. Each query counts as a conflict, since the need for another
	// soon after shows that it has not helped.
	queries demand.Tracker
}

// resetBufferRight starts the right that comes with a new delegation.
func (d *Delegation) resetBufferRight(g command.Grant, now time.Time) {
	r := &d.right
	r.unseen = false
	r.scope = scopeNothing
	if g.Exclusive && !g.OtherWriters {
		r.scope = scopeGrowth // a grant says nothing about readers
	}

	// We know when the grant arrived, but not when it was issued. It may have been revoked while its response was
	// under way, so assume the earliest possible time.
	r.validAt = now.Add(-d.cfg.MaxGrantDelay)
}

// MarkAsyncCreate follows the initial grant of a file whose create is still queued. That grant has not traveled, and no
// other client can have the file open, so overwrites can be buffered without a query.
func (d *Delegation) MarkAsyncCreate(now time.Time) {
	d.right.unseen = true
	d.right.validAt = now
}

func (r *bufferRight) suspend() {
	r.unseen = false
	r.recalls++
	r.suspensions++
}

func (r *bufferRight) recordRecall(now time.Time) {
	r.recalled = true
	r.buffering.RecordConflict(now)
}

// endSuspension clears the scope. Doing so in suspend would not suffice: a grant that the recall has overtaken may have
// set it again, from what the leader knew before the recall.
func (r *bufferRight) endSuspension() {
	r.suspensions--
	r.scope = scopeNothing
}

// Query is a request to the leader for the file's other users.
type Query struct {
	start   time.Time
	recalls uint64 // bufferRight.recalls at the start
}

// Sharing is the response to a [Query].
type Sharing struct {
	Since            uint64 // Grant.Since of the session's delegation, or 0 if it has no exclusive one
	Writers, Readers bool   // other sessions may have the file open for writing, or for reading
}

// BeginQuery returns true if the leader may be able to lift a verdict, and has not been asked too recently. If the
// request fails, no further call is needed.
func (d *Delegation) BeginQuery(v Verdict, now time.Time) (Query, bool) {
	r := &d.right
	mayHelp := v == Unconfirmed || v == Visible
	if !mayHelp || !r.queries.IsWorthwhile(now) {
		return Query{}, false
	}
	r.queries.RecordConflict(now)
	r.scope = scopeNothing
	return Query{start: now, recalls: r.recalls}, true
}

// FinishQuery applies the leader's response.
func (d *Delegation) FinishQuery(q Query, s Sharing) {
	// A client may have opened the file just after the leader responded, and its recall may have arrived first. The
	// response would then restore the right which that recall has ended.
	r := &d.right
	overtaken := r.recalls != q.recalls
	if overtaken || s.Since != d.grant.Since || s.Writers {
		return
	}
	r.validAt = q.start
	r.scope = scopeAll
	if s.Readers {
		r.scope = scopeGrowth
	}
}
