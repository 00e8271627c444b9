package state

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// create is open(2) with O_CREAT for regular files and mknod(2) for others.
func (c *change) create(m *command.Create) command.Result {
	mode := m.Mode.Type() | m.Mode.Perm()
	if m.Write && c.Session == 0 {
		return fail(syscall.EINVAL) // nobody could tell what was written
	}
	switch mode.Type() {
	case 0:
		mode |= syscall.S_IFREG
	case syscall.S_IFREG, syscall.S_IFIFO, syscall.S_IFSOCK, syscall.S_IFCHR, syscall.S_IFBLK:
	case syscall.S_IFDIR:
		return fail(syscall.EPERM)
	default:
		return fail(syscall.EINVAL)
	}
	if !mode.IsRegular() || m.Exclusive && !m.Read && !m.Write {
		return c.mknod(m, mode)
	}
	if m.Nameless {
		return c.nameless(m, mode)
	}
	f := followPlain
	if m.Exclusive || m.NoFollow {
		f = followNever
	}
	p, e := c.walk(m.At, f, &c.Cred)
	switch {
	case e != 0:
		return fail(e)
	case p.last == lastNone:
		return fail(syscall.ENOENT)
	case p.slash:
		return fail(syscall.EISDIR)
	case p.node != nil && m.Exclusive:
		return fail(syscall.EEXIST)
	case p.node != nil:
		return c.open(p.node, m.Read, m.Write, m.Append, m.Truncate)
	}
	return c.newRegular(m, p, mode)
}

// nameless is open(2) with O_TMPFILE. The file lives for as long as someone has it open, or gets a name.
func (c *change) nameless(m *command.Create, mode posix.Mode) command.Result {
	dir, e := c.find(m.At, m.NoFollow, &c.Cred)
	switch {
	case e != 0:
		return fail(e)
	case !dir.Mode.IsDir():
		return fail(syscall.ENOTDIR)
	case !m.Write:
		return fail(syscall.EINVAL)
	}
	return c.newRegular(m, place{dir: dir}, mode)
}

func (c *change) newRegular(m *command.Create, p place, mode posix.Mode) command.Result {
	if e := c.addable(p.dir); e != 0 {
		return fail(e)
	}
	layout, ok := c.layoutIn(p.dir, m.Layout)
	if !ok {
		return fail(syscall.EINVAL)
	}
	n := c.make(p, mode, m.Umask)
	n.setLayout(c.cluster.Writable(layout))
	if m.Nameless && !m.Exclusive {
		n.flags |= mayLink
	}
	if m.Write {
		c.addWriter(n, !m.Append)
	}
	return c.created(n)
}

func (c *change) created(n *inode) command.Result {
	r := c.done(n)
	r.Created = true
	return r
}

// mknod is mknod(2), which opens nothing.
func (c *change) mknod(m *command.Create, mode posix.Mode) command.Result {
	p, e := c.newFile(m.At)
	device := mode.Type() == syscall.S_IFCHR || mode.Type() == syscall.S_IFBLK
	if e == 0 && device && c.Cred.UID != 0 {
		e = syscall.EPERM
	}
	if e != 0 {
		return fail(e)
	}
	layout, ok := c.layoutIn(p.dir, m.Layout)
	if !ok {
		return fail(syscall.EINVAL)
	}
	n := c.make(p, mode, m.Umask)
	if mode.IsRegular() {
		n.setLayout(layout)
	}
	if device {
		n.Rdev = m.Rdev
	}
	return c.created(n)
}

// layoutIn completes the layout that was asked for a new file in dir.
func (t *tables) layoutIn(dir *inode, l placement.Layout) (_ placement.Layout, ok bool) {
	for _, from := range []placement.Layout{dir.layout(), t.def} {
		if l.ChunkBytes == 0 {
			l.ChunkBytes = from.ChunkBytes
		}
		if l.Replicas == 0 {
			l.Replicas = from.Replicas
		}
	}
	return l, l.Valid()
}

// openWrite is open(2) for writing without O_CREAT.
func (c *change) openWrite(m *command.OpenWrite) command.Result {
	n, e := c.find(m.At, m.NoFollow, &c.Cred)
	if e == 0 && c.Session == 0 {
		e = syscall.EINVAL
	}
	if e == 0 && n.Nlink == 0 && n.Mode.IsRegular() && !m.Held && !c.written(n.Ino) {
		e = syscall.ESTALE // its chunks may be gone already
	}
	if e != 0 {
		return fail(e)
	}
	return c.open(n, m.Read, true, m.Append, m.Truncate)
}

// open opens what exists.
func (c *change) open(n *inode, read, write, appends, truncate bool) command.Result {
	var want posix.Mode
	if read {
		want |= posix.R
	}
	if write || truncate {
		want |= posix.W
	}
	switch n.Mode.Type() {
	case syscall.S_IFDIR:
		return fail(syscall.EISDIR)
	case syscall.S_IFLNK:
		return fail(syscall.ELOOP)
	}
	if e := c.may(n, &c.Cred, want); e != 0 {
		return fail(e)
	}
	if n.Mode.Type() == syscall.S_IFSOCK {
		return fail(syscall.ENXIO)
	}
	if !n.Mode.IsRegular() {
		return c.done(n) // what it does is up to the caller's kernel
	}
	n = c.inodes.edit(n.Ino)
	if truncate {
		c.truncate(n, 0, c.reach(n, -1))
	}
	if write {
		c.addWriter(n, !appends)
	}
	return c.done(n)
}
