package state

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// replace renames a copy over its original, unless that could lose a change of the original.
func (c *applier) replace(m *command.Replace) command.Result {
	// Each open for writing, and each change of data, attributes or links, gives an inode a new version. If the name
	// still leads to the version that the client saw before it read the first byte, the copy has missed nothing.
	p, e := c.walkPath(m.At, followAlways, &c.Cred)

	// A name that has vanished is one more change of the original, and is reported as such below.
	if e != 0 && e != syscall.ENOENT {
		return fail(e)
	}
	if p.node == nil || p.node.Ino != m.Ino || p.node.Version != m.Version {
		return fail(command.ErrCopyOutdated)
	}
	if e := c.checkReplaceable(p); e != 0 {
		return fail(e)
	}
	if e := c.checkCopy(c.inodes.get(m.Copy), p.node); e != 0 {
		return fail(e)
	}

	// The original keeps its attributes for as long as it is open. Without this check, an owner could multiply them
	// beyond their allowance by replacing a file again and again.
	var xattrBytes int64
	for _, x := range c.listXattrs(m.Ino) {
		xattrBytes += x.cost()
	}

	// A file without extended attributes adds nothing, and passes even if its owner is over the allowance.
	if xattrBytes > 0 && !c.fitsOwner(p.node.UID, xattrBytes) {
		return fail(syscall.EDQUOT)
	}

	// No quota on files or bytes can refuse this, since the copy has the size and owner of the file that it replaces.
	finish := c.beginRelink(c.findTrees(p.dir.Ino), m.Ino, m.Copy)
	defer finish()
	dir := c.inodes.edit(p.dir.Ino)
	old := c.inodes.edit(m.Ino)
	n := c.inodes.edit(m.Copy)
	c.copyAttrs(n, old)

	// The copy is an O_TMPFILE file, and gets its first name as in link.
	n.Nlink = 1
	n.flags &^= linkable
	c.orphans.Delete(n.Ino)
	c.touchInode(n)
	c.setEntry(dir, p.name, n)
	c.dropLink(dir, old)

	// A kernel may have resolved the name to the old inode, and be about to open or change it by number. After a
	// rename(2) that would succeed, and the change would vanish with the inode. The flag makes it fail with ESTALE,
	// upon which the kernel resolves the name again.
	old.flags |= superseded

	// An expired session may have left courtesy locks. Locks of the copy would not drop them, so their owner could
	// reclaim them and never learn that another client has held the file's lock in between.
	c.releaseInodeLocks(old.Ino)

	// The client's own cache gets no revocation, so the result names the inodes that it must drop.
	return command.Result{Affected: [2]posix.Ino{n.Ino, old.Ino}}
}

// checkReplaceable checks that the caller may replace the file at p, and that no client depends on its inode.
func (c *applier) checkReplaceable(p resolvedPath) syscall.Errno {
	n := p.node
	if p.last != lastNorm || !n.Mode.IsRegular() {
		return syscall.EINVAL
	}

	// Nothing proves that the copy has the same contents. An owner could otherwise attach privileges to a program of
	// their choice, although a write would have cleared them and the owner could not have set them again.
	_, hasCaps := c.xattrs.Get(xattr{ino: n.Ino, name: posix.XattrCapability})
	foreignSetgid := n.Mode&syscall.S_ISGID != 0 && !c.Cred.InGroup(n.GID)
	if c.Cred.UID != 0 && (c.Cred.UID != n.UID || hasCaps || foreignSetgid) {
		return syscall.EPERM
	}

	switch {
	case n.Nlink > 1: // the other names would keep the old inode
		return syscall.EMLINK
	case n.Writing: // a writer that was there before the copy began changes chunks without changing the version
		return syscall.EBUSY
	case c.isLocked(n.Ino): // the lock would not exclude those who open the copy
		return syscall.EBUSY
	}
	return c.checkRemoveEntry(p, false)
}

// checkCopy checks that n, which may be nil, is the session's own unnamed file and can be a whole copy of original.
func (c *applier) checkCopy(n, original *inode) syscall.Errno {
	if n == nil || n.flags&linkable == 0 || !c.isWriter(n.Ino) || n.Size != original.Size {
		return syscall.EINVAL
	}
	if _, lost := c.findLoss(n.Ino, 0, posix.FileSizeMax); lost { // a disk has failed since the client's sync
		return syscall.EIO
	}
	return 0
}

// copyAttrs gives n the owner, mode, times and extended attributes of from.
func (c *applier) copyAttrs(n, from *inode) {
	c.removeXattrs(n) // it may have inherited an ACL from the directory

	c.setUID(n, from.UID)
	n.GID = from.GID
	n.Mode = from.Mode
	n.Atime = from.Atime
	n.Mtime = from.Mtime
	n.Btime = from.Btime
	n.flags = n.flags&^hasACL | from.flags&hasACL
	for _, x := range c.listXattrs(from.Ino) {
		c.putXattr(n, x.name, x.value)
	}
}

// isLocked reports whether any session holds a lock on ino.
func (t *tables) isLocked(ino posix.Ino) (locked bool) {
	t.locks.Ascend(lock{Ino: ino}, func(l lock) bool {
		locked = l.Ino == ino
		return false
	})
	return locked
}
