package state

import (
	"bytes"
	"strings"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
)

const (
	xattrCreate  = 1 // XATTR_CREATE
	xattrReplace = 2 // XATTR_REPLACE
)

func (c *applier) setXattr(m *command.SetXattr) command.Result {
	// As in Linux, invalid arguments take precedence over errors of the path and of permissions.
	if m.Flags&^(xattrCreate|xattrReplace) != 0 {
		return fail(syscall.EINVAL)
	}
	if e := posix.CheckXattrName(m.Name); e != 0 {
		return fail(e)
	}
	if len(m.Value) > posix.XattrSizeMax {
		return fail(syscall.E2BIG)
	}
	n, e := c.findInodeForEdit(m.At, m.NoFollow)
	if e == 0 {
		e = c.checkModifyXattr(n, m.Name)
	}
	if e != 0 {
		return fail(e)
	}

	// An ACL is no opaque value: it must be valid, and is coupled with the mode.
	// As in Linux, the flags do not apply to it.
	if posix.IsACLXattr(m.Name) {
		e = c.applyACLXattr(n, m.Name, m.Value)
	} else {
		e = c.storeXattr(n, m)
	}
	if e != 0 {
		return fail(e)
	}

	// The new version revokes the attributes that mounts have cached.
	change := c.touchInode(n)
	if m.Name == posix.XattrACLAccess { // it includes the mode
		change.Events = snapmeta.AttrChanged
	}
	return c.inodeResult(n)
}

func (c *applier) checkModifyXattr(n *inode, name string) syscall.Errno {
	e, access := c.Cred.CheckSetXattr(&n.Attr, name)
	if e == 0 && access {
		e = c.checkAccess(n, &c.Cred, posix.W)
	}
	if e == 0 && posix.IsAttachmentXattr(name) && !c.Cred.Owns(&n.Attr) {
		e = syscall.EPERM
	}
	if e == 0 {
		e = posix.CheckXattrNamespace(name)
	}
	return e
}

func (c *applier) storeXattr(n *inode, m *command.SetXattr) syscall.Errno {
	_, exists := c.xattrs.Get(xattr{ino: n.Ino, name: m.Name})
	switch {
	case exists && m.Flags&xattrCreate != 0:
		return syscall.EEXIST
	case !exists && m.Flags&xattrReplace != 0:
		return syscall.ENODATA
	case m.Name == posix.XattrAttachment:
		if e := checkAttachable(n, m.Value); e != 0 {
			return e
		}
	}
	if e := c.checkXattrSpace(n, m.Name, m.Value); e != 0 {
		return e
	}
	c.putXattr(n, m.Name, bytes.Clone(m.Value))
	if m.Name == posix.XattrAttachment {
		c.markAttached(n, m.Value)
	}
	return 0
}

func (c *applier) putXattr(n *inode, name string, value []byte) {
	x := xattr{n.Ino, strings.Clone(name), value}
	if old, replaced := c.xattrs.Set(x); replaced {
		c.chargeXattrBytes(n.UID, -old.cost())
	}
	c.chargeXattrBytes(n.UID, x.cost())

	// Mounts reserve no names in a directory with HasXattrs, since it may have a default ACL. The
	// attributes in which staging records its copies must not slow down a job's root directory in that way. Any
	// other inode needs the flag even for those, so that purgeInode frees them; the root is never purged.
	n.HasXattrs = n.HasXattrs || n.Ino != posix.RootIno || !posix.IsSyncStateXattr(name)
}

func (n *inode) mayHaveXattrs() bool { return n.HasXattrs || n.Ino == posix.RootIno }

// dropXattr removes an attribute and reports whether it existed.
func (c *applier) dropXattr(n *inode, name string) bool {
	if !n.mayHaveXattrs() {
		return false
	}
	old, ok := c.xattrs.Delete(xattr{ino: n.Ino, name: name})
	if !ok {
		return false
	}
	c.chargeXattrBytes(n.UID, -old.cost())

	// A writable attachment keeps its mark, or a drain would copy what a detach has yet to remove.
	if name == posix.XattrAttachment && n.IsAttachedReadOnly() {
		n.Rdev = 0
	}
	return true
}

func (c *applier) removeXattr(m *command.RemoveXattr) command.Result {
	if e := posix.CheckXattrName(m.Name); e != 0 {
		return fail(e)
	}
	n, e := c.findInodeForEdit(m.At, m.NoFollow)
	if e == 0 {
		e = c.checkModifyXattr(n, m.Name)
	}
	if e == 0 && posix.IsACLXattr(m.Name) {
		e = c.applyACLXattr(n, m.Name, nil)
	} else if e == 0 && !c.dropXattr(n, m.Name) {
		e = syscall.ENODATA
	}
	if e != 0 {
		return fail(e)
	}
	c.touchInode(n)
	return c.inodeResult(n)
}

func (t *tables) scanXattrs(ino posix.Ino, fn func(xattr) bool) {
	t.xattrs.Ascend(xattr{ino: ino}, func(x xattr) bool { return x.ino == ino && fn(x) })
}

// listXattrs is for callers that change the table, which they must not do during a scan.
func (t *tables) listXattrs(ino posix.Ino) (all []xattr) {
	t.scanXattrs(ino, func(x xattr) bool {
		all = append(all, x)
		return true
	})
	return all
}

