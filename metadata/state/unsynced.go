package state

import (
	"cmp"
	"math"
	"slices"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// unsynced is a byte range of a file that has been written, but may not be on any disk yet. If its
// chain loses power, a fence checks it and records what is missing as lost. See
// docs/decisions/0013-record-data-loss.md.
type unsynced struct {
	ino     posix.Ino
	version uint64 // of the command that added it; a flush that starts later makes it durable

	// If Number is not 0, the record stands for one request, which is looked up in its chunk's history. Otherwise
	// the range is searched for holes, and may be wider than the writes that it stands for.
	command.Overwrite
}

func unsyncedLess(a, b unsynced) bool {
	return cmp.Or(cmp.Compare(a.ino, b.ino), cmp.Compare(a.version, b.version), cmp.Compare(a.Off, b.Off),
		cmp.Compare(a.Number, b.Number)) < 0
}

// lostGrant marks a writer whose delegation ended in a power failure. Only that client knows what it
// had written since its last report, so it gets no new delegation until it has reported that.
type lostGrant struct {
	id     uint64 // not below the ID of the revoked grant; 0 if there is none
	groups placement.GroupSet
	end    int64 // truncations have discarded everything past this offset
}

func (c *applier) addUnsynced(ino posix.Ino, r command.Range) {
	c.addOverwrite(ino, command.Overwrite{Range: r})
}

func (c *applier) addOverwrite(ino posix.Ino, o command.Overwrite) {
	u := unsynced{ino, c.version, o}
	if o.Off < 0 || o.Off >= o.End {
		return
	}

	// The end is not part of the key. Of two ranges that one command adds at the same offset, keep the longer.
	if old, replaced := c.unsynced.Set(u); replaced && old.End > u.End {
		c.unsynced.Set(old)
	}
}

func (t *tables) listUnsynced(ino posix.Ino) []unsynced {
	return listWhile(t.unsynced, unsynced{ino: ino}, func(u unsynced) bool { return u.ino == ino })
}

// ListOverwrites returns the unsynced overwrites of a file.
func (s *State) ListOverwrites(ino posix.Ino) (all []command.Overwrite) {
	t := readLock(s)
	defer s.mu.RUnlock()
	for _, u := range t.listUnsynced(ino) {
		if u.Number != 0 {
			all = append(all, u.Overwrite)
		}
	}
	return all
}

// findUnsyncedHull returns the smallest range that contains all unsynced ranges of ino.
func (t *tables) findUnsyncedHull(ino posix.Ino) command.Range {
	hull := command.Range{Off: posix.FileSizeMax}
	for _, u := range t.listUnsynced(ino) {
		hull.Off = min(hull.Off, u.Off)
		hull.End = max(hull.End, u.End)
	}
	return hull
}

// truncateUnsynced discards what is known about writes to n past size.
func (c *applier) truncateUnsynced(n *inode, size int64) {
	for _, u := range c.listUnsynced(n.Ino) {
		u.End = min(u.End, size)
		if u.Off < u.End {
			c.unsynced.Set(u)
		} else {
			c.unsynced.Delete(u)
		}
	}
	c.updateWriters(n.Ino, func(w *writer) { w.lost.end = min(w.lost.end, size) })
}

// punchUnsynced removes a hole from the ranges that are searched for lost writes. If the punch itself is lost, its
// own record as an overwrite reveals that.
func (c *applier) punchUnsynced(ino posix.Ino, hole command.Range) {
	var remains []command.Range
	for _, u := range c.listUnsynced(ino) {
		if u.Number == 0 && u.Off < hole.End && hole.Off < u.End {
			c.unsynced.Delete(u)
			remains = append(remains, command.Range{Off: u.Off, End: hole.Off})
			remains = append(remains, command.Range{Off: hole.End, End: u.End})
		}
	}
	for _, r := range remains {
		c.addUnsynced(ino, r) // ignores an empty range
	}
}

// touches reports whether a byte of n in [off, end) belongs to one of the groups.
func (n *inode) touches(groups placement.GroupSet, off, end int64) bool {
	_, found := loss{n.Ino, off, end, groups}.findFirst(n)
	return found
}

// handlePowerLoss starts to verify the files that may have had unsynced data in the given groups.
func (c *applier) handlePowerLoss(lost placement.PoolGroups) {
	if lost.IsEmpty() {
		return
	}
	var inos []posix.Ino
	check := func(ino posix.Ino, off, end int64) bool {
		if n := c.inodes.get(ino); n != nil && n.touches(lost[n.pool()], off, end) {
			inos = append(inos, ino)
		}
		return true
	}

	// Data can be unsynced in three ways: it was reported as such, a writer has not reported it yet, or its writer
	// is gone and the size is still being recovered. The files are collected first, since handling one changes
	// these tables.
	c.unsynced.Scan(func(u unsynced) bool { return check(u.ino, u.Off, u.End) })
	c.writers.Scan(func(w writer) bool { return check(w.ino, 0, w.grant.Limit) })
	c.fences.Scan(func(f fence) bool { return !f.recover || check(f.ino, 0, f.end) })
	slices.Sort(inos)
	for _, ino := range slices.Compact(inos) {
		n := c.inodes.edit(ino)
		c.suspectWriters(n, lost[n.pool()])
		c.startVerification(n, lost[n.pool()])
	}
}

// suspectWriters accounts for the unreported writes to n after a power failure in groups.
func (c *applier) suspectWriters(n *inode, groups placement.GroupSet) {
	st := c.fileStatus(n)

	// A pending recovery means that revoked writers may have written past the size without reporting it.
	if st.Recover {
		c.addUnsynced(n.Ino, command.Range{Off: n.Size, End: st.Fence.End})
	}
	c.updateWriters(n.Ino, func(w *writer) {
		// During a recovery the delegations and their limits are gone, so any writer may have used these groups.
		if !st.Recover && !n.touches(groups, 0, w.grant.Limit) {
			return
		}
		// The writer may be dead too, so any hole below the recovered size may be a lost write.
		c.addUnsynced(n.Ino, command.Range{Off: n.Size, End: w.grant.Limit})
		if w.lost.id == 0 {
			w.lost.end = posix.FileSizeMax
		}
		w.lost.id = c.version
		w.lost.groups = w.lost.groups.Union(groups)
	})
}

// startVerification fences n until its unsynced ranges in groups have been checked. Writes
// must stop meanwhile, because they could hide a hole.
func (c *applier) startVerification(n *inode, groups placement.GroupSet) {
	if len(c.fileStatus(n).Holders) > 0 {
		c.revokeGrants(n, true)
	}
	hull := c.findUnsyncedHull(n.Ino)
	if hull.Off >= hull.End {
		return
	}
	f, pending := c.fences.Get(fence{ino: n.Ino})
	if !pending {
		f = fence{ino: n.Ino, off: hull.Off}
	}
	f.off = min(f.off, hull.Off)
	f.end = max(f.end, hull.End)
	f.verify = f.verify.Union(groups)
	c.fences.Set(f)
	c.advanceGeneration(n)
	c.updateWriting(n)
}

// mergeLostWrites applies a report on writes under a delegation that ended in a power failure. They
// were acknowledged, so the file grows to cover them even if they are gone.
func (c *applier) mergeLostWrites(n *inode, w *writer, f *command.WriteReport) {
	var end int64
	for _, r := range f.Unsynced {
		r.End = min(r.End, w.lost.end)
		if 0 <= r.Off && r.Off < r.End {
			c.addUnsynced(n.Ino, r)
			end = max(end, r.End)
		}
	}
	for _, o := range f.Overwrites {
		o.End = min(o.End, w.lost.end)
		c.addOverwrite(n.Ino, o)
	}
	if end > 0 || len(f.Overwrites) > 0 {
		c.markHasData(n, end)
		c.setSize(n, max(n.Size, end))
		c.setBlocksStale(n, true)
		c.startVerification(n, w.lost.groups)
	}

	// The session may need several reports. Abandon marks the last, after which it can get a delegation again.
	if f.Abandon >= w.lost.id {
		w.lost = lostGrant{}
	}
}

// finishVerification records the unsynced data of n that the targets have found to be missing.
func (c *applier) finishVerification(n *inode, m *command.FinishFence) {
	record := func(l loss) {
		l = l.clip(0, n.Size)
		if _, lost := l.findFirst(n); lost {
			c.addLoss(n, l)
			c.setBlocksStale(n, true)
		}
	}
	for _, r := range m.Undone {
		record(loss{n.Ino, r.Off, r.End, placement.AllGroups()})
	}
	for _, u := range c.listUnsynced(n.Ino) {
		c.unsynced.Delete(u) // the fence has flushed its chains

		// An overwrite was checked against its chunk's history, and is in m.Undone if it was lost.
		if u.Number != 0 {
			continue
		}
		for _, holes := range m.Holes {
			for _, r := range holes.Ranges {
				record(loss{n.Ino, r.Off, r.End, holes.Groups}.clip(u.Off, u.End))
			}
		}
	}
}

// IsVerifying reports whether it is not known yet if the range [off, end) of a file has survived a
// power failure.
func (s *State) IsVerifying(ino posix.Ino, off, end int64) bool {
	t := readLock(s)
	defer s.mu.RUnlock()
	return t.isVerifying(ino, off, end)
}

func (t *tables) isVerifying(ino posix.Ino, off, end int64) bool {
	f, _ := t.fences.Get(fence{ino: ino})
	return !f.verify.IsEmpty() && slices.ContainsFunc(t.listUnsynced(ino), func(u unsynced) bool {
		return t.inodes.get(ino).touches(f.verify, max(off, u.Off), min(end, u.End))
	})
}

// MayBeLost reports whether a byte of span is lost, or a later state may say so although the span's
// chains have not changed. A false result is therefore valid even on a replica that lags.
func (s *State) MayBeLost(span placement.Span) bool {
	t := readLock(s)
	defer s.mu.RUnlock()

	// Without a recorded loss, one can only come to light in a chain that has lost data at some time. It then does
	// so through a create that is still queued, a pending verification, or a writer's outstanding report.
	if _, found := t.findLoss(span.Ino, span.Off, span.End); found || t.cluster.LostSince(span, 0).IsEmpty() {
		return found
	}
	n := t.inodes.get(span.Ino)
	if n == nil {
		return t.mayBePendingCreate(span.Ino)
	}
	mayHaveLost := func(w writer) bool { return w.lost.id != 0 && n.touches(w.lost.groups, span.Off, span.End) }
	return t.isVerifying(n.Ino, span.Off, span.End) || t.anyWriter(n.Ino, mayHaveLost)
}

// FlushVersion returns the current version if there are unsynced ranges, and otherwise 0. Once a
// target has flushed after this call, it can report that version in [command.MarkDurable].
func (s *State) FlushVersion() uint64 {
	t := readLock(s)
	defer s.mu.RUnlock()
	if t.unsynced.Len() == 0 {
		return 0
	}
	return t.version
}

// newDurabilityTest returns a function that reports whether m makes a record unnecessary.
func (t *tables) newDurabilityTest(m *command.MarkDurable) func(unsynced) bool {
	flushed := make(map[placement.TargetID]uint64, len(m.Targets))
	for _, f := range m.Targets {
		flushed[f.Target] = f.Version
	}

	// A group has flushed only as far as its slowest member, since any of them may be the one that survives a power
	// failure. That is computed once here, because there can be far more records than groups.
	var through [placement.MaxReplicas][]uint64
	for p, pool := range t.cluster.Pools {
		through[p] = make([]uint64, len(pool))
		for g, chain := range pool {
			through[p][g] = math.MaxUint64

			// A syncing member counts because it may be serving by the time the power fails. A member that is
			// missing from m has version 0, and keeps all records of its group.
			for _, id := range slices.Concat(chain.Serving, chain.Syncing) {
				through[p][g] = min(through[p][g], flushed[id])
			}
		}
	}

	return func(u unsynced) bool {
		n := t.inodes.get(u.ino)
		if n == nil {
			return true
		}
		for g := range t.cluster.Chains(n.span(u.Off, u.End)) {
			if through[n.pool()][g] < u.version {
				return false
			}
		}

		// A flush after a power failure says nothing about the writes before it. The pending fence still needs the
		// record to find out what is missing.
		f, _ := t.fences.Get(fence{ino: u.ino})
		return f.verify.IsEmpty()
	}
}

// NeedsMarkDurable reports whether m would change the state.
func (s *State) NeedsMarkDurable(m *command.MarkDurable) (found bool) {
	t := readLock(s)
	defer s.mu.RUnlock()
	if t.unsynced.Len() == 0 {
		return false
	}
	isDurable := t.newDurabilityTest(m)
	t.unsynced.Scan(func(u unsynced) bool {
		found = isDurable(u)
		return !found
	})
	return found
}

func (c *applier) markDurable(m *command.MarkDurable) command.Result {
	isDurable := c.newDurabilityTest(m)
	left := newTree(unsyncedLess)
	for u := range c.unsynced.Scan {
		if !isDurable(u) {
			left.Load(u)
		}
	}
	c.unsynced = left
	return command.Result{}
}
