package delegation

import (
	"math"
	"slices"
	"time"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/spans"
)

// uncommitted is the value of cleanAt while no version of the inode includes all writes.
const uncommitted = math.MaxUint64

// attributes are what the session's writes have made of the file, in the generation of the latest grant. Sizes and
// offsets are in bytes.
type attributes struct {
	end       int64 // of the highest recorded write; all replicas have applied it
	committed int64 // the highest size that the leader has granted or has been told
	size      int64 // the greater of these two
	buffered  int64 // end of the highest write that was buffered or resumed under grant.Since, or 0 after a discard
	reported  int64 // the highest end in any report, even one that is still in flight
	blocks    blockCounter

	mtime        posix.Time // of the last write; 0 if there is none, or the mtime has been set since
	writeVersion uint64     // version at the last write, by which the leader orders it against utimensat(2)
	unreported   bool       // a recorded write is in no report yet; implies that cleanAt is uncommitted
	cleanAt      uint64     // the inode includes all recorded writes from this version on

	// The highest values that the inode is known to have had, in any generation.
	version uint64
	ctime   posix.Time
}

// EOF returns the size that the application sees.
func (d *Delegation) EOF() int64 { return max(d.attrs.size, d.attrs.buffered) }

// StoredSize returns the size without the buffered writes.
func (d *Delegation) StoredSize() int64 { return d.attrs.size }

// MayHaveOldData reports whether the first chunk may still have its data from before an open with O_TRUNC. The first
// request that modifies the chunk discards that data, and until then the file must not get a hole.
func (d *Delegation) MayHaveOldData() bool {
	return command.IsEmptying(d.grant.Generation) && d.attrs.size == 0
}

func (a *attributes) startGeneration() {
	a.end = 0
	a.committed = 0
	a.reported = 0
	a.size = 0
	a.mtime = 0
	a.unreported = false
	a.cleanAt = 0
}

func (a *attributes) add(c Change) {
	a.end = max(a.end, c.End)
	a.size = max(a.size, c.End)
	a.blocks.add(c.Off, c.End, c.Sparse)
	a.unreported = true
	a.cleanAt = uncommitted
}

// touch sets the times for a write that returns to the application now.
func (d *Delegation) touch(now time.Time) { d.touchAt(posix.TimeOf(now), now) }

// touchAt is like touch for a write that took effect at mtime.
func (d *Delegation) touchAt(mtime posix.Time, now time.Time) {
	d.lastUsed = now
	d.attrs.writeVersion = d.attrs.version

	// The ctime may come from a clock that is ahead of ours. The write must still look newer, or programs that
	// compare times would miss it.
	d.attrs.mtime = max(mtime, d.attrs.ctime+1, d.attrs.mtime)
}

// Observe notes attributes that have come from the leader, so that later writes are ordered after them.
func (d *Delegation) Observe(a *posix.Attr) {
	d.attrs.version = max(d.attrs.version, a.Version)
	d.attrs.ctime = max(d.attrs.ctime, a.Ctime)
}

// Overlay adds the recorded writes that the leader's attributes a do not include yet. It returns false if a is of an
// earlier generation, whose writes are no longer known here, and must be fetched again. countTo is nonzero if only the
// chunk servers can count the blocks, up to that offset.
func (d *Delegation) Overlay(a *posix.Attr) (countTo int64, ok bool) {
	d.Observe(a)
	if a.Generation < d.grant.Generation {
		return 0, false
	}

	// If a includes our writes, it may also include a later truncation or utimensat(2), which they must not override.
	// IsClean would be the wrong test: a may have been read before the report that has made the file clean.
	if a.Generation > d.grant.Generation || a.Version >= d.attrs.cleanAt {
		return 0, true
	}

	a.Size = max(a.Size, d.attrs.end)
	if d.attrs.mtime != 0 {
		a.UpdateMtime(d.attrs.mtime)
	}
	switch blocks := d.attrs.blocks.total(); {
	case blocks > 0:
		a.Blocks = blocks
	case blocks < 0:
		countTo = a.Size
	}
	return countTo, true
}

// OverlayBuffer follows Overlay, and adds buffered writes to the given ranges, after which the file has size bytes.
func (d *Delegation) OverlayBuffer(a *posix.Attr, ranges []command.Range, size int64) {
	if len(ranges) == 0 {
		return
	}
	a.Size = max(a.Size, size)
	if d.attrs.mtime != 0 {
		a.UpdateMtime(d.attrs.mtime)
	}

	// Count on a copy, because the buffer may yet be discarded. If the counter has given up, sectors can be counted
	// twice, so the result is capped at that of a file without holes.
	allocated := slices.Clone(d.attrs.blocks.allocated)
	for _, r := range ranges {
		a.Blocks += addSectors(&allocated, r.Off, r.End) * blocksPerSector
	}
	a.Blocks = min(a.Blocks, chunkmeta.CountSectors(a.Size)*blocksPerSector)
}

