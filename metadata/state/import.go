package state

import (
	"slices"
	"strings"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

func (c *applier) importNames(m *command.Import) command.Result {
	dir := c.inodes.get(m.Dir)
	switch {
	case len(m.Entries) > command.MaxStubBatch:
		return fail(syscall.E2BIG)
	case slices.ContainsFunc(m.Entries, isReleasedDir):
		return fail(syscall.EINVAL)
	case dir == nil:
		return fail(syscall.ESTALE)
	case !dir.Mode.IsDir():
		return fail(syscall.ENOTDIR)
	case dir.Nlink == 0:
		return fail(syscall.ENOENT)
	case dir.Released:
		return fail(command.ErrReleased)
	}

	// An imported directory may be read-only. Its owner could change that anyway.
	if e := c.checkAddEntry(dir); e != 0 && !c.Cred.Owns(&dir.Attr) {
		return fail(e)
	}
	return c.importEntries(m.Dir, m.Entries)
}

// importEntries creates entries of a directory for c.Cred, without checking its permissions. The result is that of a
// [command.Import].
func (c *applier) importEntries(dir posix.Ino, entries []command.ImportEntry) command.Result {
	before := c.inodes.get(dir).Attr
	r := command.Result{Version: c.version}
	for i := range entries {
		// A result holds one errno, so a failure after the first entry only shortens the count.
		if e := c.importEntry(dir, &entries[i]); e != 0 && i == 0 {
			return fail(e)
		} else if e != 0 {
			break
		}
		r.Applied++
	}

	if c.Cred.Owns(&before) {
		c.inodes.edit(dir).Mtime = before.Mtime
	}
	return r
}

func (c *applier) importEntry(parent posix.Ino, m *command.ImportEntry) syscall.Errno {
	if e := checkImportEntry(m); e != 0 {
		return e
	}
	if _, exists := c.dentries.Get(dentry{dir: parent, name: m.Name}); exists {
		return 0
	}

	dir := c.inodes.get(parent)
	layout, ok := c.resolveLayout(dir, dir.layout())
	if !ok {
		return syscall.EINVAL
	}
	if e := c.checkCreate(dir, false); e != 0 {
		return e
	}

	// Quotas count sizes and not blocks. So a file is charged now, and no quota can refuse its fetch.
	hasData := m.Mode.IsRegular() && m.Size > 0
	growth := Usage{Bytes: m.Size}
	if hasData && c.hasQuotas() && !(c.fitsUser(c.Cred.UID, growth) && c.fitsTrees(c.findTrees(parent), growth)) {
		return syscall.EDQUOT
	}

	mode := m.Mode.Type() | m.Mode.Perm()
	if mode.IsSymlink() {
		mode = syscall.S_IFLNK | 0o777
	}
	n := c.createInode(resolvedPath{dir: dir, name: m.Name}, mode, 0)
	n.Mtime = m.Mtime
	if n.Mode != mode { // the directory has a default ACL or the setgid bit
		c.chmod(n, mode, false)
	}

	switch {
	case mode.IsSymlink():
		n.Size = int64(len(m.Target))
		c.symlinks.Set(symlink{n.Ino, strings.Clone(m.Target)})
	case mode.IsRegular():
		// The importer's host is not where the file will be used, and may not have room for all that it imports.
		layout.LocalFirst = false
		c.placeFile(n, layout, &command.Create{})
		c.setSize(n, m.Size)
		n.Blocks = denseBlocks(m.Size)
		n.DataVersion = c.version
	}
	if hasData || isReleasedDir(*m) {
		c.setStub(n, m.Stub)
	}
	return 0
}

func isReleasedDir(m command.ImportEntry) bool { return m.Mode.IsDir() && !m.Stub.IsZero() }

func checkImportEntry(m *command.ImportEntry) syscall.Errno {
	if len(m.Name) > posix.NameMax || len(m.Target) >= posix.PathMax {
		return syscall.ENAMETOOLONG
	}

	valid := false
	switch m.Mode.Type() {
	case syscall.S_IFREG:
		valid = m.Size == 0 || m.Size > 0 && isValidStub(m.Stub)
	case syscall.S_IFDIR:
		valid = m.Stub.IsZero() || isValidStub(m.Stub)
	case syscall.S_IFLNK:
		valid = m.Target != ""
	case syscall.S_IFIFO, syscall.S_IFSOCK:
		valid = true
	}
	if !valid || !(command.At{Path: m.Name}).IsName() || strings.Contains(m.Name, "\x00") {
		return syscall.EINVAL
	}
	return 0
}
