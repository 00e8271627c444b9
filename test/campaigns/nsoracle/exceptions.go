package nsoracle

import (
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"
)

// An exception is a reason to accept a result that the kernel produces without asking a FUSE file system.
type exception string

const (
	separateLookups exception = "rename refused from two separate lookups"
	oldAncestry     exception = "rename refused from an outdated ancestry"
	otherLinkError  exception = "EPERM for ENOENT where both apply"
	otherMoveError  exception = "EINVAL for ENOENT where both apply"
	oldPath         exception = "outdated .. or getcwd"
	droppedCwd      exception = "ENOENT from getcwd after a raced rename"
	staleCreate     exception = "ESTALE for EEXIST on a moved directory"
	racedOpen       exception = "ESTALE from an open that a new symlink or FIFO has raced"
)

// An idSet holds inode IDs as sorted runes, which keeps an inode comparable.
type idSet string

func (s *state) recordMove(id inodeID, rename *event) {
	if !s.isDir(id) {
		return
	}
	node := s.edit(id)
	parents := append([]rune(node.movedFrom[rename.mount]), rune(node.parent))
	slices.Sort(parents)
	node.movedFrom[rename.mount] = idSet(slices.Compact(parents))
	node.raceEnd[rename.mount] = max(node.raceEnd[rename.mount], rename.raceEnd)
}

// recordChdir returns the state after a chdir into id. A lookup of its name repairs a dentry that a race has dropped.
func (s *state) recordChdir(id inodeID, chdir *event) *state {
	raceEnd := s.inodes[id].raceEnd[chdir.mount]
	if raceEnd == 0 || chdir.Start < raceEnd || strings.HasSuffix(chdir.Call.Path.Name, ".") {
		return s
	}
	s = s.clone()
	s.edit(id).raceEnd[chdir.mount] = 0
	return s
}

// isRacedBy reports whether e is a rename, and other has used one of the names that e takes away, at the same time and
// on the same mount. It compares single components in whatever directory, and does not follow symbolic links.
func (e *event) isRacedBy(other *event) bool {
	if e.Call.Op != opRename || other == e || other.mount != e.mount || other.End < e.Start || other.Start > e.End {
		return false
	}
	used := strings.Split(other.Call.Path.Name+"/"+other.Call.NewPath.Name, "/")
	if other.Call.Op == opRename {
		// It looks up its last components under the directories' locks, and so waits for e.
		used = strings.Split(filepath.Dir(other.Call.Path.Name)+"/"+filepath.Dir(other.Call.NewPath.Name), "/")
	}
	uses := func(p path) bool { return slices.Contains(used, filepath.Base(p.Name)) }
	return uses(e.Call.Path) || e.Call.Flags == unix.RENAME_EXCHANGE && uses(e.Call.NewPath)
}

// hasDroppedCwd reports whether the call is a getcwd that has failed with ENOENT after a raced rename of its directory.
// A path walk that finds the old name gone invalidates the dentry, even if the rename has just moved that dentry.
func (s *state) hasDroppedCwd(e *event) bool {
	cwd := s.processes[e.process].cwd
	return e.Call.Op == opGetcwd && e.Result.Errno == unix.ENOENT && s.inodes[cwd].raceEnd[e.mount] != 0
}

// listAncestors returns dir and all directories that the kernel of a mount may take for its ancestors. It also reports
// whether another mount has moved any of them.
func (s *state) listAncestors(dir inodeID, mount int) (ancestors []inodeID, moved bool) {
	add := func(id inodeID) {
		if id != 0 && !slices.Contains(ancestors, id) {
			ancestors = append(ancestors, id)
		}
	}
	add(dir)
	for i := 0; i < len(ancestors); i++ {
		node := s.inodes[ancestors[i]]
		add(node.parent)
		for mover, parents := range node.movedFrom {
			// The mount's own moves count too. After another mount's move, a directory that is in use can have two
			// nodes, of which a rename moves only one.
			for _, parent := range parents {
				moved = moved || mover != mount
				add(inodeID(parent))
			}
		}
	}
	return ancestors, moved
}

// hasOldPath reports whether the call reads the kernel's own record of where a directory is, after another mount has
// made it wrong. The generator cannot avoid such calls, because it does not know who wins a race.
func (s *state) hasOldPath(e *event) bool {
	var dir inodeID
	switch {
	case e.Result.Errno == unix.ESTALE, e.Result.Errno == unix.EIO:
		return false
	case e.Call.Op == opGetcwd:
		dir = s.processes[e.process].cwd
		if s.isRemoved(dir) && s.inodes[dir].removedBy != e.mount {
			return true
		}
	case e.Call.Op == opLstat && strings.HasPrefix(e.Call.Path.Name, ".."):
		dir = s.startWalk(e, e.Call.Path).at
	}
	_, moved := s.listAncestors(dir, e.mount)
	return moved
}

