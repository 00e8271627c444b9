package state

import (
	"strings"
	"syscall"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// lastName says what kind of name a path ended with.
type lastName uint8

const (
	lastNorm   lastName = iota // a name in a directory
	lastDot                    // "."
	lastDotDot                 // ".."
	lastRoot                   // none: the path was all slashes
	lastNone                   // none: the path was empty
)

// place is where a path leads.
type place struct {
	dir   *inode // directory of the last name; nil when there is no such name
	name  string
	node  *inode // nil when the directory has no such name
	last  lastName
	slash bool // the path ended with a slash, so a directory was meant
}

// follow says what becomes of a symbolic link at a path's end.
type follow uint8

const (
	followNever follow = iota // the link itself is meant: the name is about to be made, removed or renamed
	followSlash               // only when a slash comes after it
	followPlain               // only when no slash comes after it: with one, no file can be made
	followAlways
)

// at reports whether a link is followed at a path's end.
func (f follow) at(slash bool) bool {
	return f == followAlways || f == followSlash && slash || f == followPlain && !slash
}

func followUnless(noFollow bool) follow {
	if noFollow {
		return followSlash
	}
	return followAlways
}

// walk goes the way of a path, as openat(2) does. That nothing has the last name is no error.
func (t *tables) walk(at command.At, f follow, cred *posix.Cred) (place, syscall.Errno) {
	return t.trace(at, f, cred, func(posix.Ino) bool { return true })
}

// trace is walk for a caller who wants to know each inode on the way. When pass returns false, the walk ends with an error.
func (t *tables) trace(at command.At, f follow, cred *posix.Cred, pass func(posix.Ino) bool) (place, syscall.Errno) {
	cur := t.inodes.get(at.Dir)
	rest := at.Path
	switch {
	case len(rest) >= posix.PathMax:
		return place{}, syscall.ENAMETOOLONG
	case strings.HasPrefix(rest, "/"):
		cur = t.inodes.get(posix.RootIno)
	case cur == nil:
		return place{}, syscall.ESTALE
	case rest == "":
		pass(cur.Ino)
		return place{node: cur, last: lastNone}, 0
	case strings.IndexByte(rest, 0) >= 0:
		return place{}, syscall.EINVAL
	}
	for links := 0; ; {
		name, after, slash := cutName(rest)
		if !pass(cur.Ino) {
			return place{}, ErrClaimed
		}
		if name == "" {
			return place{node: cur, last: lastRoot}, 0
		}
		p, e := t.step(cur, name, cred)
		if e != 0 {
			return place{}, e
		}
		final := after == ""
		if n := p.node; n != nil && n.Mode.IsSymlink() && (!final || f.at(slash)) {
			if links++; links > posix.SymlinkMax {
				return place{}, syscall.ELOOP
			}
			if rest = t.target(n); slash {
				rest += "/" + after
			}
			if rest[0] == '/' {
				cur = t.inodes.get(posix.RootIno)
			}
			continue
		}
		if final {
			if p.node != nil {
				pass(p.node.Ino)
			}
			p.slash = slash
			return p, 0
		}
		if cur = p.node; cur == nil {
			return place{}, syscall.ENOENT
		}
		rest = after
	}
}

// cutName splits a path behind its first name. slash says that at least one came after it.
func cutName(path string) (name, after string, slash bool) {
	path = strings.TrimLeft(path, "/")
	name, after, slash = strings.Cut(path, "/")
	return name, strings.TrimLeft(after, "/"), slash
}

// step looks up one name in dir.
func (t *tables) step(dir *inode, name string, cred *posix.Cred) (place, syscall.Errno) {
	if e := t.searchable(dir, cred); e != 0 {
		return place{}, e
	}
	p := place{dir: dir, name: name}
	switch {
	case len(name) > posix.NameMax:
		return p, syscall.ENAMETOOLONG
	case name == ".":
		p.node, p.last = dir, lastDot
		return p, 0
	case name == "..":
		p.last = lastDotDot
	}
	if d, ok := t.dentries.Get(dentry{dir: dir.Ino, name: name}); ok {
		p.node = t.inodes.get(d.ino())
	}
	return p, 0
}

func (t *tables) searchable(dir *inode, cred *posix.Cred) syscall.Errno {
	if !dir.Mode.IsDir() {
		return syscall.ENOTDIR
	}
	return t.may(dir, cred, posix.X)
}

// may returns EACCES unless cred has the rights want on n.
func (t *tables) may(n *inode, cred *posix.Cred, want posix.Mode) syscall.Errno {
	var acl posix.ACL
	if n.flags&hasACL != 0 && cred.UID != 0 {
		acl = t.acl(n, posix.XattrACLAccess)
	}
	if !cred.May(&n.Attr, acl, want) {
		return syscall.EACCES
	}
	return 0
}

func (t *tables) target(n *inode) string {
	l, _ := t.links.Get(symlink{ino: n.Ino})
	return l.target
}

// find returns the inode that a path leads to.
func (t *tables) find(at command.At, noFollow bool, cred *posix.Cred) (*inode, syscall.Errno) {
	p, e := t.walk(at, followUnless(noFollow), cred)
	switch {
	case e != 0:
		return nil, e
	case p.node == nil:
		return nil, syscall.ENOENT
	case p.slash && !p.node.Mode.IsDir():
		return nil, syscall.ENOTDIR
	}
	return p.node, 0
}

// findEdit returns the inode that a path leads to, to be changed.
func (c *change) findEdit(at command.At, noFollow bool) (*inode, syscall.Errno) {
	n, e := c.find(at, noFollow, &c.Cred)
	if e != 0 {
		return nil, e
	}
	return c.inodes.edit(n.Ino), 0
}
