package state

import (
	"cmp"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
)

// hasWriter reports whether any session has inode ino open for writing.
func (t *tables) hasWriter(ino posix.Ino) bool {
	return t.anyWriter(ino, func(writer) bool { return true })
}

func (t *tables) anyWriter(ino posix.Ino, match func(writer) bool) (found bool) {
	t.scanWriters(ino, func(w writer) bool {
		found = match(w)
		return !found
	})
	return found
}

// openWriter registers a write handle of the command's session on n. With grant, the result includes an exclusive
// delegation, unless the session already has one or has lost one in a power failure. The caller may set grant only
// if no other session has a delegation.
func (c *applier) openWriter(n *inode, created, grant bool) command.Result {
	c.bumpVersion(n)
	n.Writing = true
	w, _ := c.writers.Get(writer{ino: n.Ino, session: c.Session})
	w.ino = n.Ino
	w.session = c.Session
	w.handles++
	if grant && !created {
		c.separateFromSnapshots(n)
	}
	r := c.writerResult(n)
	r.Created = created
	switch {
	case !grant:
	case created:
		// This delegation is the same for every new file with that layout, so a mount can predict it for an
		// asynchronous create.
		w.grant = command.InitialGrant(n.layout())
		w.mtimeAsOf = n.Ctime
		r.Grant = w.grant
	case w.grant.ID == 0 && w.lost.id == 0:
		r.Grant = c.renewGrant(n, &w, true, max(n.countChunks(n.Size), 1))
		r.Grant.OtherWriters = c.hasOtherWriter(n.Ino)
	}
	c.writers.Set(w)
	return r
}

func (c *applier) writerResult(n *inode) command.Result {
	r := c.inodeResult(n)
	r.OverQuota = !c.mayGrow(n, 1)
	if n.HasXattrs {
		_, r.HasCaps = c.xattrs.Get(xattr{ino: n.Ino, name: posix.XattrCapability})
	}
	return r
}

func (c *applier) hasOtherWriter(ino posix.Ino) bool {
	return c.anyWriter(ino, func(w writer) bool { return w.session != c.Session })
}

// isRival reports whether w is another session that has had a delegation since it opened the file. mtimeAsOf shows
// that, since it outlasts the delegation. A session that never had one may only have created the file, and have
// closed it without reporting that yet.
func (c *applier) isRival(w writer) bool {
	return w.session != c.Session && (w.grant.ID != 0 || w.mtimeAsOf != 0)
}

// renewGrant gives w a delegation on the first chunks of n that includes the one it already holds.
func (c *applier) renewGrant(n *inode, w *writer, exclusive bool, chunks int64) command.Grant {
	if w.grant.ID == 0 {
		w.mtimeAsOf = n.Ctime
	}
	w.reserved = 0
	w.grant = command.Grant{
		ID: c.version, Since: cmp.Or(w.grant.Since, c.version), Generation: n.Generation,
		Limit: max(w.grant.Limit, n.endOfChunks(chunks)), Exclusive: w.grant.Exclusive || exclusive,
		Size: n.Size, Dense: n.isDense(),
	}
	return w.grant
}

// limitGrowth is the factor by which a delegation on a file of several chunks exceeds the requested range. A growing
// file then needs four commits to become unlimited. A larger one saves commits, but makes a fence depend on more
// chains.
const limitGrowth = 4

