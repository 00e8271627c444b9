// Package memfs is a file system in memory that is as forgetful as a disk may be. What was not synced can be gone after a
// crash: sectors, lengths, and the names of files whose directory was not synced.
package memfs

import (
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/vfs"
)

const unlimited = 1 << 50

// FS is a [vfs.FS] in memory. Relative names start at the root, which exists.
type FS struct {
	limit, used atomic.Int64 // bytes, in whole sectors

	still   sync.RWMutex // held by Crash, so that its image is of one moment; taken after mu
	mu      sync.Mutex   // guards every directory and journal
	root    *inode
	journal []change // not yet durable, in order
}

// inode is a file or a directory.
type inode struct {
	perm    fs.FileMode
	names   map[string]*inode // of a directory; nil for a file
	durable map[string]*inode // the names a crash cannot take away
	content content
}

// New returns an empty file system without a limit.
func New() *FS {
	f := &FS{root: newDir(0o755)}
	f.limit.Store(unlimited)
	return f
}

func newDir(perm fs.FileMode) *inode {
	return &inode{perm: perm | fs.ModeDir, names: map[string]*inode{}, durable: map[string]*inode{}}
}

// SetLimit makes the disk n bytes large. Writes that need more fail with ENOSPC; what is there already stays.
func (f *FS) SetLimit(n int64) { f.limit.Store(n) }

// reserve takes n bytes of the disk, or gives them back when n is negative.
func (f *FS) reserve(n int64) error {
	if f.used.Add(n) > f.limit.Load() && n > 0 {
		f.used.Add(-n)
		return syscall.ENOSPC
	}
	return nil
}

// split returns the cleaned parts of name, none for the root.
func split(name string) []string {
	return strings.FieldsFunc(filepath.Clean("/"+name), func(r rune) bool { return r == '/' })
}

// walk returns the inode at the end of parts. f.mu is held.
func (f *FS) walk(parts []string) (*inode, error) {
	n := f.root
	for _, p := range parts {
		if n.names == nil {
			return nil, syscall.ENOTDIR
		}
		if n = n.names[p]; n == nil {
			return nil, syscall.ENOENT
		}
	}
	return n, nil
}

// parent returns the directory that holds, or would hold, name, and the last part of name. f.mu is held.
func (f *FS) parent(name string) (*inode, string, error) {
	parts := split(name)
	if len(parts) == 0 {
		return nil, "", syscall.EBUSY
	}
	dir, err := f.walk(parts[:len(parts)-1])
	if err == nil && dir.names == nil {
		err = syscall.ENOTDIR
	}
	return dir, parts[len(parts)-1], err
}

// OpenFile opens or creates a file, never a directory. O_DIRECT demands aligned offsets and lengths, O_SYNC and O_DSYNC sync every write.
func (f *FS) OpenFile(name string, flag int, perm fs.FileMode) (vfs.File, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	n, err := f.open(name, flag, perm)
	if err != nil {
		return nil, &fs.PathError{Op: "open", Path: name, Err: err}
	}
	n.content.link(f, 0, 1)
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
	n := dir.names[base]
	switch {
	case n == nil && flag&os.O_CREATE == 0:
		return nil, syscall.ENOENT
	case n == nil:
		n = &inode{perm: perm.Perm()}
		f.commit(change{{dir, base, n}})
	case flag&(os.O_CREATE|os.O_EXCL) == os.O_CREATE|os.O_EXCL:
		return nil, syscall.EEXIST
	case n.names != nil:
		return nil, syscall.EISDIR
	}
	return n, nil
}

// MkdirAll makes a directory and those above it.
func (f *FS) MkdirAll(name string, perm fs.FileMode) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	n := f.root
	for _, p := range split(name) {
		next := n.names[p]
		if next == nil {
			next = newDir(perm.Perm())
			f.commit(change{{n, p, next}})
		}
		if next.names == nil {
			return &fs.PathError{Op: "mkdir", Path: name, Err: syscall.ENOTDIR}
		}
		n = next
	}
	return nil
}

// Rename moves a file or a directory. A file may take the place of another.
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
	n, old := from.names[oldbase], to.names[newbase]
	switch {
	case n == nil:
		return syscall.ENOENT
	case old != nil && old.names != nil:
		return syscall.EEXIST // as package os has it
	case n == old:
		return nil
	case n.names != nil && slices.Contains(f.above(newname), n):
		return syscall.EINVAL
	case old != nil && n.names != nil:
		return syscall.ENOTDIR
	}
	f.commit(change{{to, newbase, n}, {from, oldbase, nil}})
	return nil
}

// above returns the directories on the way to name, whose parent exists.
func (f *FS) above(name string) []*inode {
	dirs := []*inode{f.root}
	parts := split(name)
	for _, p := range parts[:len(parts)-1] {
		dirs = append(dirs, dirs[len(dirs)-1].names[p])
	}
	return dirs
}

// Remove removes a file or an empty directory. An open file stays usable.
func (f *FS) Remove(name string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	dir, base, err := f.parent(name)
	switch {
	case err != nil:
	case dir.names[base] == nil:
		err = syscall.ENOENT
	case len(dir.names[base].names) > 0:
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
	dir, err := f.walk(split(name))
	if err == nil && dir.names == nil {
		err = syscall.ENOTDIR
	}
	if err != nil {
		return nil, &fs.PathError{Op: "open", Path: name, Err: err}
	}
	list := make([]fs.DirEntry, 0, len(dir.names))
	for base, n := range dir.names {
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

// Free returns what [FS.SetLimit] leaves.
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
