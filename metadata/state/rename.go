package state

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

func (c *change) rename(m *command.Rename) command.Result {
	exchange := m.Flags&command.RenameExchange != 0
	noReplace := m.Flags&command.RenameNoReplace != 0
	if m.Flags&^(command.RenameExchange|command.RenameNoReplace) != 0 || exchange && noReplace {
		return fail(syscall.EINVAL)
	}
	from, e := c.walk(m.Old, followNever, &c.Cred)
	if e != 0 {
		return fail(e)
	}
	to, e := c.walk(m.New, followNever, &c.Cred)
	if e == 0 {
		e = c.renameNames(from, to, exchange, noReplace)
	}
	if e != 0 {
		return fail(e)
	}
	if from.node == to.node {
		return command.Result{} // two links to one inode: POSIX wants that nothing happens
	}
	if e = c.renameRights(from, to, exchange); e != 0 {
		return fail(e)
	}
	if exchange {
		return c.exchange(from, to)
	}
	return c.move(from, to)
}

// renameNames returns why the names do not fit together.
func (c *change) renameNames(from, to place, exchange, noReplace bool) syscall.Errno {
	switch {
	case from.last == lastNone || to.last == lastNone:
		return syscall.ENOENT
	case from.last != lastNorm:
		return syscall.EBUSY
	case to.last != lastNorm && noReplace:
		return syscall.EEXIST
	case to.last != lastNorm:
		return syscall.EBUSY
	case from.node == nil:
		return syscall.ENOENT
	case to.node != nil && noReplace:
		return syscall.EEXIST
	case to.node == nil && exchange:
		return syscall.ENOENT
	case exchange && to.slash && !to.node.Mode.IsDir():
		return syscall.ENOTDIR
	case !from.node.Mode.IsDir() && (from.slash || to.slash && !exchange):
		return syscall.ENOTDIR
	case c.within(to.dir, from.node):
		return syscall.EINVAL
	case to.node != nil && c.within(from.dir, to.node) && exchange:
		return syscall.EINVAL
	case to.node != nil && c.within(from.dir, to.node):
		return syscall.ENOTEMPTY
	}
	return 0
}

// within reports whether dir is top or lies somewhere below it.
func (t *tables) within(dir, top *inode) bool {
	if !top.Mode.IsDir() {
		return false
	}
	ino := dir.Ino
	for range t.inodes.count { // the deepest that a tree can be
		if ino == top.Ino || ino == posix.RootIno {
			break
		}
		ino = t.parent(ino)
	}
	return ino == top.Ino
}

// parent returns what ".." names in a directory.
func (t *tables) parent(dir posix.Ino) posix.Ino {
	d, _ := t.dentries.Get(dentry{dir: dir, name: ".."})
	return d.ino()
}

func (c *change) renameRights(from, to place, exchange bool) syscall.Errno {
	isDir := from.node.Mode.IsDir()
	e := c.removable(from, isDir)
	switch {
	case e != 0:
	case to.node == nil:
		e = c.addable(to.dir)
	case exchange:
		e = c.removable(to, to.node.Mode.IsDir())
	default:
		e = c.removable(to, isDir)
	}
	if from.dir == to.dir || e != 0 {
		return e
	}
	if isDir { // its ".." changes
		e = c.may(from.node, &c.Cred, posix.W)
	}
	if e == 0 && exchange && to.node.Mode.IsDir() {
		e = c.may(to.node, &c.Cred, posix.W)
	}
	return e
}

func (c *change) move(from, to place) command.Result {
	if to.node != nil && to.node.Mode.IsDir() && to.node.Size > 0 {
		return fail(syscall.ENOTEMPTY)
	}
	n, src, dst := c.inodes.edit(from.node.Ino), c.inodes.edit(from.dir.Ino), c.inodes.edit(to.dir.Ino)
	c.removeEntry(src, from.name)
	c.setEntry(dst, to.name, n)
	if to.node != nil {
		c.unname(dst, c.inodes.edit(to.node.Ino))
	}
	c.moved(n, src, dst)
	return command.Result{}
}

func (c *change) exchange(from, to place) command.Result {
	a, b := c.inodes.edit(from.node.Ino), c.inodes.edit(to.node.Ino)
	src, dst := c.inodes.edit(from.dir.Ino), c.inodes.edit(to.dir.Ino)
	c.setEntry(src, from.name, b)
	c.setEntry(dst, to.name, a)
	c.moved(a, src, dst)
	c.moved(b, dst, src)
	return command.Result{}
}

// moved notes that n has a name in dst instead of src.
func (c *change) moved(n, src, dst *inode) {
	c.touch(n)
	if n.Mode.IsDir() && src != dst {
		src.Nlink--
		dst.Nlink++
		c.dentries.Set(dentryOf(n.Ino, "..", dst))
	}
}