func (c *applier) acquireWrite(m *command.AcquireWrite) command.Result {
	w, ok := c.writers.Get(writer{ino: m.Ino, session: c.Session})
	if !ok {
		return fail(syscall.EBADF)
	}
	n := c.inodes.get(m.Ino)
	switch {
	case m.End < 0, m.Append < 0, m.Exclusive && m.Share:
		return fail(syscall.EINVAL)
	case m.Append > posix.FileSizeMax-n.Size:
		return fail(syscall.EFBIG)
	// A power failure has ended the last delegation. New writes could hide what is missing, so the session must
	// first report the earlier ones.
	case w.lost.id != 0:
		return command.Result{LostGrant: w.lost.id}
	// The session wants to flush what it had buffered under a revoked delegation. That would overwrite newer data
	// if any other session has written since.
	// If Resume names the delegation that the session still holds, there has been no gap to check.
	case m.Resume != 0 && m.Resume != w.grant.Since && !c.mayResume(n.Ino, m.Resume):
		return fail(command.ErrModified)
	case n.Released:
		return fail(command.ErrReleased)
	}

	// Granting more than was requested saves commits, but a fence needs every chain below the limit. So a file of
	// one chunk gets no extra, and stays dependent on one chain. Nor does a file to which several sessions append:
	// it must stay usable when a writer's host dies, and needs the leader for each chunk anyway.
	chunks := n.countChunks(max(m.End, n.Size+m.Append, 1))
	others := c.hasOtherWriter(n.Ino)
	if sharedLog := others && m.ExcludesWrites(); chunks > 1 && !sharedLog {
		chunks *= limitGrowth
	}

	// Others may cache a file whose writers have no delegation. The new version revokes that before the first
	// write.
	if w.grant.ID == 0 {
		n = c.inodes.edit(n.Ino)
		c.bumpVersion(n)
		c.separateFromSnapshots(n)
	}
	r := c.writerResult(n)

	// Conflicting delegations have been returned, or this command would have been blocked. An append needs an
	// exclusive one to know the end of the file. A plain write gets one only without rivals, who would recall it at
	// once.
	exclusive := m.ExcludesWrites() || !c.anyWriter(n.Ino, c.isRival)
	if m.Share {
		// Share accepts an append-only delegation, under which the chain heads choose the offsets. A sole writer
		// has no need for that.
		exclusive = !others
	}
	c.renewGrant(n, &w, exclusive, chunks)
	w.grant.AppendOnly = others && m.Share
	r.Grant = w.grant
	r.Grant.OtherWriters = others
	c.writers.Set(w)
	return r
}

// updateWriting must follow each change of n's writers, fence or blocksStale flag. It recomputes n.Writing. Such a
// change can also make the size final, for which fenceLossPastEOF waits.
func (c *applier) updateWriting(n *inode) {
	c.fenceLossPastEOF(n)
	_, fencing := c.fences.Get(fence{ino: n.Ino})
	n.Writing = fencing || n.flags&blocksStale != 0 || c.hasWriter(n.Ino)
}

func (c *applier) setSize(n *inode, size int64) {
	c.chargeTrees(c.findTreesOf(n), command.TreeUsage{Bytes: size - n.Size}, 1)
	c.accountInode(n, -1)
	n.Size = size
	c.accountInode(n, 1)
}

func (c *applier) updateWriters(ino posix.Ino, mark func(*writer)) {
	for _, w := range listWhile(c.writers.BTreeG, writer{ino: ino}, func(w writer) bool { return w.ino == ino }) {
		mark(&w)
		c.writers.Set(w)
	}
}

// clearPrivileges removes the setuid and setgid bits and file capabilities, as write(2) does.
func (c *applier) clearPrivileges(n *inode) {
	mode := c.Cred.ModeAfterWrite(&n.Attr)
	if c.dropXattr(n, posix.XattrCapability) || mode != n.Mode {
		n.Mode = mode
		c.touchInode(n).Events = snapmeta.AttrChanged
	}
}

func (c *applier) reportWrites(m *command.ReportWrites) command.Result {
	for i := range m.Files {
		c.recordDiscard(&m.Files[i])
		c.applyWriteReport(&m.Files[i])
	}
	return command.Result{Version: c.version}
}

