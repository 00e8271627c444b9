package state

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

func (c *applier) rename(m *command.Rename) command.Result {
	exchange := m.Flags&command.RenameExchange != 0
	whiteout := m.Flags&command.RenameWhiteout != 0
	from, to, e := c.resolveRename(m)
	if e != 0 || isSameInode(from, to) { // for hard links to the same inode, POSIX requires a no-op
		return fail(e)
	}

	// A command cannot be rolled back, so even the whiteout is checked before anything changes. The quotas come
	// last, because beginRename charges them once they pass.
	if whiteout {
		e = c.checkCreate(from.dir, false)
		if e != 0 {
			return fail(e)
		}
	}
	finish, e := c.beginRename(from, to, exchange)
	if e != 0 {
		return fail(e)
	}
	defer finish()
	if exchange {
		return c.exchangeEntries(from, to)
	}
	dir := from.dir.Ino // read first: the move may invalidate inode pointers
	r := c.moveEntry(from, to)
	if whiteout {
		// A whiteout is the character device 0:0 without permissions, by which overlayfs hides a name of a lower
		// layer.
		c.createInode(resolvedPath{dir: c.inodes.get(dir), name: from.name}, syscall.S_IFCHR, 0)
	}
	return r
}

// resolveRename resolves the paths of a rename and checks that POSIX allows it. It changes nothing.
func (c *applier) resolveRename(m *command.Rename) (from, to resolvedPath, e syscall.Errno) {
	exchange := m.Flags&command.RenameExchange != 0
	unknown := m.Flags &^ (command.RenameExchange | command.RenameNoReplace | command.RenameWhiteout)
	if unknown != 0 || exchange && m.Flags != command.RenameExchange {
		return from, to, syscall.EINVAL
	}
	from, e = c.walkPath(m.Old, followNever, &c.Cred)
	if e == 0 {
		to, e = c.walkPath(m.New, followNever, &c.Cred)
	}
	if e == 0 {
		e = c.checkRenamePaths(from, to, exchange, m.Flags&command.RenameNoReplace != 0)
	}
	if e != 0 || isSameInode(from, to) {
		return from, to, e
	}
	e = c.checkRenameAccess(from, to, exchange)
	if e == 0 && !exchange && to.node != nil && to.node.Mode.IsDir() {
		e = checkEmpty(to.node)
	}
	if e == 0 {
		e = c.checkLeaving(from.node, to.dir)
	}
	if e == 0 && exchange {
		e = c.checkLeaving(to.node, from.dir)
	}
	if e == 0 {
		e = c.checkExpectedDir(to, m.ExpectedDir)
	}
	return from, to, e
}

func isSameInode(from, to resolvedPath) bool { return to.node != nil && from.node.Ino == to.node.Ino }

// checkRenamePaths checks the conditions of rename(2) that do not depend on permissions.
func (c *applier) checkRenamePaths(from, to resolvedPath, exchange, noReplace bool) syscall.Errno {
	// Several conditions often apply at once. Their order is that of Linux, so that programs get the same errno as
	// on a local file system.
	switch {
	case from.last == lastNone || to.last == lastNone:
		return syscall.ENOENT
	// A path that ends in ".", ".." or the root names no entry that could be moved or replaced.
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
	// A trailing slash demands a directory. In an exchange it refers to the file that has the name now, and
	// otherwise both slashes refer to the file that moves.
	case exchange && to.slash && !to.node.Mode.IsDir():
		return syscall.ENOTDIR
	case !from.node.Mode.IsDir() && (from.slash || to.slash && !exchange):
		return syscall.ENOTDIR
	// A directory that is moved below itself would form a cycle that is cut off from the root.
	case c.inSubtree(to.dir, from.node):
		return syscall.EINVAL
	// The target is an ancestor of the source. An exchange would form such a cycle too; otherwise the target is at
	// least not empty.
	case to.node != nil && c.inSubtree(from.dir, to.node) && exchange:
		return syscall.EINVAL
	case to.node != nil && c.inSubtree(from.dir, to.node):
		return syscall.ENOTEMPTY
	}
	return 0
}

// inSubtree reports whether dir is top or one of its descendants.
func (t *tables) inSubtree(dir, top *inode) bool {
	if !top.Mode.IsDir() {
		return false
	}
	ino := dir.Ino
	for range t.inodes.count { // bounded, because a corrupt tree may contain a cycle
		if ino == top.Ino || ino == posix.RootIno {
			break
		}
		ino = t.parent(ino)
	}
	return ino == top.Ino
}

// parent returns the inode of dir's ".." entry.
func (t *tables) parent(dir posix.Ino) posix.Ino {
	d, _ := t.dentries.Get(dentry{dir: dir, name: ".."})
	return d.ino()
}

func (c *applier) checkRenameAccess(from, to resolvedPath, exchange bool) syscall.Errno {
	isDir := from.node.Mode.IsDir()
	e := c.checkRemoveEntry(from, isDir)
	switch {
	case e != 0:
	case to.node == nil:
		e = c.checkAddEntry(to.dir)
	case exchange:
		e = c.checkRemoveEntry(to, to.node.Mode.IsDir())
	default:
		e = c.checkRemoveEntry(to, isDir)
	}
	if from.dir.Ino == to.dir.Ino || e != 0 {
		return e
	}
	if isDir { // its ".." changes
		e = c.checkAccess(from.node, &c.Cred, posix.W)
	}
	if e == 0 && exchange && to.node.Mode.IsDir() {
		e = c.checkAccess(to.node, &c.Cred, posix.W)
	}
	return e
}

func (c *applier) moveEntry(from, to resolvedPath) command.Result {
	n := c.inodes.edit(from.node.Ino)
	src := c.inodes.edit(from.dir.Ino)
	dst := c.inodes.edit(to.dir.Ino)
	c.removeEntry(src, from.name)
	c.setEntry(dst, to.name, n)
	r := command.Result{Affected: [2]posix.Ino{n.Ino}}
	if to.node != nil {
		r.Affected[1] = to.node.Ino
		c.dropLink(dst, c.inodes.edit(to.node.Ino))
	}
	c.reparentInode(n, src, dst)
	return r
}

func (c *applier) exchangeEntries(from, to resolvedPath) command.Result {
	a := c.inodes.edit(from.node.Ino)
	b := c.inodes.edit(to.node.Ino)
	src := c.inodes.edit(from.dir.Ino)
	dst := c.inodes.edit(to.dir.Ino)

	// Unlike in a move, each file still has its old entry when it gets the new one.
	if src != dst {
		c.leaveParent(a, a.Nlink)
		c.leaveParent(b, b.Nlink)
	}
	c.setEntry(src, from.name, b)
	c.setEntry(dst, to.name, a)
	c.reparentInode(a, src, dst)
	c.reparentInode(b, dst, src)
	return command.Result{Affected: [2]posix.Ino{a.Ino, b.Ino}}
}

// reparentInode updates n's ctime after a move from src to dst. For a directory it also updates
// ".." and the parents' link counts.
func (c *applier) reparentInode(n, src, dst *inode) {
	c.touchInode(n)
	if src == dst {
		return
	}
	if n.Mode.IsDir() {
		src.Nlink--
		dst.Nlink++
		c.dentries.Set(newDentry(n.Ino, "..", dst))
	}
}
