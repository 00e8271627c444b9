package state

import (
	"cmp"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
)

const (
	setOwner    = command.SetUID | command.SetGID
	setTimesNow = command.SetAtimeNow | command.SetMtimeNow
	setTimes    = command.SetAtime | command.SetMtime | setTimesNow
)

func (c *applier) setAttr(m *command.SetAttr) command.Result {
	if m.Mask&command.SetSize != 0 && m.Size < 0 {
		return fail(syscall.EINVAL)
	}
	n, e := c.findInodeToChange(m.At, m.NoFollow)
	if e == 0 {
		e = c.checkSetAttr(n, m)
	}
	if e != 0 {
		return fail(e)
	}
	if m.Mask == 0 {
		return c.inodeResult(n)
	}

	// The kernel's approval is tied to the inode's mode and owner. A chown below would void it before the chmod of
	// the same call, so it is evaluated first.
	approved := c.Cred.IsCapable(&n.Attr)
	n = c.inodes.edit(n.Ino)

	// Truncation and chown have side effects on the mode and the times. An explicit mode and explicit times are
	// applied after them, so that they prevail.
	if m.Mask&command.SetSize != 0 && c.op == nil {
		c.truncate(n, m.Size)
	} else if m.Mask&command.SetSize != 0 {
		// A mount queues only extensions. If the file is longer by now, size recovery has found later writes.
		c.truncate(n, max(m.Size, n.Size))
	}
	if m.Mask&command.SetKillPriv != 0 {
		c.clearPrivileges(n)
	}
	if m.Mask&setOwner != 0 {
		c.chown(n, m)
	}
	if m.Mask&command.SetMode != 0 {
		c.chmod(n, m.Mode, approved)
	}
	if m.Mask&command.SetLayout != 0 {
		l := m.Layout
		l.Pinned = placement.Stripe{} // chosen for each file
		n.setLayout(l)
		c.touchInode(n)
	}
	c.utimes(n, m)
	r := c.inodeResult(n)
	if m.Mask&command.SetSize != 0 {
		// The leader must cut the chunks before it responds, or readers could still get the discarded bytes.
		_, r.FencePending = c.fences.Get(fence{ino: n.Ino})

		// Clients enforce quotas on writes themselves. One that has just made room, or used it up, must learn that
		// before its next renewal.
		r.OverQuota = !c.mayGrow(n, 1)
	}
	return r
}

// checkSetAttr validates all changes in m before any is applied, and returns the first error.
func (c *applier) checkSetAttr(n *inode, m *command.SetAttr) syscall.Errno {
	// A command cannot be rolled back, and a call that fails must change nothing.
	e := c.checkModifyData(n, m)
	if e == 0 && m.Mask&setOwner != 0 {
		uid, gid := m.RequestedOwner()
		e = c.Cred.CheckChown(&n.Attr, uid, gid)

		// Even chown(-1, -1) clears the setuid bit. That is a change of the mode, which only the owner may make.
		if e == 0 && c.Cred.ModeAfterChown(&n.Attr) != n.Mode && !c.Cred.Owns(&n.Attr) {
			e = syscall.EPERM
		}
	}
	if e == 0 && m.Mask&command.SetMode != 0 {
		// Linux does not let the mode of a symbolic link change either.
		if n.Mode.IsSymlink() {
			return syscall.EOPNOTSUPP
		}

		// Only the permission matters here. The mode is computed later, since a chown in the same call can change
		// whether the setgid bit survives.
		_, e = c.Cred.ModeAfterChmod(&n.Attr, m.Mode)
	}
	if e == 0 && m.Mask&command.SetLayout != 0 {
		e = c.checkSetLayout(n, m.Layout)
	}
	if e == 0 && m.Mask&setTimes != 0 {
		e = c.checkSetTimes(n, m)
	}

	// Quotas count holes too, so an extension is checked like a write.
	if e == 0 && c.op == nil && m.Mask&(command.SetSize|command.CheckQuota) != 0 && !c.mayGrow(n, m.Size-n.Size) {
		e = syscall.EDQUOT
	}

	// This comes last, so that no file is fetched for a call that fails anyway.
	if e == 0 && m.Mask&command.SetSize != 0 && m.Size > 0 && n.Released {
		e = command.ErrReleased
	}
	return e
}