func (c *applier) applyWriteReport(f *command.WriteReport) {
	w, ok := c.writers.Get(writer{ino: f.Ino, session: c.Session})
	if !ok || f.LostOps {
		return
	}
	n := c.inodes.edit(f.Ino)
	blockedSnapshots := w.grant.ID != 0 || w.lost.id != 0

	// After a revocation or truncation, the size has been settled without this writer, and its late report must not
	// change it again. Its closes still count.
	valid := w.grant.ID != 0 && f.Generation == n.Generation
	if valid && f.Modified {
		c.mergeWrites(n, &w, f)
	}
	if valid {
		for _, o := range f.Overwrites {
			c.addOverwrite(n.Ino, o)
		}
	}

	// This does not depend on valid: the power failure has ended the delegation, but its writes were acknowledged.
	if w.lost.id != 0 {
		c.mergeLostWrites(n, &w, f)
	}

	// Abort means that a write has failed. It may still arrive at a target, so the file is fenced. If this session
	// was the only holder, the report has all acknowledged writes, and data past the size can be discarded.
	// Otherwise the size must be recovered.
	if valid && f.Abort {
		c.revokeGrants(n, len(c.fileStatus(n).Holders) > 1)
	}

	// A snapshot takes the delegation even between the parts of one append. No other session's record may land there.
	if !f.Appending || f.Abort {
		w.reserved = 0
	} else if w.grant.Exclusive && f.Return >= w.grant.ID {
		w.reserved = w.grant.ID
	}

	// After an abort, the copy w still has the delegation that revokeGrants has ended, and must not store it again.
	// For a return, the ID keeps a delayed report from ending a delegation that was granted after it was sent.
	if valid && f.Abort || f.Return >= w.grant.ID {
		w.grant = command.Grant{}
	}

	// A stranded buffer outlasts its delegation. Snapshots and readers wait until it is stored or reported as
	// discarded.
	if f.Unflushed && blockedSnapshots && w.grant.ID == 0 {
		c.addStranded(n.Ino)
	}

	w.handles -= min(f.Closes, w.handles)
	if w.handles > 0 {
		c.writers.Set(w)
	} else {
		c.writers.Delete(w)
		c.bumpVersion(n)
	}
	c.updateWriting(n)
}

func (c *applier) mergeWrites(n *inode, w *writer, f *command.WriteReport) {
	// The writes of this report may have followed the punch, so they are added afterwards.
	if w.grant.Exclusive && f.Punched.Off < f.Punched.End {
		c.punchUnsynced(n.Ino, f.Punched)
	}
	for _, r := range f.Unsynced {
		c.addUnsynced(n.Ino, r)
	}
	if w.grant.AppendOnly { // the new size also covers appends that others have not reported
		c.addUnsynced(n.Ino, command.Range{Off: n.Size, End: f.End})
	}

	// The data has changed, so a holder that was revoked earlier must not flush its buffer over it.
	c.revocations.Delete(revocation{ino: n.Ino})

	// A writer that has truncated its own unreported data leaves an empty chunk, which must be collected too.
	c.markHasData(n, max(f.End, 1))
	c.setSize(n, max(n.Size, f.End))

	// A count of 0 means that the writes have allocated nothing. The old count is then trusted only if it shows the
	// file to have no holes at its new size. Otherwise, and if the writer could not count, the targets have to.
	if f.Blocks > 0 {
		n.Blocks = f.Blocks
	}
	c.setBlocksStale(n, f.Blocks < 0 || f.Blocks == 0 && !n.isDense())

	// A write from before an explicit change of the mtime must not override that change; see protectMtime.
	if f.Mtime != 0 && f.Version >= w.mtimeVersion {
		n.UpdateMtime(f.Mtime)

		// If this writer is fenced later, only chunks that were modified after this report may advance the mtime.
		w.mtimeAsOf = n.Ctime
	}

	// DataVersion tells mounts that their cached pages are stale. isUntouched must be able to tell that the last
	// change of the data was this session's own.
	n.DataVersion = c.version
	c.sess.recordWrite(c.version)

	change := c.bumpVersion(n)
	change.Written = true
	change.Grown = f.Grown
	if f.Overwrote {
		change.Events = snapmeta.Overwritten
	}
}
