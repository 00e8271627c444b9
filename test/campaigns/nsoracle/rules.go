package nsoracle

import (
	"cmp"
	"strings"

	"golang.org/x/sys/unix"
)

const maxSymlinks = 40 // MAXSYMLINKS of Linux

// A cursor is the progress of a call. As in Linux, each component of a path is looked up at an instant of its own.
type cursor struct {
	at       inodeID
	rest     string // the components still to be looked up; if there are none, at is what the path names
	symlinks int    // how many have been followed

	// These are set once the walk has proceeded to the call's second path.
	source     inodeID // the inode of link, or the old parent of rename
	sourceName string  // of rename

	sourceSeen inodeID // see [state.refuseRename]
}

// An outcome is the effect of one step. Only the last step of a call can change the state.
type outcome struct {
	next     cursor // zero if the call has finished
	result   result
	changed  *state  // nil if nothing has changed
	reported inodeID // the inode that a stat describes
}

func (o outcome) isFinal() bool { return o.next.at == 0 }

func fail(errno unix.Errno) outcome { return outcome{result: result{Errno: errno}} }

func (s *state) startWalk(e *event, p path) cursor {
	self := s.processes[e.process]
	switch p.Base {
	case fromTop:
		return cursor{at: topID, rest: p.Name}
	case fromCwd:
		return cursor{at: self.cwd, rest: p.Name}
	}
	return cursor{at: cmp.Or(self.dirs[p.Base], topID), rest: p.Name}
}

// step performs the next atomic step of a call. It does not look at the recorded result.
func (s *state) step(e *event, c cursor) outcome {
	switch {
	case e.Call.Path.Name == "":
		return s.useDescriptor(e)
	case c.rest == "":
		return s.useInode(e, c.at)
	case !s.isDir(c.at):
		return fail(unix.ENOTDIR)
	}
	name, rest, _ := strings.Cut(c.rest, "/")
	id := s.lookup(c.at, name)
	follow := true
	if rest == "" {
		switch e.Call.Op {
		case opMkdir, opMknod, opSymlink:
			return s.create(e, c.at, name)
		case opUnlink, opRmdir:
			return s.remove(e, c.at, name)
		case opOpen:
			if e.Call.Flags&unix.O_CREAT != 0 && (id == 0 || e.Call.Flags&unix.O_EXCL != 0) {
				return s.create(e, c.at, name)
			}
		case opRename:
			if c.source != 0 {
				return s.rename(e, c)
			}
			next := s.startWalk(e, e.Call.NewPath)
			next.source, next.sourceName = c.at, name
			return outcome{next: next}
		case opLink:
			if c.source != 0 {
				return s.link(c.source, c.at, name)
			}
			follow = false
		case opLstat, opReadlink:
			follow = false
		}
	}
	switch {
	case id == 0:
		return fail(unix.ENOENT)
	case !follow || !s.hasType(id, unix.S_IFLNK):
		c.at, c.rest = id, rest
	case c.symlinks == maxSymlinks:
		return fail(unix.ELOOP)
	default:
		c.symlinks++
		c.rest = strings.TrimSuffix(s.inodes[id].target+"/"+rest, "/")
	}
	return outcome{next: c}
}

// useInode continues a call whose path has led to id. The inode may have lost that name since.
func (s *state) useInode(e *event, id inodeID) outcome {
	self := s.processes[e.process]
	op := e.Call.Op
	if (op == opList || op == opChdir || op == opOpenDir) && !s.isDir(id) {
		return fail(unix.ENOTDIR)
	}
	switch op {
	case opLstat:
		return s.stat(id)
	case opList:
		return outcome{result: result{Text: s.list(id)}}
	case opReadlink:
		if !s.hasType(id, unix.S_IFLNK) {
			return fail(unix.EINVAL)
		}
		return outcome{result: result{Text: s.inodes[id].target}}
	case opLink:
		next := s.startWalk(e, e.Call.NewPath)
		next.source = id
		return outcome{next: next}
	case opChmod:
		s = s.clone()
		node := s.edit(id)
		node.mode = node.mode&unix.S_IFMT | e.Call.Mode
	case opChdir:
		self.cwd = id
		s = s.recordChdir(id, e)
	case opOpenDir:
		self.dirs[e.Call.Slot] = id
	case opOpen:
		if s.isDir(id) {
			return fail(unix.EISDIR)
		}
		if s.hasType(id, unix.S_IFSOCK) {
			return fail(unix.ENXIO)
		}
		self.files[e.Call.Slot] = openFile{inode: id}
	}
	return outcome{changed: s.withProcess(e.process, self)}
}

// useDescriptor performs a call that has no path.
func (s *state) useDescriptor(e *event) outcome {
	self := s.processes[e.process]
	op, slot := e.Call.Op, e.Call.Slot
	if op == opGetcwd {
		if s.isRemoved(self.cwd) {
			return fail(unix.ENOENT)
		}
		return outcome{result: result{Text: s.findPath(self.cwd)}}
	}
	id := self.files[slot].inode
	if op == opCloseDir || op == opFchdir || op == opFstatDir {
		id = self.dirs[slot]
	}
	if id == 0 {
		return fail(unix.EBADF)
	}
	switch op {
	case opFstat, opFstatDir:
		return s.stat(id)
	case opFchdir:
		self.cwd = id
	case opCloseDir:
		self.dirs[slot] = 0
	case opClose:
		self.setPOSIXLock(id, unlocked)
		self.files[slot] = openFile{}
	default:
		return s.lock(e, id)
	}
	return outcome{changed: s.withProcess(e.process, self)}
}