// checkModifyData checks SetSize and SetKillPriv, which require write access to a regular file.
func (c *applier) checkModifyData(n *inode, m *command.SetAttr) syscall.Errno {
	switch {
	case m.Mask&(command.SetSize|command.SetKillPriv) == 0:
		return 0
	case n.Mode.IsDir():
		return syscall.EISDIR
	case !n.Mode.IsRegular():
		return syscall.EINVAL
	case m.Handle && c.isWriter(n.Ino):
		return 0
	}
	return c.checkAccess(n, &c.Cred, posix.W)
}

// isWriter reports whether the command's session has inode ino open for writing.
func (c *applier) isWriter(ino posix.Ino) bool {
	_, ok := c.writers.Get(writer{ino: ino, session: c.Session})
	return ok
}

func (c *applier) checkSetLayout(n *inode, l placement.Layout) syscall.Errno {
	// Zero fields are allowed here and mean "inherit", so they are replaced by a valid value for the check.
	switch full := (placement.Layout{ChunkBytes: cmp.Or(l.ChunkBytes, 1), Replicas: cmp.Or(l.Replicas, 1)}); {
	case !n.Mode.IsDir():
		return syscall.ENOTDIR
	case !c.Cred.Owns(&n.Attr):
		return syscall.EPERM
	case !full.Valid():
		return syscall.EINVAL
	}
	return 0
}

// checkSetTimes checks a timestamp change. Only the owner may set arbitrary times; write permission
// suffices to set them to the current time.
func (c *applier) checkSetTimes(n *inode, m *command.SetAttr) syscall.Errno {
	switch set := m.Mask & setTimes; {
	case c.Cred.Owns(&n.Attr):
		return 0
	// The second form is the update of the mtime that comes with a truncation.
	case set == setTimesNow, set == command.SetMtimeNow && m.Mask&command.SetSize != 0:
		return c.checkAccess(n, &c.Cred, posix.W)
	// This is the update of the atime that comes with a read.
	case set == command.SetAtimeNow && m.Handle:
		return c.checkAccess(n, &c.Cred, posix.R)
	}
	return syscall.EPERM
}

func (c *applier) chown(n *inode, m *command.SetAttr) {
	if !n.Mode.IsDir() {
		n.Mode = c.Cred.ModeAfterChown(&n.Attr)
		c.dropXattr(n, posix.XattrCapability)
	}
	next := n.Attr
	m.ApplyOwner(&next)
	c.setUID(n, next.UID)
	n.GID = next.GID
	c.touchInode(n).Events = snapmeta.AttrChanged
}

func (c *applier) chmod(n *inode, perm posix.Mode, approved bool) {
	if !approved {
		perm, _ = c.Cred.ModeAfterChmod(&n.Attr, perm)
	}
	n.Mode = n.Mode.Type() | perm.Perm()
	if n.flags&hasACL != 0 {
		c.setACL(n, posix.XattrACLAccess, c.acl(n, posix.XattrACLAccess).WithMode(n.Mode))
	}
	c.touchInode(n).Events = snapmeta.AttrChanged
}

func (c *applier) updateAtimes(m *command.UpdateAtimes) command.Result {
	for _, f := range m.Files {
		if n := c.inodes.edit(f.Ino); n != nil {
			n.UpdateAtime(min(f.Time, c.now), m.Strict)
		}
	}
	return command.Result{}
}

func (c *applier) utimes(n *inode, m *command.SetAttr) {
	set := m.Mask & setTimes
	m.ApplyTimes(&n.Attr, c.now)

	// A read updates the atime without changing the ctime or revoking any cache.
	if set != 0 && !(set == command.SetAtimeNow && m.Handle) {
		change := c.touchInode(n)
		if set&(command.SetMtime|command.SetMtimeNow) != 0 {
			change.Events = snapmeta.AttrChanged
		}
	}
	if set&(command.SetMtime|command.SetMtimeNow) != 0 && n.Writing {
		c.protectMtime(n)
	}
}

// protectMtime keeps earlier writes from overriding the mtime that n has just been given, when they
// are reported or recovered.
func (c *applier) protectMtime(n *inode) {
	c.updateWriters(n.Ino, func(w *writer) {
		w.mtimeAsOf = n.Ctime
		if c.op == nil { // the sender of a batch is the only writer, and orders its own reports
			w.mtimeVersion = c.version
		}
	})
	if f, pending := c.fences.Get(fence{ino: n.Ino}); pending {
		f.mtimeAsOf = n.Ctime
		c.fences.Set(f)
	}
}
