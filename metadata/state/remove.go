package state

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

func (c *change) unlink(m *command.Unlink) command.Result {
	p, e := c.walk(m.At, followNever, &c.Cred)
	if e == 0 {
		e = nameToRemove(p, m.Dir)
	}
	if e == 0 {
		e = c.removable(p, m.Dir)
	}
	if e == 0 && m.Dir && p.node.Size > 0 {
		e = syscall.ENOTEMPTY
	}
	if e != 0 {
		return fail(e)
	}
	dir, n := c.inodes.edit(p.dir.Ino), c.inodes.edit(p.node.Ino)
	c.removeEntry(dir, p.name)
	c.unname(dir, n)
	return command.Result{}
}

// nameToRemove returns why the path's end is nothing that unlink(2), or rmdir(2) when asDir is set, could remove.
func nameToRemove(p place, asDir bool) syscall.Errno {
	switch {
	case p.last == lastNone:
		return syscall.ENOENT
	case !asDir && p.last != lastNorm:
		return syscall.EISDIR
	case p.last == lastDot:
		return syscall.EINVAL
	case p.last == lastDotDot:
		return syscall.ENOTEMPTY
	case p.last == lastRoot:
		return syscall.EBUSY
	case p.node == nil:
		return syscall.ENOENT
	case !asDir && p.slash && p.node.Mode.IsDir():
		return syscall.EISDIR
	case !asDir && p.slash:
		return syscall.ENOTDIR
	}
	return 0
}

// unname takes one link from n, whose name in dir is gone or another's now. Without links it is an orphan: it lives on for
// those who have it open, until the leader knows that there is nobody and that its chunks are gone, and logs Collected.
func (c *change) unname(dir, n *inode) {
	c.touch(n)
	if n.Mode.IsDir() {
		dir.Nlink--
		n.Nlink = 0
	} else {
		n.Nlink--
	}
	if n.Nlink == 0 {
		c.orphans.Set(n.Ino)
	}
}

// Orphan is an inode without a name.
type Orphan struct {
	Ino  posix.Ino
	Data bool // it may have chunks
}

// Garbage returns up to limit inodes that have neither a name nor a writer, and for which held returns false: the leader
// alone knows which ones sessions hold open for reading. Once their chunks are gone, Collected ends them.
func (s *State) Garbage(limit int, held func(posix.Ino) bool) []Orphan {
	s.mu.RLock()
	defer s.mu.RUnlock()
	var found []Orphan
	s.orphans.Scan(func(ino posix.Ino) bool {
		if !s.written(ino) && !held(ino) {
			found = append(found, Orphan{ino, s.inodes.get(ino).flags&hasData != 0})
		}
		return len(found) < limit
	})
	return found
}

func (c *change) collected(m *command.Collected) command.Result {
	for _, ino := range m.Inos {
		if _, ok := c.orphans.Get(ino); ok && !c.written(ino) {
			c.collect(c.inodes.get(ino))
		}
	}
	return command.Result{}
}

// collect forgets an orphan.
func (c *change) collect(n *inode) {
	ino := n.Ino
	c.own(n, -1)
	if n.flags&hasData != 0 {
		c.stored[n.pool()]--
	}
	if n.Mode.IsDir() {
		c.dentries.Delete(dentry{dir: ino, name: ".."})
	}
	if n.Mode.IsSymlink() {
		c.links.Delete(symlink{ino: ino})
	}
	if n.flags&hasXattr != 0 {
		c.removeXattrs(n)
	}
	c.orphans.Delete(ino)
	c.rests.Delete(ino)
	c.trims.Delete(trim{ino: ino})
	c.endLocksOf(ino)
	c.claims.Delete(Claim{Dir: ino})
	c.inodes.remove(ino)
}
