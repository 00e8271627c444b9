package state

import (
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
)

// maxWorkItems bounds the lists of background work returned to the leader in one call. Commands wait while a list is
// built, and what does not fit waits for the next round.
const maxWorkItems = 10_000

// fence is a change of a file's generation that the targets have not confirmed yet. No session can
// write to the file until they have, except the one for which the fence is deferred.
type fence struct {
	ino      posix.Ino
	off, end int64 // byte range whose chains must confirm
	recover  bool  // extend the file to the data found, instead of discarding the data past EOF

	// emptiedIn is the generation in which the fence was deferred, or 0. The file may have got new data in that
	// generation, which the fence must tell from the old. See docs/decisions/0076-truncate-with-one-commit.md.
	emptiedIn uint64

	// mtimeAsOf is the lowest writer.mtimeAsOf of the revoked writers. A recovery takes the mtime from the chunks
	// only if they were modified after it.
	mtimeAsOf posix.Time

	verify placement.GroupSet // these groups lost power: check the unsynced ranges
	// writers are the sessions whose obsolete writes a target may still accept. Frozen states share the slice.
	writers []uint64
}

// isDeferred reports whether f, the fence of n, is still as deferFence has left it. The size of n is then known, and
// one session may be writing to it.
func (f *fence) isDeferred(n *inode) bool { return f.emptiedIn != 0 && f.emptiedIn == n.Generation }

func (f *fence) addWriter(session uint64) {
	if !slices.Contains(f.writers, session) {
		f.writers = append(slices.Clip(f.writers), session)
	}
}

// revocation is a revoked exclusive delegation after which a file's data has not been modified. Its
// holder may therefore still flush the writes that it had buffered.
type revocation struct {
	ino     posix.Ino
	session uint64 // the holder
	since   uint64 // see [command.Grant]
}

func (t *tables) mayResume(ino posix.Ino, since uint64) bool {
	r, _ := t.revocations.Get(revocation{ino: ino})
	return r.since == since
}

// findUnfenced returns the fences whose writers include one of sessions.
func (t *tables) findUnfenced(sessions map[uint64]bool) (found []fence) {
	for f := range t.fences.Scan {
		if slices.ContainsFunc(f.writers, func(id uint64) bool { return sessions[id] }) {
			found = append(found, f)
		}
	}
	return found
}

// listUnfencedSessions returns the writers of all fences.
func (t *tables) listUnfencedSessions() map[uint64]bool {
	sessions := map[uint64]bool{}
	for f := range t.fences.Scan {
		for _, id := range f.writers {
			sessions[id] = true
		}
	}
	return sessions
}

// advanceGeneration makes all earlier chunk mutations of n obsolete.
func (c *applier) advanceGeneration(n *inode) {
	n.Generation = command.NewGeneration(c.version, c.isHeld(n))
	n.DataVersion = c.version
	c.bumpVersion(n)
}

// truncate shrinks or extends a file. The file normally has neither a pending fence nor a write delegation. Only a
// queued call can find those, and they are then its sender's: its delegation, and the fence that its open has deferred.
func (c *applier) truncate(n *inode, size int64) {
	event := snapmeta.AttrChanged
	discarded := max(n.Size-size, 0)

	// A released file gets here only to be emptied. The fence below then also discards what a fetch has written.
	if n.Released {
		c.setStub(n, posix.Stub{})
	}

	// Only shrinking involves the targets. The new generation keeps a delayed write from bringing the discarded
	// bytes back, and the fence keeps new writers out until they are gone.
	if size < n.Size {
		event = snapmeta.Truncated
		c.advanceGeneration(n)
		if cut := n.truncatedSpan(size); cut.Off < cut.End {
			c.fences.Set(fence{ino: n.Ino, off: cut.Off, end: cut.End})
		}

		// The new block count follows from the size only if the file becomes empty or has no holes.
		c.setBlocksStale(n, size > 0 && !n.isDense())
	}

	// Writes that a revoked holder still has in its buffer predate this truncation, and must not be flushed after it.
	// But if it is that holder's own queued extension, they have followed it.
	if r, _ := c.revocations.Get(revocation{ino: n.Ino}); c.op == nil || r.session != c.Session {
		c.revocations.Delete(revocation{ino: n.Ino})
	}

	if c.op == nil {
		// Nothing would be left of any writes that have been lost, so the file is whole again.
		if size == 0 {
			c.purgeDirtyMarkers(n.Ino)
		}
	} else {
		// Like a report, a queued extension must not pass for another client's change; see isUntouched.
		c.sess.recordWrite(c.version)
	}

	c.truncateUnsynced(n, size)
	c.setSize(n, size)
	n.Blocks = min(n.Blocks, denseBlocks(size))
	n.Mtime = c.now
	n.DataVersion = c.version
	c.clearPrivileges(n)
	change := c.touchInode(n)
	change.Events = event
	change.Grown = -discarded
	c.updateWriting(n)
}