func (c *applier) removeXattrs(n *inode) {
	for _, x := range c.listXattrs(n.Ino) {
		c.dropXattr(n, x.name)
	}
}

// GetXattr returns the value of an extended attribute, or ENODATA if it is not set. The value is
// shared and must not be modified.
func (s *State) GetXattr(at command.At, noFollow bool, cred *posix.Cred, name string) ([]byte, syscall.Errno) {
	if e := posix.CheckXattrName(name); e != 0 {
		return nil, e
	}
	t := readLock(s)
	defer s.mu.RUnlock()
	n, e := t.findInode(at, noFollow, cred)
	if e != 0 {
		return nil, e
	}

	// A symbolic link cannot have an ACL, for which Linux returns this error and not ENODATA.
	if posix.IsACLXattr(name) && n.Mode.IsSymlink() {
		return nil, syscall.EOPNOTSUPP
	}

	// The checks are in the order of Linux. The namespace decides whether read permission is needed, and an unknown
	// one is reported only to callers who have it.
	e, access := cred.CheckGetXattr(&n.Attr, name)
	if e == 0 && access {
		e = t.checkAccess(n, cred, posix.R)
	}
	if e == 0 {
		e = posix.CheckXattrNamespace(name)
	}
	if e != 0 {
		return nil, e
	}
	x, ok := t.xattrs.Get(xattr{ino: n.Ino, name: name})
	if !ok {
		return nil, syscall.ENODATA
	}

	// Not even root is exempt. With a key that another user has planted, it would serve its own files to that user.
	if name == posix.XattrAttachmentKey && cred.UID != n.UID {
		return nil, syscall.EACCES
	}
	return x.value, 0
}

// ListXattr returns the names of the extended attributes that are visible to cred.
func (s *State) ListXattr(at command.At, noFollow bool, cred *posix.Cred) ([]string, syscall.Errno) {
	t := readLock(s)
	defer s.mu.RUnlock()
	n, e := t.findInode(at, noFollow, cred)
	if e != 0 {
		return nil, e
	}
	var names []string
	t.scanXattrs(n.Ino, func(x xattr) bool {
		if cred.ListsXattr(x.name) {
			names = append(names, x.name)
		}
		return true
	})
	return names, 0
}

// acl returns n's access or default ACL, selected by attribute name, or nil.
func (t *tables) acl(n *inode, name string) posix.ACL {
	x, ok := t.xattrs.Get(xattr{ino: n.Ino, name: name})
	if !ok {
		return nil
	}
	l, _ := posix.ParseACL(x.value)
	return l
}

// applyACLXattr validates and applies a new value of an ACL attribute. An access ACL also updates
// the mode.
func (c *applier) applyACLXattr(n *inode, name string, value []byte) syscall.Errno {
	if n.Mode.IsSymlink() {
		return syscall.EOPNOTSUPP
	}
	l, e := posix.ParseACL(value)
	switch {
	case e != 0:
		return e
	// Only a directory can have a default ACL. As in Linux, removing it from a file succeeds.
	case name == posix.XattrACLDefault && !n.Mode.IsDir() && l != nil:
		return syscall.EACCES
	case !c.Cred.Owns(&n.Attr):
		return syscall.EPERM
	}

	// A nil ACL removes the attribute, and needs no space. The check precedes the change of the mode, since a
	// failed command is not rolled back.
	if l != nil {
		if e := c.checkXattrSpace(n, name, value); e != 0 {
			return e
		}
	}

	// The mode and the access ACL describe the same permissions, so this is a chmod too, and clears the setgid bit
	// like one. An ACL that says no more than the mode is not stored, which spares each access check a lookup.
	if name == posix.XattrACLAccess && l != nil {
		perm, equivalent := l.Mode()
		n.Mode = n.Mode&^0o777 | perm
		if c.Cred.UID != 0 && !c.Cred.InGroup(n.GID) {
			n.Mode &^= syscall.S_ISGID // even with an approval: the kernel leaves this to us
		}
		if equivalent {
			l = nil
		}
	}
	c.setACL(n, name, l)
	return 0
}

// findACLFlag returns the inode flag that shows the presence of an attribute, or 0 if the attribute is no ACL.
func findACLFlag(name string) uint8 {
	switch name {
	case posix.XattrACLAccess:
		return hasACL
	case posix.XattrACLDefault:
		return hasDefaultACL
	}
	return 0
}

// setACL stores an ACL, or removes it if l is nil.
func (c *applier) setACL(n *inode, name string, l posix.ACL) {
	flag := findACLFlag(name)
	if l == nil {
		c.dropXattr(n, name)
		n.flags &^= flag
		return
	}
	c.putXattr(n, name, l.Bytes())
	n.flags |= flag
}

// inheritACL masks the mode of a new inode with dir's default ACL, or with umask if there is none. It returns the
// inode's access ACL, or nil.
func (c *applier) inheritACL(dir *inode, mode *posix.Mode, umask posix.Mode) posix.ACL {
	if mode.IsSymlink() {
		return nil
	}
	if dir.flags&hasDefaultACL == 0 {
		*mode &^= umask & 0o777
		return nil
	}
	def := c.acl(dir, posix.XattrACLDefault)
	access, m := def.Inherit(*mode)
	*mode = m
	return access
}
