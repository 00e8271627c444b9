package state

import (
	"strings"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
)

// resolveNewName resolves a path whose last component must not exist.
func (c *applier) resolveNewName(at command.At) (resolvedPath, syscall.Errno) {
	p, e := c.walkPath(at, followNever, &c.Cred)
	switch {
	case e != 0:
		return p, e
	case p.last == lastNone:
		return p, syscall.ENOENT
	case p.last != lastNorm || p.node != nil:
		return p, syscall.EEXIST
	}
	return p, 0
}

// checkAddEntry checks that the caller may add an entry to dir.
func (c *applier) checkAddEntry(dir *inode) syscall.Errno {
	if dir.Nlink == 0 {
		return syscall.ENOENT // removed but still referenced, for example as a working directory
	}
	return c.checkAccess(dir, &c.Cred, posix.W|posix.X)
}

// checkRemoveEntry checks that the caller may remove the entry at p. asDir selects whether it must
// or must not be a directory.
func (c *applier) checkRemoveEntry(p resolvedPath, asDir bool) syscall.Errno {
	if e := c.checkAccess(p.dir, &c.Cred, posix.W|posix.X); e != 0 {
		return e
	}
	switch isDir := p.node.Mode.IsDir(); {
	case c.Cred.StickyDenies(&p.dir.Attr, &p.node.Attr):
		return syscall.EPERM
	case asDir && !isDir:
		return syscall.ENOTDIR
	case !asDir && isDir:
		return syscall.EISDIR
	}
	return 0
}

// touchInode updates n's ctime and version. Its result is that of bumpVersion.
func (c *applier) touchInode(n *inode) *Modification {
	n.Ctime = c.now
	m := c.bumpVersion(n)
	m.Auth = true
	return m
}

// touchDir updates dir's mtime, ctime and version after the entry name was added, removed or
// replaced. old is the inode that it led to, or 0.
func (c *applier) touchDir(dir *inode, name string, old posix.Ino) {
	// The holders of shares commit in any order, each with times from its own clock. The mtime must still advance
	// with each change, since programs use it to detect one. A rename within the directory calls this twice, and
	// the second call adds no further tick.
	underShare := c.op != nil && c.hasShare(dir.Ino, c.Session)
	alreadyTouched := dir.Version == c.version && dir.Ctime == c.now
	if underShare && !alreadyTouched {
		dir.Mtime = max(c.now, dir.Ctime+1)
	} else {
		dir.Mtime = c.now
	}
	dir.Ctime = dir.Mtime
	m := c.bumpVersion(dir)
	m.Name = name
	m.Child = old
	m.Events = snapmeta.EntriesChanged
}

// setEntry adds or replaces the entry name in dir so that it points to n, which must be
// writable and already count that link.
func (c *applier) setEntry(dir *inode, name string, n *inode) {
	if n.Parent != dir.Ino {
		c.leaveParent(n, n.Nlink-1)
	}

	// The name is a substring of the command's path, all of which it would keep in memory without the copy.
	old, replaced := c.dentries.Set(newDentry(dir.Ino, strings.Clone(name), n))
	if replaced {
		c.removeHardLink(old)
	} else {
		dir.Size++
	}

	// Quotas and subtree checks must get from an inode to its directories. Parent does that for free in the usual
	// case that all links are in one directory. Other files need the table of hard links.
	switch {
	// A directory records its parent in its ".." entry, which the caller maintains.
	case n.Mode.IsDir():
	case n.Nlink == 1:
		n.Parent = dir.Ino
	case n.Parent == 0:
		c.addHardLink(n.Ino, dir.Ino)
	}
	c.touchDir(dir, name, old.ino())
}

func (c *applier) removeEntry(dir *inode, name string) {
	old, _ := c.dentries.Delete(dentry{dir: dir.Ino, name: name})
	c.removeHardLink(old)
	dir.Size--
	c.touchDir(dir, name, old.ino())
}