// deferFence must come between the truncation of n by an open, and the write delegation of that open. If that is
// safe, it lets the writer start before the truncation has reached the targets.
func (c *applier) deferFence(n *inode) {
	f, pending := c.fences.Get(fence{ino: n.Ino})

	// The writer's first request empties the only chunk that its delegation covers. Any further chunks would keep their
	// space meanwhile, and the writer would soon wait for the fence anyway, to get a larger delegation.
	if !pending || f.end > n.endOfChunks(1) {
		return
	}

	// The record of a loss must be removed after the old data, and before the file can have new data in its range.
	if _, hasLoss := c.findLoss(n.Ino, 0, posix.FileSizeMax); hasLoss {
		return
	}
	n.Generation = command.MarkEmptying(n.Generation)
	f.emptiedIn = n.Generation
	c.fences.Set(f)
}

// endEmptying begins a new generation of n if the current one is emptying, and its fence has finished. The accepted
// contents of a stale replica may be from an earlier generation, and the next write would otherwise discard them.
func (c *applier) endEmptying(n *inode) {
	st := c.fileStatus(n)
	switch {
	case !command.IsEmptying(n.Generation):
	case st.Fence != nil || n.Size == 0:
		// The file has no accepted contents yet, so old data must still be discarded.
	case len(st.Holders) > 0:
		c.revokeGrants(n, true)
	default:
		c.advanceGeneration(n)
	}
}

// truncatedSpan returns the range that may hold data to discard if n is truncated to size.
func (n *inode) truncatedSpan(size int64) placement.Span {
	s := n.dataSpan()
	s.Off = size
	s.End = min(s.End, n.Size)
	return s
}

// revokeGrants ends all write delegations on n without their holders' cooperation, and fences the
// range they covered. recover must be set unless all acknowledged writes have been reported.
func (c *applier) revokeGrants(n *inode, recover bool) {
	// Delegations and a pending fence coexist only after an open with O_TRUNC. If the fence is deferred, the
	// targets may have either the old data or the new, and emptiedIn keeps the recovery from counting the old.
	// Otherwise the leader has not handed the delegation out, so the fence stays a truncation.
	f, pending := c.fences.Get(fence{ino: n.Ino})
	if !pending || f.isDeferred(n) {
		f.ino = n.Ino
		f.recover = recover
		f.mtimeAsOf = n.Ctime
	}

	// A delegation has no lower bound, so a fence that began at a truncation's offset must now start at 0.
	f.off = 0

	// The holders may still be running, with writes under way anywhere below their limits. The fence names their
	// sessions, so that their locks do not pass on while a target could still accept such a write.
	earlier := slices.Sorted(slices.Values(f.writers)) // addWriter would take quadratic time

	// Frozen states share the slice, so an append must copy it.
	f.writers = slices.Clip(f.writers)
	c.updateWriters(n.Ino, func(w *writer) {
		if w.grant.ID != 0 {
			if _, listed := slices.BinarySearch(earlier, w.session); !listed {
				f.writers = append(f.writers, w.session)
			}
			f.mtimeAsOf = min(f.mtimeAsOf, w.mtimeAsOf)
			c.addDirtyMarker(n.Ino, w.session)

			// This holder may have written, so one that was revoked earlier can no longer resume.
			c.revocations.Delete(revocation{ino: n.Ino})
		}

		// A sole holder may only have been slow. As long as no other session writes, it may resume and flush its
		// buffer.
		if w.grant.Exclusive {
			c.revocations.Set(revocation{n.Ino, w.session, w.grant.Since})
		}
		f.end = max(f.end, w.grant.Limit)
		w.grant = command.Grant{}
	})
	c.fences.Set(f)

	// What they wrote is unknown, so garbage collection must assume chunks in the whole range.
	c.markHasData(n, f.end)
	c.advanceGeneration(n)

	// The block count stays valid only if all writes were reported and the file has no holes that they could have
	// filled.
	c.setBlocksStale(n, recover || !n.isDense())
	c.updateWriting(n)
}

