package state

import (
	"slices"
	"strings"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// Principal is the set of users that a restricted client may act as. The zero value is all users.
type Principal struct {
	Cred   *posix.Cred // if not nil, only this one
	NoRoot bool        // all but UID and GID 0
}

// MayKnowStub reports whether a is resident, or one of p's users owns it. A stub gives access to its whole source, so
// the permission to read that one file is not enough.
func (p Principal) MayKnowStub(a *posix.Attr) bool {
	if p.Cred != nil {
		return !a.Released || p.Cred.UID == a.UID
	}
	return !a.Released || !p.NoRoot || a.UID != 0
}

// permits reports whether one of p's users has the permissions want on n, or could grant them to itself.
func (t *tables) permits(p Principal, n *inode, want posix.Mode) bool {
	if p.Cred != nil {
		return p.Cred.UID == n.UID || t.checkAccess(n, p.Cred, want) == 0
	}
	if !p.NoRoot || n.UID != 0 {
		return true
	}

	// Root owns n, and the client may be any other user. It is enough to try "other" and the IDs that n
	// mentions.
	ids := []uint32{n.GID}
	if n.flags&hasACL != 0 {
		for _, entry := range t.acl(n, posix.XattrACLAccess) {
			ids = append(ids, entry.ID)
		}
	}
	other := posix.Cred{UID: posix.KeepID, GID: posix.KeepID}
	return t.checkAccess(n, &other, want) == 0 || slices.ContainsFunc(ids, func(id uint32) bool {
		return id != 0 && t.checkAccess(n, &posix.Cred{UID: id, GID: id}, want) == 0
	})
}

// Permits reports whether ino exists and one of p's users has the permissions want on it. An owner has
// all, because it can change the mode.
func (s *State) Permits(p Principal, ino posix.Ino, want posix.Mode) bool {
	t := readLock(s)
	defer s.mu.RUnlock()
	n := t.inodes.get(ino)
	return n != nil && t.permits(p, n, want)
}

// CheckReachable returns 0 if a path leads from directory root to ino, and p may search the directories
// on it. Inode numbers are easy to guess, so knowing one proves nothing. It returns EACCES if p may not,
// and ESTALE if there is no such path. This is NFS's subtree check.
func (s *State) CheckReachable(p Principal, root, ino posix.Ino) syscall.Errno {
	t := readLock(s)
	defer s.mu.RUnlock()
	n := t.inodes.get(ino)
	errno := syscall.ESTALE
	if n == nil {
		return errno
	} else if ino == root {
		return 0
	}

	// One link that p can reach suffices. Otherwise EACCES for any link takes precedence over ESTALE.
	t.scanParents(n, func(dir posix.Ino) bool {
		if e := t.checkAncestors(p, root, dir); e != syscall.ESTALE {
			errno = e
		}
		return errno != 0
	})
	return errno
}

// checkAncestors is CheckReachable for the entries of dir.
func (t *tables) checkAncestors(p Principal, root, dir posix.Ino) (errno syscall.Errno) {
	for range t.inodes.count { // bounded, because a corrupt tree may contain a cycle
		n := t.inodes.get(dir)
		if n == nil || dir == posix.RootIno && root != posix.RootIno {
			break
		}

		// The walk continues after a refusal, so that a file outside root always gives ESTALE, like one that does
		// not exist.
		if !t.permits(p, n, posix.X) {
			errno = syscall.EACCES
		}
		if dir == root {
			return errno
		}
		dir = t.parent(dir)
	}
	return syscall.ESTALE
}

// FindDirectory returns the directory with a clean absolute path, or 0. It follows no symbolic links,
// with which the owner of a parent could redirect the path.
func (s *State) FindDirectory(path string) posix.Ino {
	t := readLock(s)
	defer s.mu.RUnlock()
	dir := posix.RootIno
	for name := range strings.FieldsFuncSeq(path, func(r rune) bool { return r == '/' }) {
		d, ok := t.dentries.Get(dentry{dir: dir, name: name})
		if !ok || !d.mode().IsDir() {
			return 0
		}
		dir = d.ino()
	}
	return dir
}
