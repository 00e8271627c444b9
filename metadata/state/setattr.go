package state

import (
	"cmp"
	"syscall"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

const (
	setOwner = command.SetUID | command.SetGID
	setBoth  = command.SetAtimeNow | command.SetMtimeNow
	setTimes = command.SetAtime | command.SetMtime | setBoth
)

func (c *change) setAttr(m *command.SetAttr) command.Result {
	if m.Mask&command.SetSize != 0 && m.Size < 0 {
		return fail(syscall.EINVAL)
	}
	n, e := c.find(m.At, m.NoFollow, &c.Cred)
	if e == 0 {
		e = c.settable(n, m)
	}
	if e != 0 {
		return fail(e)
	}
	if m.Mask == 0 {
		return c.done(n)
	}
	n = c.inodes.edit(n.Ino)
	if m.Mask&command.SetSize != 0 {
		end := int64(-1)
		if m.Handle {
			end = m.End
		}
		c.truncate(n, m.Size, c.reach(n, end))
	}
	if m.Mask&command.SetKill != 0 {
		c.overwrite(n)
	}
	if m.Mask&setOwner != 0 {
		c.chown(n, m)
	}
	if m.Mask&command.SetMode != 0 {
		c.chmod(n, m.Mode)
	}
	if m.Mask&command.SetLayout != 0 {
		n.setLayout(m.Layout)
		c.touch(n)
	}
	c.utimes(n, m)
	return c.done(n)
}

// settable returns the first reason why m may not change n.
func (c *change) settable(n *inode, m *command.SetAttr) syscall.Errno {
	e := c.resizable(n, m)
	if e == 0 && m.Mask&setOwner != 0 {
		uid, gid := owner(m)
		e = c.Cred.Chown(&n.Attr, uid, gid)
		if e == 0 && c.Cred.Disown(&n.Attr) != n.Mode && !c.Cred.Owns(&n.Attr) {
			e = syscall.EPERM
		}
	}
	if e == 0 && m.Mask&command.SetMode != 0 {
		if n.Mode.IsSymlink() {
			return syscall.EOPNOTSUPP
		}
		_, e = c.Cred.Chmod(&n.Attr, m.Mode)
	}
	if e == 0 && m.Mask&command.SetLayout != 0 {
		e = c.layoutable(n, m.Layout)
	}
	if e == 0 && m.Mask&setTimes != 0 {
		e = c.datable(n, m)
	}
	return e
}

// resizable checks what changes a file's data.
func (c *change) resizable(n *inode, m *command.SetAttr) syscall.Errno {
	switch {
	case m.Mask&(command.SetSize|command.SetKill) == 0:
		return 0
	case n.Mode.IsDir():
		return syscall.EISDIR
	case !n.Mode.IsRegular():
		return syscall.EINVAL
	case m.Handle && c.hasOpen(n.Ino):
		return 0
	}
	return c.may(n, &c.Cred, posix.W)
}

// hasOpen reports whether the session has inode ino open for writing.
func (c *change) hasOpen(ino posix.Ino) bool {
	_, ok := c.writers.Get(writer{ino: ino, session: c.Session})
	return ok
}

func (c *change) layoutable(n *inode, l placement.Layout) syscall.Errno {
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

// datable checks what sets times: any time needs the owner, the present one a writer too.
func (c *change) datable(n *inode, m *command.SetAttr) syscall.Errno {
	switch set := m.Mask & setTimes; {
	case c.Cred.Owns(&n.Attr):
		return 0
	case set == setBoth, set == command.SetMtimeNow && m.Mask&command.SetSize != 0:
		return c.may(n, &c.Cred, posix.W)
	case set == command.SetAtimeNow && m.Handle:
		return c.may(n, &c.Cred, posix.R)
	}
	return syscall.EPERM
}

func owner(m *command.SetAttr) (uid, gid uint32) {
	uid, gid = posix.Keep, posix.Keep
	if m.Mask&command.SetUID != 0 {
		uid = m.UID
	}
	if m.Mask&command.SetGID != 0 {
		gid = m.GID
	}
	return uid, gid
}

func (c *change) chown(n *inode, m *command.SetAttr) {
	uid, gid := owner(m)
	c.own(n, -1)
	defer c.own(n, 1)
	if !n.Mode.IsDir() {
		n.Mode = c.Cred.Disown(&n.Attr)
		c.dropXattr(n, posix.XattrCapability)
	}
	if uid != posix.Keep {
		n.UID = uid
	}
	if gid != posix.Keep {
		n.GID = gid
	}
	c.touch(n)
}

func (c *change) chmod(n *inode, perm posix.Mode) {
	n.Mode, _ = c.Cred.Chmod(&n.Attr, perm)
	if n.flags&hasACL != 0 {
		c.setACL(n, posix.XattrACLAccess, c.acl(n, posix.XattrACLAccess).WithMode(n.Mode))
	}
	c.touch(n)
}

func (c *change) accessed(m *command.Accessed) command.Result {
	for _, f := range m.Files {
		if n := c.inodes.edit(f.Ino); n != nil {
			n.Read(min(f.Time, c.now))
		}
	}
	return command.Result{}
}

func (c *change) utimes(n *inode, m *command.SetAttr) {
	set := m.Mask & setTimes
	switch {
	case set&command.SetAtimeNow != 0:
		n.Atime = c.now
	case set&command.SetAtime != 0:
		n.Atime = m.Atime
	}
	switch {
	case set&command.SetMtimeNow != 0:
		n.Mtime = c.now
	case set&command.SetMtime != 0:
		n.Mtime = m.Mtime
	}
	if set&(command.SetMtime|command.SetMtimeNow) != 0 && n.Writing {
		n.flags |= hasDate
		c.markWriters(n.Ino, func(w *writer) { w.dated = c.change })
	}
	if set != 0 && !(set == command.SetAtimeNow && m.Handle) {
		c.touch(n)
	}
}
