package state

import (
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
	return command.Result{Applied: len(m.Ops)}
}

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
		}
		if d.Session == c.Session {
			c.endDelegation(m.Dir)
		}
		return 0
	}
	if e := c.checkOp(); e != 0 {
		return e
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
// session has lost its delegation. New names are always accepted, since they replace nothing.
func (c *applier) checkOp() syscall.Errno {
	valid := true
	undisturbed := true

	// valid says that a mount could have predicted the operation. undisturbed says that it still means what it did
	// then: a mount may queue an unlink, pause, lose its delegation, and send the unlink after another client has
	// written a new file of that name. Refusing all late operations would be simpler, but they have been
	// acknowledged.
	switch m := c.op.Cmd.(type) {
	case *command.Create:
		// With an inode number outside its reserved ranges, a create could collide with another file's chunks.
		// A mount predicts only creates of names that it knows to be absent. Opening an existing file would
		// contradict that prediction, and an O_TMPFILE file has no name that a delegation could cover.
		valid = m.Exclusive && !m.Tmpfile && c.isReserved(c.op.Ino)
	case *command.Mkdir, *command.Symlink:
		valid = c.isReserved(c.op.Ino)
	case *command.Unlink:
		// The empty credential is root's. Permissions are checked when the operation is applied.
		n, _ := c.findInode(m.At, true, &posix.Cred{})

		// For an rmdir, n.Scope() is the removed directory itself, which has a delegation of its own.
		stillHeld := c.holds(m.At.Dir) && (n == nil || c.holds(n.Scope()))
		undisturbed = stillHeld || n != nil && c.isExpectedVictim(m.At)
	case *command.Rename:
		// Mounts predict neither an exchange nor a whiteout, and the test below would not cover them.
		valid = m.Flags&^command.RenameNoReplace == 0
		undisturbed = c.holds(m.Old.Dir) && c.holds(m.New.Dir) || c.isUnaffectedRename(m)
	case *command.SetAttr:
		// A path could lead to another inode by now. The size is not among AsyncAttrs, since a truncation needs
		// recalls and a fence before it may be acknowledged.
		valid = m.At.Path == "" && m.Mask&^command.AsyncAttrs == 0
		n := c.inodes.get(m.At.Dir)

		// A later ctime means that the attributes were changed after this operation was acknowledged. A missing
		// inode is let through, so that setAttr returns the proper error.
		undisturbed = n == nil || c.holds(n.Scope()) || c.isUntouched(n) && n.Ctime <= c.now
	default:
		valid = false
	}
	if !valid {
		return syscall.EINVAL
	} else if !undisturbed {
		return syscall.EBUSY
	}
	return 0
}

// isUntouched reports whether no other session has written to n since this one lost its delegation, or may be doing
// so.
func (c *applier) isUntouched(n *inode) bool {
	// This compares versions, because timestamps come from several clocks. A mount that comes back may report its
	// own writes before it sends its queued operations, so a change by its last report does not count.
	rewritten := n.Mode.IsRegular() && n.DataVersion > c.sess.revokedAt && n.DataVersion != c.sess.reportedAt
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
