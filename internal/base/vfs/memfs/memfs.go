// Package memfs is an in-memory file system that simulates power loss. A crash may discard any
// unsynced sector, file size or directory entry.
package memfs

import (
	"cmp"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/vfs"
)

const unlimited = 1 << 50

// FS is an in-memory [vfs.FS]. Relative paths are resolved from the root.
type FS struct {
	limit, used atomic.Int64 // bytes, in whole sectors

	crashMu sync.RWMutex // held by Crash for a consistent image; acquired after mu
	mu      sync.Mutex   // guards all directories and journal
	root    *inode
	journal []change // not yet durable, in order
}

// inode is a file or a directory.
type inode struct {
	perm    fs.FileMode
	entries map[string]*inode // nil for a regular file
	durable map[string]*inode // entries that survive a crash
	content content
}

// New returns an empty file system of unlimited capacity.
func New() *FS {
	f := &FS{root: newDir(0o755)}
	f.limit.Store(unlimited)
	return f
}

func newDir(perm fs.FileMode) *inode {
	return &inode{perm: perm | fs.ModeDir, entries: map[string]*inode{}, durable: map[string]*inode{}}
}

// SetLimit sets the capacity to n bytes. Allocations beyond it fail with ENOSPC, but existing data
// is kept.
func (f *FS) SetLimit(n int64) { f.limit.Store(n) }

// reserve charges n bytes against the capacity, or releases them if n is negative.
func (f *FS) reserve(n int64) error {
	if f.used.Add(n) > f.limit.Load() && n > 0 {
		f.used.Add(-n)
		return syscall.ENOSPC
	}
	return nil
}

// split returns the components of the cleaned path. The root has none.
func split(name string) []string {
	return strings.FieldsFunc(filepath.Clean("/"+name), func(r rune) bool { return r == '/' })
}

// walk resolves path components to an inode. The caller must hold f.mu.
func (f *FS) walk(parts []string) (*inode, error) {
	n := f.root
	for _, p := range parts {
		if n.entries == nil {
			return nil, syscall.ENOTDIR
		}
		n = n.entries[p]
		if n == nil {
			return nil, syscall.ENOENT
		}
	}
	return n, nil
}

// walkDir is walk for a directory.
func (f *FS) walkDir(parts []string) (*inode, error) {
	n, err := f.walk(parts)
	if err == nil && n.entries == nil {
		return nil, syscall.ENOTDIR
	}
	return n, err
}

// parent returns the parent directory and the last component of name. The caller must hold f.mu.
func (f *FS) parent(name string) (*inode, string, error) {
	parts := split(name)
	if len(parts) == 0 {
		return nil, "", syscall.EBUSY
	}
	dir, err := f.walkDir(parts[:len(parts)-1])
	return dir, parts[len(parts)-1], err
}

// OpenFile opens or creates a regular file. O_DIRECT requires aligned offsets and lengths. O_SYNC
// and O_DSYNC sync every write.
func (f *FS) OpenFile(name string, flag int, perm fs.FileMode) (vfs.File, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	n, err := f.open(name, flag, perm)
	if err != nil {
		return nil, &fs.PathError{Op: "open", Path: name, Err: err}
	}
	n.content.addRefs(f, 0, 1)
	h := &file{fs: f, inode: n, name: name, flag: flag}
	if flag&os.O_TRUNC != 0 {
		n.content.truncate(f, 0)
	}
	return h, nil
}

func (f *FS) open(name string, flag int, perm fs.FileMode) (*inode, error) {
	dir, base, err := f.parent(name)
	if err != nil {
		if base == "" {
			err = syscall.EISDIR
		}
		return nil, err
	}
	n := dir.entries[base]
	switch {
	case n == nil && flag&os.O_CREATE == 0:
		return nil, syscall.ENOENT
	case n == nil:
		n = &inode{perm: perm.Perm()}
		f.commit(change{{dir, base, n}})
	case flag&(os.O_CREATE|os.O_EXCL) == os.O_CREATE|os.O_EXCL:
		return nil, syscall.EEXIST
	case n.entries != nil:
		return nil, syscall.EISDIR
	}
	return n, nil
}

