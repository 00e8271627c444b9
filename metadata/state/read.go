package state

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// Found describes an inode.
type Found struct {
	Attr   posix.Attr
	Layout placement.Layout // of a regular file, or of those made in a directory
	Link   string           // a symbolic link's target
}

// Lookup returns the inode that a path leads to, if cred has the rights access on it. An empty path names the inode at.Dir
// itself, which may have lost its last name. Without an inode at.Dir it returns ESTALE.
func (s *State) Lookup(at command.At, noFollow bool, cred *posix.Cred, access posix.Mode) (Found, syscall.Errno) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.lookup(at, noFollow, cred, access)
}

// Open is Lookup for a caller who is going to hold the inode. It asks hold to take note of that, in one step with the lookup:
// named says that a name or a writer keeps the inode. Without, [State.Garbage] may have listed it, unless it has other
// holders; then hold refuses and Open returns ESTALE.
func (s *State) Open(at command.At, noFollow bool, cred *posix.Cred, access posix.Mode, hold func(ino posix.Ino, named bool) bool) (Found, syscall.Errno) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	f, e := s.lookup(at, noFollow, cred, access)
	if e == 0 && !hold(f.Attr.Ino, f.Attr.Nlink > 0 || s.written(f.Attr.Ino)) {
		return Found{}, syscall.ESTALE
	}
	return f, e
}

func (t *tables) lookup(at command.At, noFollow bool, cred *posix.Cred, access posix.Mode) (Found, syscall.Errno) {
	n, e := t.find(at, noFollow, cred)
	if e == 0 && access != 0 {
		e = t.may(n, cred, access)
	}
	if e != 0 {
		return Found{}, e
	}
	f := Found{Attr: n.Attr}
	switch {
	case n.Mode.IsRegular(), n.Mode.IsDir():
		f.Layout = n.layout()
	case n.Mode.IsSymlink():
		f.Link = t.target(n)
	}
	return f, 0
}

// Page is a part of a directory, by name in byte order, without "." and "..".
type Page struct {
	Entries []posix.Dirent
	Attrs   []posix.Attr // as many as Entries when asked for
	Parent  posix.Ino    // what ".." names
	End     bool         // no entries follow
}

// maxPage is the number of entries that ReadDir returns at most.
const maxPage = 10_000

// ReadDir returns up to limit entries of dir whose names sort behind after. Attributes need the right to search the
// directory besides the one to read it.
func (s *State) ReadDir(dir posix.Ino, cred *posix.Cred, after string, limit int, attrs bool) (Page, syscall.Errno) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	n := s.inodes.get(dir)
	if n == nil {
		return Page{}, syscall.ESTALE
	}
	if !n.Mode.IsDir() {
		return Page{}, syscall.ENOTDIR
	}
	want := posix.R
	if attrs {
		want |= posix.X
	}
	if e := s.may(n, cred, want); e != 0 {
		return Page{}, e
	}
	if limit <= 0 || limit > maxPage {
		limit = maxPage
	}
	p := Page{Parent: s.parent(dir), End: true}
	s.dentries.Ascend(dentry{dir: dir, name: after}, func(d dentry) bool {
		if d.dir != dir {
			return false
		}
		if d.name == after || d.name == ".." {
			return true
		}
		if len(p.Entries) == limit {
			p.End = false
			return false
		}
		p.Entries = append(p.Entries, posix.Dirent{Name: d.name, Ino: d.ino(), Type: d.mode()})
		if attrs {
			a := posix.Attr{Ino: d.ino(), Mode: d.mode()} // of a name that leads nowhere; see Check
			if n := s.inodes.get(d.ino()); n != nil {
				a = n.Attr
			}
			p.Attrs = append(p.Attrs, a)
		}
		return true
	})
	return p, 0
}

// Map returns the cluster map. It is never changed.
func (s *State) Map() *placement.Map {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.cluster
}

// Default returns the layout of files for which nobody chose one.
func (s *State) Default() placement.Layout { return s.def }

// Inodes returns the number of inodes, those included that have lost their names and wait to be collected.
func (s *State) Inodes() int {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.inodes.count
}

// Bytes returns the sum of the sizes of all files.
func (s *State) Bytes() int64 {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.bytes
}

// Index returns the index of the last log entry applied.
func (s *State) Index() uint64 {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.index
}