// PredictClose turns cached attributes into those that the file has after its last close was committed at the given
// version, which saves the next stat an RPC. It returns false if they cannot be predicted.
func (d *Delegation) PredictClose(a *posix.Attr, version uint64) bool {
	// Overlay returns false only for an earlier generation, which knowsAllWrites rules out too.
	countTo, _ := d.Overlay(a)
	knowsAllWrites := d.grant.Exclusive && a.Generation == d.grant.Generation && d.IsClean()

	// Attributes that are newer than the close may stem from the file's next open, and must keep Writing.
	if countTo > 0 || !knowsAllWrites || a.Version >= version {
		return false
	}
	a.Writing = false
	a.Version = version
	a.DataVersion = max(a.DataVersion, d.attrs.cleanAt)
	return true
}

// SetMtime notes that this session has set the mtime, with the result a. Earlier writes must not override that when
// they are reported, as they would for cp -p. A write that has already seen the result is later, and keeps its time.
func (d *Delegation) SetMtime(a *posix.Attr) {
	if d.attrs.writeVersion < a.Version {
		d.attrs.mtime = 0
	}
	d.Observe(a)
}

// NextChangeTime returns the ctime for a change at time now. It is later than the last write, whose time may be ahead
// of the clock.
func (d *Delegation) NextChangeTime(now posix.Time) posix.Time { return max(now, d.attrs.mtime+1) }

// QueueChange is like SetMtime for a change at time t that is queued ahead of the next report, and so has no version
// yet. It must not shrink the file.
func (d *Delegation) QueueChange(cmd command.Command, t posix.Time) {
	a := &d.attrs
	a.ctime = max(a.ctime, t)
	set, ok := cmd.(*command.SetAttr)
	if !ok {
		return
	}
	if set.Mask&(command.SetMtime|command.SetMtimeNow|command.SetSize) != 0 {
		a.mtime = 0
	}
	if set.Mask&command.SetSize != 0 {
		a.committed = max(a.committed, set.Size)
		a.size = max(a.size, set.Size)
	}
}

// IsExclusive reports whether an exclusive grant is in phase Held, so that [Delegation.EOF] is the file's size.
func (d *Delegation) IsExclusive() bool { return d.Phase() == Held && d.grant.Exclusive }

// StopIfReported stops an exclusive grant whose return needs no report, and returns its ID. Otherwise it returns 0. The
// file must have no buffer.
func (d *Delegation) StopIfReported() uint64 {
	if !d.IsExclusive() || !d.IsClean() || d.active > 0 || d.appends.split != 0 {
		return 0
	}
	d.stop(d.grant.ID)
	return d.grant.ID
}

// MayEmpty reports whether the session can truncate the file to 0 bytes without the leader. The leader must take the
// file for empty, so that no other client can know of its data. And one request must suffice, so that size recovery
// finds either all of the data or none.
func (d *Delegation) MayEmpty() bool {
	unknownToLeader := d.attrs.committed == 0 && d.attrs.reported == 0
	return d.IsExclusive() && unknownToLeader && d.EOF() <= int64(d.cfg.Layout.ChunkBytes)
}

// Empty takes back all writes, which [Delegation.MayEmpty] must permit. It must be called within the only mutation, and
// with an empty buffer. The mutation must then truncate the first chunk and call Record, or else end as [Uncertain] or
// [Fenced].
func (d *Delegation) Empty() {
	d.attrs.end = 0
	d.attrs.size = 0
	d.attrs.buffered = 0
	d.attrs.blocks = newBlockCounter(d.cfg.Layout, d.grant)
	d.unsynced.reset()
}

const (
	blocksPerSector = chunkmeta.SectorBytes / 512 // st_blocks counts units of 512 bytes

	// maxSpans bounds the ranges that are tracked for one file, and so the cost of a write and the size of a report.
	// Sequential and strided writers need few, and no bound would do for random ones.
	maxSpans = 64
)

// blockCounter derives a file's block count from this client's writes. That is possible for the sole writer of a file
// that had no holes, and spares the leader a query of the chunk servers.
type blockCounter struct {
	allocated spans.Set // the sectors that hold data, unless unknown is set
	sectors   int64     // the number of sectors in allocated
	exclusive bool      // no other client has been able to write since the counter was made
	unknown   bool      // only the chunk servers can tell the count; never cleared
}

func newBlockCounter(l placement.Layout, g command.Grant) blockCounter {
	c := blockCounter{exclusive: g.Exclusive, unknown: !g.Dense || l.ChunkBytes%chunkmeta.SectorBytes != 0}
	c.sectors = addSectors(&c.allocated, 0, g.Size)
	return c
}

// addSectors adds the sectors of the bytes [off, end) to s, and returns how many are new.
func addSectors(s *spans.Set, off, end int64) int64 {
	return s.Add(off/chunkmeta.SectorBytes, chunkmeta.CountSectors(end))
}

// add records a change of the bytes [off, end), which is a plain write unless sparse is set.
func (c *blockCounter) add(off, end int64, sparse bool) {
	c.unknown = c.unknown || sparse
	if c.unknown || off == end {
		return
	}
	added := addSectors(&c.allocated, off, end)
	c.sectors += added

	// Beside other writers, all that we can tell is that overwrites have allocated nothing.
	c.unknown = len(c.allocated) > maxSpans || added > 0 && !c.exclusive
}

// total returns the value of [command.WriteReport].Blocks: the file's block count, or 0 if our writes have not
// changed it, or -1 if only the chunk servers can tell.
func (c *blockCounter) total() int64 {
	switch {
	case c.unknown:
		return -1
	case c.exclusive:
		return c.sectors * blocksPerSector
	}
	return 0
}