// MkdirAll creates a directory and any missing parents.
func (f *FS) MkdirAll(name string, perm fs.FileMode) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	n := f.root
	for _, p := range split(name) {
		next := n.entries[p]
		if next == nil {
			next = newDir(perm.Perm())
			f.commit(change{{n, p, next}})
		}
		if next.entries == nil {
			return &fs.PathError{Op: "mkdir", Path: name, Err: syscall.ENOTDIR}
		}
		n = next
	}
	return nil
}

// Rename moves a file or directory. A file may replace an existing file.
func (f *FS) Rename(oldname, newname string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.rename(oldname, newname); err != nil {
		return &os.LinkError{Op: "rename", Old: oldname, New: newname, Err: err}
	}
	return nil
}

func (f *FS) rename(oldname, newname string) error {
	from, oldbase, err := f.parent(oldname)
	if err != nil {
		return err
	}
	to, newbase, err := f.parent(newname)
	if err != nil {
		return err
	}
	n := from.entries[oldbase]
	old := to.entries[newbase]

	// Only a directory has entries. It is refused as a destination even if it is empty or the source itself, so
	// that case precedes the one for n == old.
	switch {
	case n == nil:
		return syscall.ENOENT
	case old != nil && old.entries != nil:
		return syscall.EEXIST // matches os.Rename
	case n == old:
		return nil
	case n.entries != nil && strings.HasPrefix(filepath.Clean("/"+newname), filepath.Clean("/"+oldname)+"/"):
		// A directory that moved into itself would be cut off from the root.
		return syscall.EINVAL
	case old != nil && n.entries != nil:
		return syscall.ENOTDIR
	}

	// Both entries are one change, so that a simulated crash leaves exactly one of the two names.
	f.commit(change{{to, newbase, n}, {from, oldbase, nil}})
	return nil
}

// Link adds a name to a regular file. After a crash, each name has its own copy.
func (f *FS) Link(oldname, newname string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	n, missing := f.walk(split(oldname))
	dir, base, err := f.parent(newname)
	switch err = cmp.Or(missing, err); {
	case err != nil:
	case dir.entries[base] != nil:
		err = syscall.EEXIST
	case n.entries != nil:
		err = syscall.EPERM
	default:
		f.commit(change{{dir, base, n}})
		return nil
	}
	return &os.LinkError{Op: "link", Old: oldname, New: newname, Err: err}
}

// Remove removes a file or an empty directory. An open file stays usable.
func (f *FS) Remove(name string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	dir, base, err := f.parent(name)
	switch {
	case err != nil:
	case dir.entries[base] == nil:
		err = syscall.ENOENT
	case len(dir.entries[base].entries) > 0:
		err = syscall.ENOTEMPTY
	default:
		f.commit(change{{dir, base, nil}})
		return nil
	}
	return &fs.PathError{Op: "remove", Path: name, Err: err}
}

// ReadDir lists a directory, sorted by name.
func (f *FS) ReadDir(name string) ([]fs.DirEntry, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	dir, err := f.walkDir(split(name))
	if err != nil {
		return nil, &fs.PathError{Op: "open", Path: name, Err: err}
	}
	list := make([]fs.DirEntry, 0, len(dir.entries))
	for base, n := range dir.entries {
		list = append(list, fs.FileInfoToDirEntry(n.info(base)))
	}
	slices.SortFunc(list, func(a, b fs.DirEntry) int { return strings.Compare(a.Name(), b.Name()) })
	return list, nil
}

// Stat describes a file or directory. Times are zero.
func (f *FS) Stat(name string) (fs.FileInfo, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	n, err := f.walk(split(name))
	if err != nil {
		return nil, &fs.PathError{Op: "stat", Path: name, Err: err}
	}
	return n.info(filepath.Base(name)), nil
}

// Free returns the available and total bytes; see [FS.SetLimit].
func (f *FS) Free(string) (free, total int64, err error) {
	total = f.limit.Load()
	return max(0, total-f.used.Load()), total, nil
}

type info struct {
	name string
	size int64
	mode fs.FileMode
}

func (n *inode) info(name string) info { return info{name, n.content.size(), n.perm} }

func (i info) Name() string       { return i.name }
func (i info) Size() int64        { return i.size }
func (i info) Mode() fs.FileMode  { return i.mode }
func (i info) ModTime() time.Time { return time.Time{} }
func (i info) IsDir() bool        { return i.mode.IsDir() }
func (i info) Sys() any           { return nil }
