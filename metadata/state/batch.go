package state

import (
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// applyBatch applies operations that a mount has already acknowledged, up to the first that fails.
func (c *applier) applyBatch(m *command.Batch) command.Result {
	if c.Session == 0 {
		return fail(syscall.EINVAL)
	}
	for i := range m.Ops {
		op := &m.Ops[i]

		// Each operation runs with the credentials and the time with which the mount has predicted its result.
		header := &command.Header{Session: c.Session, Cred: op.Cred}
		each := applier{State: c.State, tables: c.tables, Header: header, now: op.Time, sess: c.sess, op: op}
		e := each.applyOp()
		c.sess = each.sess

		// A result has room for one errno. If a later operation fails, the mount sends it again as the first of a
		// batch to learn why, so only a failure of the first is final.
		if e != 0 && i == 0 {
			each.skipIno()
			return fail(e)
		} else if e != 0 {
			return command.Result{Applied: i}
		}
	}

	// Up to here the results have no version. The mount takes one as proof that its reports were applied.
	if len(m.Reports) == 0 {
		return command.Result{Applied: len(m.Ops)}
	}

	// The reports get a version of their own, so that they have the same effect as in a command that follows.
	c.version++
	first := len(c.modifications)
	r := c.reportWrites(&command.ReportWrites{Files: m.Reports})
	for i := first; i < len(c.modifications); i++ {
		c.modifications[i].Reported = true
	}
	r.Applied = len(m.Ops)
	return r
}

// applyOp applies c.op.
func (c *applier) applyOp() syscall.Errno {
	// The return of a delegation travels in the batch, so that it cannot overtake the operations queued under it.
	if m, ok := c.op.Cmd.(*command.ReturnDelegation); ok {
		// The same command returns a share. Returning what the session does not hold succeeds, but must not end the
		// delegation of its successor.
		if c.endShare(m.Dir, c.Session) {
			return 0
		}
		d, _ := c.delegations.Get(Delegation{Dir: m.Dir})

		// The mount returns a delegation that it has already lost. All its late operations precede this one, so
		// they no longer need to be compared with the time of the revocation.
		if d.Session != c.Session || d.Revoked {
			c.sess.revokedAt = 0
			c.sess.lateWrites = nil
		}
		if d.Session == c.Session {
			c.endDelegation(m.Dir)
		}
		return 0
	}
	if e := c.checkOp(); e != 0 {
		return e
	}
	if want, ok := RequestedLock(c.Session, c.op.Cmd); ok {
		return c.setLock(want).Errno
	}
	r := c.dispatchNamespace(c.op.Cmd)

	// Once a number is used, a missing inode means a deleted file and no longer a pending create. Its chunks may
	// then be collected.
	if used, ok := c.findUnused(c.op.Ino); ok && r.Errno == 0 && r.Attr.Ino == c.op.Ino {
		used.next = c.op.Ino + 1
		c.inoRanges.Set(used)
	}

	// The mount may have written the first chunk long before this create. If the chain has lost power since, the
	// file did not exist when handlePowerLoss looked for its victims, so it is verified now.
	if r.Created && r.Attr.Writing {
		n := c.inodes.edit(r.Attr.Ino)

		// An operation without an epoch gives nothing to compare with; every past loss would count against it.
		if lost := c.cluster.LostSince(n.span(0, 1), c.op.Epoch); c.op.Epoch != 0 && !lost.IsEmpty() {
			c.suspectWriters(n, lost)
			c.startVerification(n, lost)
		}
	}
	return r.Errno
}

// skipIno gives up the inode number of a failed operation. While its create seems pending, any chunk
// that has been written for it can be neither collected nor resynced.
func (c *applier) skipIno() {
	if r, ok := c.findUnused(c.op.Ino); ok && r.session == c.Session {
		r.next = c.op.Ino + 1
		c.inoRanges.Set(r)
	}
}

// checkOp refuses an operation that could undo another client's work. That is possible only if the
// session has lost its delegation. New files are always accepted, since they replace nothing.
func (c *applier) checkOp() syscall.Errno {
	// With an inode number outside its reserved ranges, a create could collide with another file's chunks.
	if !c.op.MayBeQueued() || c.op.Creates() && !c.isReserved(c.op.Ino) {
		return syscall.EINVAL
	}

	// undisturbed says that the operation still means what it did when it was acknowledged. A mount may queue an
	// unlink, pause, lose its delegation, and send the unlink after another client has written a new file of that
	// name. Refusing all late operations would be simpler, but they have been acknowledged.
	undisturbed := true
	switch m := c.op.Cmd.(type) {
	case *command.Link:
		// Another mount that holds the file by now counts on knowing all of its links.
		n := c.inodes.get(m.Old.Dir)
		undisturbed = n == nil || !c.hasOtherHolder(n)
	case *command.Lock:
		// Even if the lock is free again, another client may have held it after it was granted to our sender's program.
		n := c.inodes.get(m.Ino)
		undisturbed = m.Type == command.Unlock || n != nil && c.holds(n.Scope())
	case *command.Unlink:
		undisturbed = c.holdsEntry(m.At) || c.op.Victim != 0 && c.isExpectedVictim(m.At)
	case *command.Rename:
		stillHeld := c.holdsEntry(m.Old) && c.holdsEntry(m.New)
		undisturbed = stillHeld || c.isUnaffectedRename(m)
	case *command.SetAttr, *command.SetXattr, *command.RemoveXattr:
		n := c.inodes.get(command.Paths(m)[0].Dir)

		// A later ctime means that the attributes were changed after this operation was acknowledged. A missing
		// inode is let through, so that the command returns the proper error.
		undisturbed = n == nil || c.holds(n.Scope()) || c.isUntouched(n) && n.Ctime <= c.now
	}
	if !undisturbed {
		return syscall.EBUSY
	}
	return 0
}

// isUntouched reports whether no other session has written to n since this one lost its delegation, or may be doing
// so.
func (c *applier) isUntouched(n *inode) bool {
	// This compares versions, because timestamps come from several clocks. A mount that comes back may report its
	// own writes or extend the file before it sends this operation, so its own changes do not count.
	isOwn := slices.Contains(c.sess.lateWrites, n.DataVersion)

	// Nor does the recovery of the size, for which another client's stat is enough. The record proves that this session
	// has been the only writer from r.since until now.
	if r, _ := c.revocations.Get(revocation{ino: n.Ino}); r.session == c.Session && r.since <= c.sess.revokedAt {
		isOwn = true
	}
	rewritten := n.Mode.IsRegular() && n.DataVersion > c.sess.revokedAt && !isOwn
	return !rewritten && !c.hasOtherWriter(n.Ino) && !c.hasOtherHolder(n)
}

func (c *applier) hasOtherHolder(n *inode) bool {
	holder := c.findHolder(&n.Attr)
	return holder != 0 && holder != c.Session || c.listOtherShares(n.Ino, c.Session, 1) != nil
}

// isExpectedVictim reports whether a name still has the file that the operation meant to remove, or still has none.
func (c *applier) isExpectedVictim(at command.At) bool {
	n, _ := c.findInode(at, true, &posix.Cred{})
	if n == nil {
		return c.op.Victim == 0
	}

	// Under a share, the name is reserved for this session, and nothing has been lost. Other sessions may write to
	// the file meanwhile, and that must not fail its removal. A rename from a shared directory also gets here with a
	// victim that is covered by an exclusive delegation.
	held := c.holds(at.Dir) && c.holds(n.Scope())
	return n.Ino == c.op.Victim && (held || c.hasShare(at.Dir, c.Session) || c.isUntouched(n))
}

func (c *applier) isUnaffectedRename(m *command.Rename) bool {
	n, _ := c.findInode(m.Old, true, &posix.Cred{})
	return n != nil && n.Ino == c.op.Source && !c.hasOtherHolder(n) && c.isExpectedVictim(m.New)
}

// holdsEntry reports whether the session's delegations cover both a name and the inode that it leads to, if any. A
// subdirectory has a delegation of its own.
func (c *applier) holdsEntry(at command.At) bool {
	// The empty credential is root's. Permissions are checked when the operation is applied.
	n, _ := c.findInode(at, true, &posix.Cred{})
	return c.holds(at.Dir) && (n == nil || c.holds(n.Scope()))
}

// holds reports whether the session has a delegation of dir, which may be revoked.
func (c *applier) holds(dir posix.Ino) bool {
	d, _ := c.delegations.Get(Delegation{Dir: dir})
	return d.Session == c.Session
}

// isReserved reports whether the session may create an inode with the number ino.
func (c *applier) isReserved(ino posix.Ino) bool {
	r, ok := c.findUnused(ino)
	return ok && r.session == c.Session && c.inodes.get(ino) == nil
}