func (p *process) setPOSIXLock(id inodeID, level int8) {
	for slot := range p.files {
		if p.files[slot].inode == id {
			p.files[slot].posix = level
		}
	}
}

// findStrongestLock returns the level of the strongest lock of another owner that competes with the call.
func (s *state) findStrongestLock(e *event, id inodeID) int8 {
	var level int8
	for p, other := range s.processes {
		for slot, file := range other.files {
			if file.inode != id {
				continue
			}
			sameFile := p == e.process && slot == e.Call.Slot
			switch {
			case e.Call.Op == opFlock && sameFile:
			case e.Call.Op == opFlock:
				level = max(level, file.flock)
			case e.Call.Op == opOFDLock && sameFile:
				level = max(level, file.posix)
			case e.Call.Op == opPOSIXLock && p == e.process:
				level = max(level, file.ofd)
			default:
				level = max(level, file.ofd, file.posix)
			}
		}
	}
	return level
}

func (s *state) lock(e *event, id inodeID) outcome {
	self := s.processes[e.process]
	file := &self.files[e.Call.Slot]
	wanted, held := int8(e.Call.Flags), s.findStrongestLock(e, id)
	if min(wanted, held) != unlocked && max(wanted, held) == exclusive {
		refusal := fail(unix.EAGAIN)
		if e.Call.Op == opFlock && file.flock != unlocked {
			// flock drops the old lock before it tries to convert it.
			file.flock = unlocked
			refusal.changed = s.withProcess(e.process, self)
		}
		return refusal
	}
	switch e.Call.Op {
	case opFlock:
		file.flock = wanted
	case opOFDLock:
		file.ofd = wanted
	case opPOSIXLock:
		self.setPOSIXLock(id, wanted)
	}
	return outcome{changed: s.withProcess(e.process, self)}
}

func (s *state) stat(id inodeID) outcome {
	node := s.inodes[id]
	r := result{Ino: node.number, Mode: node.mode}
	if !s.isDir(id) {
		r.Links = node.links
	}
	return outcome{result: r, reported: id}
}

func (s *state) create(e *event, dir inodeID, name string) outcome {
	if s.isRemoved(dir) {
		return fail(unix.ENOENT)
	}
	if s.lookup(dir, name) != 0 {
		return fail(unix.EEXIST)
	}
	s = s.clone()
	node := &inode{mode: e.Call.Mode, links: 1, target: e.Call.Target}
	switch e.Call.Op {
	case opMkdir:
		node.mode |= unix.S_IFDIR
	case opSymlink:
		node.mode = unix.S_IFLNK | 0o777
	case opOpen:
		node.mode |= unix.S_IFREG
		s.processes[e.process].files[e.Call.Slot] = openFile{inode: e.creates}
	}
	s.inodes[e.creates] = node
	s.setEntry(dir, name, e.creates)
	return outcome{changed: s}
}

func (s *state) link(id, dir inodeID, name string) outcome {
	switch {
	case s.isRemoved(dir):
		return fail(unix.ENOENT)
	case s.lookup(dir, name) != 0:
		return fail(unix.EEXIST)
	case s.isDir(id):
		return fail(unix.EPERM)
	case s.isRemoved(id):
		return fail(unix.ENOENT)
	}
	s = s.clone()
	s.edit(id).links++
	s.setEntry(dir, name, id)
	return outcome{changed: s}
}

// checkRemoval returns the error of removing or replacing id, by a call that expects a directory or not.
func (s *state) checkRemoval(id inodeID, wantDir bool) unix.Errno {
	switch {
	case id == 0:
		return unix.ENOENT
	case wantDir && !s.isDir(id):
		return unix.ENOTDIR
	case !wantDir && s.isDir(id):
		return unix.EISDIR
	case !s.isEmpty(id):
		return unix.ENOTEMPTY
	}
	return 0
}

func (s *state) remove(e *event, dir inodeID, name string) outcome {
	id := s.lookup(dir, name)
	if errno := s.checkRemoval(id, e.Call.Op == opRmdir); errno != 0 {
		return fail(errno)
	}
	s = s.clone()
	s.dropLink(id, e.mount)
	s.setEntry(dir, name, 0)
	return outcome{changed: s}
}

func (s *state) rename(e *event, c cursor) outcome {
	source, target := s.lookup(c.source, c.sourceName), s.lookup(c.at, c.rest)
	exchange := e.Call.Flags == unix.RENAME_EXCHANGE
	switch {
	case source == 0, s.isRemoved(c.at), exchange && target == 0:
		return fail(unix.ENOENT)
	case e.Call.Flags == unix.RENAME_NOREPLACE && target != 0:
		return fail(unix.EEXIST)
	case s.contains(source, c.at), exchange && s.contains(target, c.source):
		return fail(unix.EINVAL)
	case s.contains(target, c.source):
		return fail(unix.ENOTEMPTY)
	case source == target:
		return outcome{}
	}
	s = s.clone()
	if target != 0 && !exchange {
		if errno := s.checkRemoval(target, s.isDir(source)); errno != 0 {
			return fail(errno)
		}
		s.dropLink(target, e.mount)
		target = 0
	}
	s.recordMove(source, e)
	s.recordMove(target, e)
	s.setEntry(c.source, c.sourceName, target)
	s.setEntry(c.at, c.rest, source)
	return outcome{changed: s}
}
