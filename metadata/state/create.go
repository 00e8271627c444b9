package state

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// create implements open(2) with O_CREAT for regular files, and mknod(2) for other types.
func (c *applier) create(m *command.Create) command.Result {
	// Bits other than the type and the permissions are ignored. As in mknod(2), a type of 0 means a regular file,
	// and a directory is refused with EPERM.
	mode := m.Mode.Type() | m.Mode.Perm()
	if m.Write && c.Session == 0 {
		return fail(syscall.EINVAL) // writes can only be reported within a session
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

	// Without a handle to return or an existing file to open, this is mknod(2), whose errors differ.
	if !mode.IsRegular() || m.Exclusive && !m.Read && !m.Write {
		return c.mknod(m, mode)
	}
	if m.Tmpfile {
		return c.createTmpfile(m, mode)
	}

	// O_CREAT follows a dangling symbolic link and creates its target. O_EXCL must not, or a planted link could
	// redirect the file.
	f := followNoSlash
	if m.Exclusive || m.NoFollow {
		f = followNever
	}
	p, e := c.walkPath(m.At, f, &c.Cred)
	switch {
	case e != 0:
		return fail(e)
	case p.last == lastNone:
		// The path is empty.
		return fail(syscall.ENOENT)
	// A trailing slash asks for a directory. Linux refuses that with O_CREAT, whether or not the name exists.
	case p.slash:
		return fail(syscall.EISDIR)
	case p.node != nil && m.Exclusive:
		return fail(syscall.EEXIST)
	// Looking up and creating are one command, so of two clients that race, one creates the file and the other
	// opens it.
	case p.node != nil:
		return c.openExisting(p.node, m.Read, m.Write, m.Truncate, m.Gated)
	}
	return c.createRegular(m, p, mode)
}

// createTmpfile implements O_TMPFILE. The file is an orphan until it is linked.
func (c *applier) createTmpfile(m *command.Create, mode posix.Mode) command.Result {
	dir, e := c.findInode(m.At, m.NoFollow, &c.Cred)
	switch {
	case e != 0:
		return fail(e)
	case !dir.Mode.IsDir():
		return fail(syscall.ENOTDIR)
	case !m.Write:
		return fail(syscall.EINVAL)
	}
	return c.createRegular(m, resolvedPath{dir: dir}, mode)
}

func (c *applier) createRegular(m *command.Create, p resolvedPath, mode posix.Mode) command.Result {
	if e := c.checkAddEntry(p.dir); e != 0 {
		return fail(e)
	}
	if e := c.checkCreate(p.dir, m.Write); e != 0 {
		return fail(e)
	}
	layout, ok := c.resolveLayout(p.dir, m.Layout)
	if !ok {
		return fail(syscall.EINVAL)
	}
	n := c.createInode(p, mode, m.Umask)
	c.placeFile(n, layout, m)
	if m.Tmpfile && !m.Exclusive {
		n.flags |= linkable
	}
	if m.Write {
		return c.openWriter(n, true, !m.NoGrant && !m.Gated)
	}
	return c.createdResult(n)
}

func (c *applier) createdResult(n *inode) command.Result {
	r := c.inodeResult(n)
	r.Created = true
	return r
}

// mknod implements mknod(2). It does not open the file.
func (c *applier) mknod(m *command.Create, mode posix.Mode) command.Result {
	p, e := c.resolveNewFile(m.At)
	device := mode.Type() == syscall.S_IFCHR || mode.Type() == syscall.S_IFBLK

	// A device node would give access to the device, and needs privilege. Like Linux, exempt the character device
	// 0:0, which overlayfs uses to mark deleted files.
	whiteout := mode.Type() == syscall.S_IFCHR && m.Rdev == 0
	if e == 0 && device && !whiteout && !c.Cred.IsCapable(&p.dir.Attr) {
		e = syscall.EPERM
	}
	if e == 0 {
		// Nothing is opened for writing, so the quotas need room only for the inode.
		e = c.checkCreate(p.dir, false)
	}
	if e != 0 {
		return fail(e)
	}
	layout, ok := c.resolveLayout(p.dir, m.Layout)
	if !ok {
		return fail(syscall.EINVAL)
	}

	// All checks come first, because a command cannot be rolled back.
	n := c.createInode(p, mode, m.Umask)
	if mode.IsRegular() {
		c.placeFile(n, layout, m)
	}
	if device {
		n.Rdev = m.Rdev
	}
	return c.createdResult(n)
}

// placeFile sets the layout of a new regular file, given the complete layout l that it requests.
func (c *applier) placeFile(n *inode, l placement.Layout, m *command.Create) {
	// For an asynchronous create, the mount has chosen the layout and may already have written chunks with it.
	if c.op == nil {
		if c.layouts == nil || c.layouts.Map != c.cluster {
			c.layouts = placement.NewLayoutChooser(c.cluster)
		}
		l = c.layouts.Choose(l, c.sess.host, uint64(n.Ino))
		if m.PreferLocal {
			l = c.layouts.AddLocalPrefix(l, c.sess.host, uint64(n.Ino), m.Prefix)
		}
	}
	n.setLayout(l)
}

// resolveLayout fills the zero fields of l from dir's layout and then from the cluster default. ok
// reports whether the result is valid.
func (t *tables) resolveLayout(dir *inode, l placement.Layout) (_ placement.Layout, ok bool) {
	for _, from := range []placement.Layout{dir.layout(), t.defaultLayout} {
		if l.ChunkBytes == 0 {
			l.ChunkBytes = from.ChunkBytes
		}
		if l.Replicas == 0 {
			l.Replicas = from.Replicas
		}
		l.LocalFirst = l.LocalFirst || from.LocalFirst
	}
	return l, l.Valid()
}

// openWrite implements open(2) for writing without O_CREAT.
func (c *applier) openWrite(m *command.OpenWrite) command.Result {
	n, e := c.findInodeToChange(m.At, m.NoFollow)
	if e == 0 && c.Session == 0 {
		e = syscall.EINVAL
	}
	if e == 0 && n.Nlink == 0 && n.Mode.IsRegular() && !m.Held && !c.hasWriter(n.Ino) {
		e = syscall.ESTALE // its chunks may already have been collected
	}
	if e != 0 {
		return fail(e)
	}
	return c.openExisting(n, m.Read, true, m.Truncate, m.Gated)
}

// openExisting checks access to n, truncates it if requested, and registers the writer.
func (c *applier) openExisting(n *inode, read, write, truncate, gated bool) command.Result {
	var want posix.Mode
	if read {
		want |= posix.R
	}

	// As on Linux, O_TRUNC needs write permission even with O_RDONLY.
	if write || truncate {
		want |= posix.W
	}

	// The order of the errors is that of Linux. A symbolic link gets here only with O_NOFOLLOW.
	switch n.Mode.Type() {
	case syscall.S_IFDIR:
		return fail(syscall.EISDIR)
	case syscall.S_IFLNK:
		return fail(syscall.ELOOP)
	}
	if e := c.checkAccess(n, &c.Cred, want); e != 0 {
		return fail(e)
	}
	if n.Mode.Type() == syscall.S_IFSOCK {
		return fail(syscall.ENXIO)
	}
	if !n.Mode.IsRegular() {
		return c.inodeResult(n) // the client's kernel handles FIFOs and devices
	}
	n = c.inodes.edit(n.Ino)

	// Look before truncating. This command's own fence is deferred, or the leader finishes it before it responds. So
	// only an earlier one has to withhold the delegation.
	_, fencing := c.fences.Get(fence{ino: n.Ino})
	if truncate {
		// Any delegation would have blocked the command, except one that the command itself returns.
		c.updateWriters(n.Ino, func(w *writer) { w.grant = command.Grant{} })
		c.truncate(n, 0)
	}
	r := c.inodeResult(n)
	if write {
		// A delegation in the response saves the first write a commit. It is exclusive, so it needs the other
		// writers to have none: either there are no others, or the truncation has recalled theirs.
		mayWrite := !gated && !fencing && !n.Released
		if truncate && mayWrite && !c.hasOtherWriter(n.Ino) {
			c.deferFence(n)
		}
		r = c.openWriter(n, false, mayWrite && (truncate || !c.hasOtherWriter(n.Ino)))
	}
	if truncate {
		// This has the leader cut the chunks before it responds, unless it can defer that. An open that does not
		// truncate need not wait for a fence.
		_, r.FencePending = c.fences.Get(fence{ino: n.Ino})
	}
	return r
}

// createMany creates empty files, stopping at the first failure.
func (c *applier) createMany(m *command.CreateMany) (r command.Result) {
	for i, f := range m.Files {
		p, e := c.resolveNewFile(command.At{Dir: m.Dir, Path: f.Name})
		next := fail(e)
		if e == 0 {
			next = c.createRegular(&command.Create{Umask: f.Umask, Layout: m.Layout}, p, syscall.S_IFREG|f.Mode.Perm())
		}

		// A result holds one errno, so a failure after the first file only shortens the count.
		if next.Errno != 0 && i > 0 {
			break
		} else if next.Errno != 0 {
			return next
		}
		r = next
		r.Applied = i + 1
	}
	return r
}