func (c *applier) revokeWrites(m *command.RevokeWrites) command.Result {
	if w, _ := c.writers.Get(writer{ino: m.Ino, session: m.Session}); w.reserved != 0 {
		// The session has reported all of its writes, so there is nothing to fence or to mark as dirty.
		w.reserved = 0
		c.writers.Set(w)
	} else if w.grant.ID != 0 {
		c.revokeGrants(c.inodes.edit(m.Ino), true)
	}
	return command.Result{}
}

func (c *applier) finishFence(m *command.FinishFence) command.Result {
	f, pending := c.fences.Get(fence{ino: m.Ino})
	n := c.inodes.edit(m.Ino)

	// If the generation has advanced, the fence was extended after the leader sent it, and has to be sent again.
	if !pending || n.Generation != m.Generation {
		return command.Result{}
	}

	// No online target accepts the revoked writers any more, so their locks may pass on. The rest of the fence
	// needs all chains.
	if m.TokenOnly {
		f.writers = nil
		c.fences.Set(f)
		return command.Result{}
	}

	// A member that has joined or taken over a chain meanwhile may have missed the truncation, or hold other data.
	if c.cluster.ChangedSince(n.span(f.off, f.end), m.Epoch) {
		return fail(syscall.EAGAIN)
	}

	// The writer may be at work, so none of the steps below apply, which all take the size for final.
	if f.isDeferred(n) {
		c.fences.Delete(f)
		c.bumpVersion(n).Unfenced = true
		c.updateWriting(n)
		return command.Result{}
	}

	// A recovery takes the size and mtime that the revoked writers never reported. A truncation has discarded
	// everything past the size, so nothing there is lost any more.
	if f.recover {
		// The size never shrinks here, since a file may end in a hole that no chunk shows.
		c.setSize(n, max(n.Size, m.End))

		// An older chunk's write was either reported, or followed by a utimensat that it must not undo.
		if m.Mtime > f.mtimeAsOf {
			n.UpdateMtime(m.Mtime)
		}
	} else {
		c.resolveLoss(n, max(f.off, n.Size), f.end)
	}
	if !f.verify.IsEmpty() {
		c.finishVerification(n, m)
	}

	// resolveGap may start another fence, so this one is deleted first.
	c.fences.Delete(f)

	// Data beyond the recovered size lies behind the gap of an unfinished write, and would reappear if the file
	// grew.
	if f.recover && m.DataEnd > n.Size {
		c.resolveGap(n, m.DataEnd, !f.verify.IsEmpty())
	}

	// The contents of a released file do not depend on its chunks.
	if !n.Released {
		n.DataVersion = c.version
	}

	// A recovery or verification can change what readers see, and must revoke caches. A truncation did that when it
	// began.
	change := c.bumpVersion(n)
	change.Unfenced = !f.recover && f.verify.IsEmpty()
	change.Written = !change.Unfenced
	c.updateWriting(n)
	return command.Result{}
}

// resolveGap handles data up to offset end that size recovery found beyond a gap. It belongs to
// unfinished writes and is truncated, unless a recorded loss or a power failure can explain the gap.
func (c *applier) resolveGap(n *inode, end int64, powerLost bool) {
	if _, lost := c.findLoss(n.Ino, n.Size, end); lost || powerLost {
		c.addLoss(n, loss{ino: n.Ino, off: n.Size, end: end, groups: placement.AllGroups()})
		c.setSize(n, end)
		return
	}
	c.fences.Set(fence{ino: n.Ino, off: n.Size, end: end})
	c.advanceGeneration(n)
}

// HasFence reports whether a fence of ino is pending.
func (s *State) HasFence(ino posix.Ino) bool {
	t := readLock(s)
	defer s.mu.RUnlock()
	_, pending := t.fences.Get(fence{ino: ino})
	return pending
}

// PendingFences returns up to 10,000 files whose fence is pending and whose chains are available.
func (s *State) PendingFences() (inos []posix.Ino) {
	t := readLock(s)
	defer s.mu.RUnlock()
	t.fences.Scan(func(f fence) bool {
		if t.cluster.Available(t.inodes.get(f.ino).span(f.off, f.end)) {
			inos = append(inos, f.ino)
		}
		return len(inos) < maxWorkItems
	})
	return inos
}
