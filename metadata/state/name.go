package state

import (
	"strings"
	"syscall"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// newName returns the place where a path wants something new.
func (c *change) newName(at command.At) (place, syscall.Errno) {
	p, e := c.walk(at, followNever, &c.Cred)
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

// addable returns why no name can be added to dir.
func (c *change) addable(dir *inode) syscall.Errno {
	if dir.Nlink == 0 {
		return syscall.ENOENT // removed, but somebody's working directory
	}
	return c.may(dir, &c.Cred, posix.W|posix.X)
}

// removable returns why the name at p cannot be removed; asDir says that it must be a directory's, or must not.
func (c *change) removable(p place, asDir bool) syscall.Errno {
	if e := c.may(p.dir, &c.Cred, posix.W|posix.X); e != 0 {
		return e
	}
	switch isDir := p.node.Mode.IsDir(); {
	case c.Cred.Sticky(&p.dir.Attr, &p.node.Attr):
		return syscall.EPERM
	case asDir && !isDir:
		return syscall.ENOTDIR
	case !asDir && isDir:
		return syscall.EISDIR
	}
	return 0
}

// touch notes that n was changed.
func (c *change) touch(n *inode) {
	n.Ctime = c.now
	c.renew(n)
}

// touchName is touch for a directory in which a name was made, removed or given to another inode.
func (c *change) touchName(dir *inode, name string) {
	dir.Mtime = c.now
	c.touch(dir)
	c.touched[len(c.touched)-1].Name = name
}

// setEntry gives n a name in dir, in place of another or as one more.
func (c *change) setEntry(dir *inode, name string, n *inode) {
	if _, replaced := c.dentries.Set(dentryOf(dir.Ino, strings.Clone(name), n)); !replaced {
		dir.Size++
	}
	c.touchName(dir, name)
}

func (c *change) removeEntry(dir *inode, name string) {
	c.dentries.Delete(dentry{dir: dir.Ino, name: name})
	dir.Size--
	c.touchName(dir, name)
}

// make makes an inode and gives it the name at p, if there is one.
func (c *change) make(p place, mode, umask posix.Mode) *inode { return c.makeAs(0, p, mode, umask) }

// makeAs is make for an inode whose number was given out before, unless ino is 0.
func (c *change) makeAs(ino posix.Ino, p place, mode, umask posix.Mode) *inode {
	if ino == 0 {
		ino = c.nextIno
		c.nextIno++
	}
	parent := p.dir.Ino // before add moves what p points to
	n := c.inodes.add(ino)
	dir := c.inodes.edit(parent)
	access := c.inheritACL(dir, n, &mode, umask)
	n.UID, n.GID, n.Mode = c.Cred.NewOwner(&dir.Attr, mode)
	c.own(n, 1)
	n.Nlink = 1
	n.Atime, n.Mtime, n.Btime = c.now, c.now, c.now
	if n.Mode.IsDir() {
		n.Nlink = 2
		dir.Nlink++
		n.setLayout(dir.layout())
		c.dentries.Set(dentryOf(n.Ino, "..", dir))
	}
	if access != nil {
		c.setACL(n, posix.XattrACLAccess, access)
	}
	c.touch(n)
	if p.name == "" {
		n.Nlink = 0
		c.orphans.Set(n.Ino)
		return n
	}
	c.setEntry(dir, p.name, n)
	return n
}

func (c *change) mkdir(m *command.Mkdir) command.Result {
	p, e := c.newName(m.At)
	if e == 0 {
		e = c.addable(p.dir)
	}
	if e != 0 {
		return fail(e)
	}
	mode := syscall.S_IFDIR | m.Mode&0o1777
	return c.done(c.make(p, mode, m.Umask))
}

func (c *change) symlink(m *command.Symlink) command.Result {
	if m.Target == "" {
		return fail(syscall.ENOENT)
	}
	if len(m.Target) >= posix.PathMax {
		return fail(syscall.ENAMETOOLONG)
	}
	p, e := c.newFile(m.At)
	if e != 0 {
		return fail(e)
	}
	n := c.make(p, syscall.S_IFLNK|0o777, 0)
	n.Size = int64(len(m.Target))
	c.links.Set(symlink{n.Ino, strings.Clone(m.Target)})
	return c.done(n)
}

// newFile returns the place where a path wants something new that is no directory.
func (c *change) newFile(at command.At) (place, syscall.Errno) {
	p, e := c.newName(at)
	if e == 0 && p.slash {
		e = syscall.ENOENT
	}
	if e == 0 {
		e = c.addable(p.dir)
	}
	return p, e
}

func (c *change) link(m *command.Link) command.Result {
	old, e := c.find(m.Old, !m.Follow, &c.Cred)
	if e != 0 {
		return fail(e)
	}
	p, e := c.newFile(m.New)
	switch {
	case e != 0:
		return fail(e)
	case old.Mode.IsDir():
		return fail(syscall.EPERM)
	case old.Nlink == 0 && (old.flags&mayLink == 0 || !c.written(old.Ino)):
		return fail(syscall.ENOENT) // without a writer, its chunks may be gone already
	case old.Nlink >= posix.LinkMax:
		return fail(syscall.EMLINK)
	}
	dir, n := c.inodes.edit(p.dir.Ino), c.inodes.edit(old.Ino)
	n.Nlink++
	n.flags &^= mayLink
	c.orphans.Delete(n.Ino)
	c.touch(n)
	c.setEntry(dir, p.name, n)
	return c.done(n)
}
