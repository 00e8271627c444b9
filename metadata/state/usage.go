package state

import (
	"maps"
	"math"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// Usage is the resource usage of a user or a directory tree, as counted for quotas.
type Usage struct {
	Files int64 // inodes of any type
	Bytes int64 // logical size of regular files, including holes
}

// accountInode adds n to its owner's usage (sign 1) or subtracts it (sign -1).
func (t *tables) accountInode(n *inode, sign int64) {
	u := t.usage[n.UID]
	u.Files += sign
	if n.Mode.IsRegular() {
		u.Bytes += sign * n.Size
		t.bytes += sign * n.Size
	}
	if u == (Usage{}) {
		delete(t.usage, n.UID)
		return
	}
	t.usage[n.UID] = u
}

// UserUsage returns a user's usage. It excludes writes that clients have not reported yet.
func (s *State) UserUsage(uid uint32) Usage {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.usage[uid]
}

// UsageByUser returns a copy of all users' usage, keyed by UID.
func (s *State) UsageByUser() map[uint32]Usage {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return maps.Clone(s.usage)
}

// Exceeds reports whether adding delta to u would exceed limit. A zero field of limit means
// unlimited, and a field that does not grow never exceeds its limit.
func (u Usage) Exceeds(delta, limit Usage) bool {
	return limit.Files > 0 && delta.Files > 0 && u.Files+delta.Files > limit.Files || limit.Bytes > 0 && delta.Bytes > 0 && u.Bytes+delta.Bytes > limit.Bytes
}

// UsageDelta estimates the usage that a client command would add, which is zero for a retry of an
// applied command. top is the top-level directory to charge, or 0 if there is none or the command
// identifies its file only by inode number.
func (s *State) UsageDelta(e *command.Entry) (delta Usage, top posix.Ino) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	if _, done := s.results.Get(cachedResult{session: e.Session, seq: e.Seq}); done {
		return Usage{}, 0
	}
	delta, at := s.usageDelta(e)
	switch e.Cmd.(type) {
	case *command.Rename, *command.Link:
		return delta, s.topDirOfPath(at, true, &e.Cred)
	}
	return delta, s.topDirOfPath(at, false, &e.Cred)
}

// topDirOfPath returns the top-level directory that contains a path, or 0.
func (t *tables) topDirOfPath(at command.At, noFollow bool, cred *posix.Cred) posix.Ino {
	if p, errno := t.walkPath(at, followUnless(noFollow), cred); errno == 0 && p.dir != nil {
		return t.topDirOf(p.dir.Ino)
	}
	return 0
}

// moveUsage estimates the usage that a rename or link adds to the destination's top-level
// directory. A subtree is not traversed, so moving one requires only a nominal amount of quota.
func (t *tables) moveUsage(from, to command.At, cred *posix.Cred) Usage {
	n, _ := t.findInode(from, true, cred)
	if n == nil || t.topDirOfPath(from, true, cred) == t.topDirOfPath(to, true, cred) {
		return Usage{}
	}
	if from.Path == "" { // link by inode number, as mounts do: probably within the same tree
		return Usage{Bytes: 1}
	}
	if old, _ := t.findInode(to, true, cred); old != nil {
		return Usage{Bytes: n.Size - old.Size}
	}
	return Usage{Files: 1, Bytes: max(n.Size, 1)}
}

// topDirOf returns the top-level directory that is or contains dir, or 0.
func (t *tables) topDirOf(dir posix.Ino) posix.Ino {
	for range t.inodes.count { // bounded, because a corrupt tree may contain a cycle
		up, ok := t.dentries.Get(dentry{dir: dir, name: ".."})
		if !ok || dir == posix.RootIno {
			break
		}
		if up.ino() == posix.RootIno {
			return dir
		}
		dir = up.ino()
	}
	return 0
}

// TopDir is a top-level directory (a child of the root) and the usage of its subtree.
type TopDir struct {
	Ino  posix.Ino
	Path string
	Usage
}

// TopDirs returns the usage of the top-level directories whose path is accepted by wanted. It
// traverses their subtrees. A file with several hard links in one subtree counts once.
func (s *Snapshot) TopDirs(wanted func(path string) bool) (all []TopDir) {
	s.scanEntries(posix.RootIno, func(d dentry) {
		if d.mode().IsDir() && wanted("/"+d.name) {
			all = append(all, TopDir{d.ino(), "/" + d.name, s.subtreeUsage(d.ino())})
		}
	})
	return all
}

func (t *tables) subtreeUsage(top posix.Ino) (sum Usage) {
	seen := map[posix.Ino]bool{top: true} // only directories and hard-linked files can recur
	for todo := []posix.Ino{top}; len(todo) > 0; todo = todo[1:] {
		t.scanEntries(todo[0], func(d dentry) {
			n := t.inodes.get(d.ino())
			if n == nil || seen[n.Ino] {
				return
			}
			if n.Nlink > 1 || n.Mode.IsDir() {
				seen[n.Ino] = true
			}
			if sum.Files++; n.Mode.IsRegular() {
				sum.Bytes += min(n.Size, math.MaxInt64/2-sum.Bytes)
			} else if n.Mode.IsDir() {
				todo = append(todo, n.Ino)
			}
		})
	}
	return sum
}

// scanEntries calls fn for each entry of dir except "..".
func (t *tables) scanEntries(dir posix.Ino, fn func(dentry)) {
	t.dentries.Ascend(dentry{dir: dir}, func(d dentry) bool {
		if d.dir == dir && d.name != ".." {
			fn(d)
		}
		return d.dir == dir
	})
}

// usageDelta estimates the usage that a command would add, and returns the path to charge.
func (t *tables) usageDelta(e *command.Entry) (delta Usage, at command.At) {
	switch m := e.Cmd.(type) {
	case *command.Create:
		at = m.At
		if n, _ := t.findInode(m.At, m.NoFollow, &e.Cred); n == nil || m.Tmpfile {
			delta.Files = 1
		}
		if m.Write {
			delta.Bytes = delta.Files // a file created for writing needs at least one byte of quota
		}
	case *command.Mkdir:
		delta.Files, at = 1, m.At
	case *command.Symlink:
		delta.Files, at = 1, m.At
	case *command.Rename:
		delta, at = t.moveUsage(m.Old, m.New, &e.Cred), m.New
		if m.Flags&command.RenameWhiteout != 0 {
			delta.Files++
		}
	case *command.Link:
		delta, at = t.moveUsage(m.Old, m.New, &e.Cred), m.New
	case *command.CreateMany:
		if len(m.Files) == 0 {
			break
		}
		at = command.At{Dir: m.Dir, Path: m.Files[0].Name}
		delta.Files = int64(len(m.Files))
	case *command.SetAttr:
		if n, _ := t.findInode(m.At, m.NoFollow, &e.Cred); n != nil && m.Mask&(command.SetSize|command.CheckQuota) != 0 {
			delta.Bytes, at = m.Size-n.Size, m.At
		}
		if m.Mask&command.CheckQuota != 0 {
			at = command.At{Dir: posix.RootIno, Path: m.QuotaDir + "/file"}
		}
	}
	return delta, at
}
