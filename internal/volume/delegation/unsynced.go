package delegation

import (
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/volume/spans"
)

// Losses tells which chains may have lost unsynced data. A [placement.Map] does.
type Losses interface {
	LostSince(placement.Span, placement.Epoch) placement.GroupSet
}

// unsyncedWrites holds the recorded writes that a power failure could undo without the leader's knowledge.
//
// A size is committed without waiting for the disks, so a lost write would read as zeros or old data. Reports therefore
// list these writes, and after a power failure the leader verifies them: ranges by looking for holes, and overwrites,
// which leave none, by their request IDs.
type unsyncedWrites struct {
	// These hold what is neither durable nor in a report.
	ranges     spans.Set           // covers all such writes, in at most maxSpans ranges
	overwrites []command.Overwrite // oldest first
	punched    command.Range

	// These also cover a report in flight, because the session may expire before it is committed.
	since     placement.Epoch // of the cluster map before the oldest write; 0 if and only if there is none
	end       int64           // no write reaches beyond this offset
	overwrote bool            // one of them has replaced stored data

	// These never decrease, so that a SyncPoint keeps its meaning.
	count   uint64 // writes ever added
	dropped int    // overwrites ever removed
}

func (u *unsyncedWrites) add(c Change) {
	u.count++
	if u.since == 0 || c.Epoch < u.since {
		u.since = c.Epoch
	}
	u.end = max(u.end, c.End)

	if c.Punched != (command.Range{}) {
		u.punched = c.Punched
	}

	// In a range, the leader would take the true holes of a sparse change for lost writes.
	if !c.Sparse {
		u.ranges.Add(c.Off, c.End)
	}

	// Merging too many ranges into one errs on the safe side: after a power failure, the true holes between them
	// count as lost.
	if n := len(u.ranges); n > maxSpans {
		u.ranges = append(u.ranges[:0], [2]int64{u.ranges[0][0], u.ranges[n-1][1]})
	}

	u.overwrites = append(u.overwrites, c.Overwrites...)
	for _, o := range c.Overwrites {
		u.end = max(u.end, o.End)
		u.overwrote = true
	}
}

// take moves the writes into a report.
func (u *unsyncedWrites) take(report *command.WriteReport) {
	for _, r := range u.ranges {
		report.Unsynced = append(report.Unsynced, command.Range{Off: r[0], End: r[1]})
	}
	u.ranges = u.ranges[:0]
	report.Overwrites = u.overwrites
	u.dropOverwrites(len(u.overwrites))
	report.Punched = u.punched
	u.punched = command.Range{}
}

// dropOverwrites removes the n oldest overwrites, if n is positive. It copies the rest, so that the old array can be
// freed, or belong to a report.
func (u *unsyncedWrites) dropOverwrites(n int) {
	if n > 0 {
		u.overwrites = append([]command.Overwrite(nil), u.overwrites[n:]...)
		u.dropped += n
	}
}

func (u *unsyncedWrites) reset() {
	u.dropOverwrites(len(u.overwrites))
	u.ranges = u.ranges[:0]
	u.punched = command.Range{}
	u.since = 0
	u.end = 0
	u.overwrote = false
}

// mayHaveLost reports whether a power failure may have undone uncommitted writes past off.
func (d *Delegation) mayHaveLost(losses Losses, off int64) bool {
	span := placement.Span{Ino: d.cfg.Ino, Layout: d.cfg.Layout, Off: off, End: d.unsynced.end}
	return d.unsynced.since != 0 && !losses.LostSince(span, d.unsynced.since).IsEmpty()
}

// MayHaveLostUnnoticed reports, after the session has expired, whether a power failure may have undone writes that the
// leader has not verified. size is the file's size as the next session sees it.
func (d *Delegation) MayHaveLostUnnoticed(losses Losses, size int64) bool {
	// The leader has looked for holes up to the size that it recovered. That does not reveal a lost overwrite. And if
	// buffered writes have extended the file, size includes them, and does not tell how far the leader has looked.
	verifiedTo := size
	if d.unsynced.overwrote || d.attrs.buffered > d.attrs.size {
		verifiedTo = 0
	}
	return d.mayHaveLost(losses, verifiedTo)
}

// SyncPoint stands for the writes that were recorded before a flush of the file's chains began.
type SyncPoint struct {
	writes     uint64
	overwrites int
}

// BeginSync must be called before the file's chains are flushed.
func (d *Delegation) BeginSync() SyncPoint {
	u := &d.unsynced
	return SyncPoint{writes: u.count, overwrites: u.dropped + len(u.overwrites)}
}

// FinishSync follows a successful flush. It spares the leader the tracking of writes that are durable now.
func (d *Delegation) FinishSync(p SyncPoint, losses Losses) {
	switch u := &d.unsynced; {
	case d.mayHaveLost(losses, 0):
		// The flush may have come too late, so the leader must still verify them.
	case u.count == p.writes:
		u.reset()
	default:
		// Writes during the flush may not be durable, and their ranges have merged with the earlier ones. Only the
		// overwrites can still be told apart.
		u.dropOverwrites(p.overwrites - u.dropped)
	}
}

// LimitOverwrites bounds the memory of a random writer that never calls fsync. Once the overwrites would fill a
// message, it asks for a background flush, which makes them obsolete without involving Raft. If that falls behind by
// as many again, as it does on a dead node, they are reported.
func (d *Delegation) LimitOverwrites() (sync bool, actions Actions) {
	n := len(d.unsynced.overwrites)
	if n >= 2*command.MaxOverwrites {
		actions = QueueReport
	}
	return n >= command.MaxOverwrites, actions
}