// createInode allocates an inode and links it at p. If p has no name, the inode is an orphan.
func (c *applier) createInode(p resolvedPath, mode, umask posix.Mode) *inode {
	ino := c.nextIno

	// A mount has already shown the number of an asynchronous create to its user, and may have written chunks for
	// it.
	if c.op != nil {
		ino = c.op.Ino
	} else {
		c.nextIno++
	}
	parent := p.dir.Ino // read first: add invalidates p's inode pointers
	n := c.inodes.add(ino)
	dir := c.inodes.edit(parent)

	// The owner must be set before the inode and its ACLs are charged.
	access := c.inheritACL(dir, &mode, umask)
	n.UID, n.GID, n.Mode = c.Cred.NewOwner(&dir.Attr, mode)
	c.accountInode(n, 1)
	n.Nlink = 1
	n.Atime = c.now
	n.Mtime = c.now
	n.Btime = c.now
	if n.Mode.IsDir() {
		n.Nlink = 2
		dir.Nlink++

		// A directory's layout and default ACL are passed down at creation, so a new file need only look at its
		// parent.
		n.setLayout(dir.layout())
		c.dentries.Set(newDentry(n.Ino, "..", dir))
	}
	if n.Mode.IsDir() && dir.flags&hasDefaultACL != 0 {
		c.setACL(n, posix.XattrACLDefault, c.acl(dir, posix.XattrACLDefault))
	}
	if access != nil {
		c.setACL(n, posix.XattrACLAccess, access)
	}
	c.touchInode(n).Events = snapmeta.Created

	// An O_TMPFILE file is collected like a deleted one once it is closed. It counts toward no directory's quota
	// until it is linked.
	if p.name == "" {
		n.Nlink = 0
		c.orphans.Set(n.Ino)
		return n
	}
	c.setEntry(dir, p.name, n)
	c.chargeTrees(c.findTrees(parent), n.treeUsage(), 1)
	return n
}

func (c *applier) mkdir(m *command.Mkdir) command.Result {
	p, e := c.resolveNewName(m.At)
	if e == 0 {
		e = c.checkAddEntry(p.dir)
	}
	if e == 0 {
		e = c.checkCreate(p.dir, false)
	}
	if e != 0 {
		return fail(e)
	}

	// As in Linux, mkdir ignores the setuid and setgid bits of its argument.
	mode := syscall.S_IFDIR | m.Mode&0o1777
	n := c.createInode(p, mode, m.Umask)

	// The mount may already have queued operations within the new directory.
	if c.op != nil {
		c.delegations.Set(Delegation{Dir: n.Ino, Session: c.Session, ID: c.version})
	}
	return c.inodeResult(n)
}

func (c *applier) symlink(m *command.Symlink) command.Result {
	if m.Target == "" {
		return fail(syscall.ENOENT)
	}
	if len(m.Target) >= posix.PathMax {
		return fail(syscall.ENAMETOOLONG)
	}
	p, e := c.resolveNewFile(m.At)
	if e == 0 {
		e = c.checkCreate(p.dir, false)
	}
	if e != 0 {
		return fail(e)
	}
	n := c.createInode(p, syscall.S_IFLNK|0o777, 0)
	n.Size = int64(len(m.Target))
	c.symlinks.Set(symlink{n.Ino, strings.Clone(m.Target)})
	return c.inodeResult(n)
}

// resolveNewFile resolves the path of a new non-directory and checks that the caller may create it.
func (c *applier) resolveNewFile(at command.At) (resolvedPath, syscall.Errno) {
	p, e := c.resolveNewName(at)
	if e == 0 && p.slash {
		e = syscall.ENOENT
	}
	if e == 0 {
		e = c.checkAddEntry(p.dir)
	}
	return p, e
}

func (c *applier) link(m *command.Link) command.Result {
	old, e := c.findInodeToChange(m.Old, !m.Follow)
	if e != 0 {
		return fail(e)
	}
	p, e := c.resolveNewFile(m.New)
	switch {
	case e != 0:
		return fail(e)
	case old.Mode.IsDir():
		return fail(syscall.EPERM)
	// Only an O_TMPFILE file can get a first name, and only while it is open.
	case old.Nlink == 0 && (old.flags&linkable == 0 || !c.hasWriter(old.Ino)):
		return fail(syscall.ENOENT) // without a writer, its chunks may already have been collected
	case old.Nlink >= posix.LinkMax:
		return fail(syscall.EMLINK)
	}
	if e := c.checkLeaving(old, p.dir); e != 0 {
		return fail(e)
	}

	// A file counts once toward a quota however many links it has there, so only trees that it newly enters can
	// refuse it. Further links have a limit of their own.
	trees := c.findTrees(p.dir.Ino)
	if !c.mayEnter(trees, old, command.TreeUsage{}) || !c.fitsLink(old, trees) {
		return fail(syscall.EDQUOT)
	}
	finish := c.beginRelink(trees, old.Ino)
	defer finish()
	dir := c.inodes.edit(p.dir.Ino)
	n := c.inodes.edit(old.Ino)

	// setEntry needs the new count. The flag is cleared so that the file cannot come back after a later unlink.
	c.setNlink(n, n.Nlink+1)
	n.flags &^= linkable
	c.orphans.Delete(n.Ino)
	c.touchInode(n)
	c.setEntry(dir, p.name, n)
	return c.inodeResult(n)
}