// isStaleCreate reports whether the call has failed with ESTALE, and its last step would find the name that it creates
// taken by a directory that another mount has moved. The kernel does not retry the lookup in filename_create.
func (s *state) isStaleCreate(e *event, c cursor) bool {
	creates := slices.Contains([]operation{opMkdir, opMknod, opSymlink, opLink}, e.Call.Op)
	if !creates || e.Result.Errno != unix.ESTALE || s.step(e, c).result.Errno != unix.EEXIST {
		return false
	}
	existing := s.lookup(c.at, c.rest)
	_, moved := s.listAncestors(existing, e.mount)
	return moved && s.isDir(existing)
}

// isNameTakenBy reports whether e is an open that may create its file or use an existing one, and other has added an
// entry of that name at the same time, on another mount. It compares only the last components.
func (e *event) isNameTakenBy(other *event) bool {
	isOpen := e.Call.Op == opOpen && e.Call.Flags&(unix.O_CREAT|unix.O_EXCL) == unix.O_CREAT
	if !isOpen || other.mount == e.mount || other.Result.Errno != 0 || other.End < e.Start || other.Start > e.End {
		return false
	}

	name := filepath.Base(e.Call.Path.Name)
	switch other.Call.Op {
	case opSymlink, opMknod:
		return filepath.Base(other.Call.Path.Name) == name
	case opLink, opRename:
		return filepath.Base(other.Call.NewPath.Name) == name
	}
	return false
}

// isRacedOpen reports whether an open has failed with ESTALE, and its name leads to a symlink or FIFO that has appeared
// during the call. FUSE_CREATE can only return a regular file, so the mount has to ask the kernel for another lookup.
// The kernel grants one for each call, which an outdated dentry may have used up.
func (s *state) isRacedOpen(e *event, c cursor) bool {
	if !e.hasLostName || e.Result.Errno != unix.ESTALE || c.rest != filepath.Base(e.Call.Path.Name) || !s.isDir(c.at) {
		return false
	}
	found := s.lookup(c.at, c.rest)
	if found == 0 {
		return false
	}
	fileType := s.inodes[found].mode & unix.S_IFMT
	return fileType == unix.S_IFLNK || fileType == unix.S_IFIFO
}

// isOtherLinkError reports whether the call has got EPERM for linking a directory into one that another mount has
// removed. Both are errors, of which POSIX allows either, and vfs_link knows only of the first.
func (s *state) isOtherLinkError(e *event, c cursor) bool {
	return e.Call.Op == opLink && e.Result.Errno == unix.EPERM && c.source != 0 && !strings.Contains(c.rest, "/") &&
		s.isDir(c.source) && s.isDir(c.at) && s.isRemoved(c.at) && s.inodes[c.at].removedBy != e.mount
}

// hasRenameParents reports whether the call is a failed rename that has found both parents.
func (s *state) hasRenameParents(e *event, c cursor) bool {
	return e.Result.Errno != 0 && c.sourceName != "" && s.isDir(c.at) && !strings.Contains(c.rest, "/")
}

// refuseRename returns the exception, if any, under which the kernel fails a rename with the recorded error, if it has
// found c.sourceSeen earlier and looks up the target now. Its locks on the parents do not stop other mounts.
func (s *state) refuseRename(e *event, c cursor) exception {
	source, target := c.sourceSeen, s.lookup(c.at, c.rest)
	seemsToContain := func(ancestor, dir inodeID) bool {
		ancestors, moved := s.listAncestors(dir, e.mount)
		return moved && c.source != c.at && slices.Contains(ancestors, ancestor)
	}
	errno, flags := e.Result.Errno, e.Call.Flags
	wrongType := errno == unix.EISDIR || errno == unix.ENOTDIR
	switch {
	case errno == unix.EEXIST && flags == unix.RENAME_NOREPLACE && target != 0,
		wrongType && flags == 0 && errno == s.checkRemoval(target, s.isDir(source)):
		return separateLookups
	case errno == unix.EINVAL && seemsToContain(source, c.at),
		errno == unix.EINVAL && flags == unix.RENAME_EXCHANGE && seemsToContain(target, c.source),
		errno == unix.ENOTEMPTY && flags == 0 && seemsToContain(target, c.source):
		return oldAncestry
	case errno == unix.EINVAL && flags != unix.RENAME_EXCHANGE && s.isRemovedBelow(c.at, source, e.mount):
		return otherMoveError
	}
	return ""
}

// isRemovedBelow reports whether another mount has removed dir from the tree below ancestor. To rename the ancestor
// into dir is then wrong for two reasons. do_renameat2 finds the loop in its dentries and does not send the rename,
// and only the file system knows of the removal.
func (s *state) isRemovedBelow(dir, ancestor inodeID, mount int) bool {
	return s.isRemoved(dir) && s.inodes[dir].removedBy != mount && s.contains(ancestor, dir)
}
