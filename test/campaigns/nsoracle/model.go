package nsoracle

import (
	"maps"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// An inodeID identifies an inode of the model. Zero means none.
type inodeID int32

const (
	rootID inodeID = iota + 1
	topID
	firstFreeID
)

type inode struct {
	mode    uint32
	links   int    // for a directory, 1 until it is removed
	number  uint64 // st_ino, or 0 until a call has reported it
	target  string
	entries [len(allNames)]inodeID
	parent  inodeID // of a directory, even a removed one

	// These describe a directory's past for exceptions.go.
	movedFrom [mountCount]idSet         // the parents from which each mount has renamed it
	raceEnd   [mountCount]time.Duration // of a rename on that mount, until a chdir has looked up the new name
	removedBy int                       // the mount, if links is 0
}

type openFile struct {
	inode inodeID
	flock int8
	ofd   int8
	posix int8 // equal in all descriptors of the process that were open for the inode when it was set
}

type process struct {
	cwd   inodeID
	dirs  [slotCount]inodeID
	files [slotCount]openFile
}

// A state is the file system and its processes at one instant. The search shares states, so only a fresh clone may be
// changed.
type state struct {
	inodes    map[inodeID]*inode
	processes [maxProcesses]process
}

func newState() *state {
	s := &state{inodes: map[inodeID]*inode{
		rootID: {mode: unix.S_IFDIR | 0o700, links: 1},
		topID:  {mode: unix.S_IFDIR | 0o700, links: 1},
	}}
	s.setEntry(rootID, topName, topID)
	for p := range s.processes {
		s.processes[p].cwd = topID
	}
	return s
}

func (s *state) clone() *state { return &state{maps.Clone(s.inodes), s.processes} }

// withProcess returns a state in which process p is replaced. It shares the inodes with s.
func (s *state) withProcess(p int, changed process) *state {
	next := *s
	next.processes[p] = changed
	return &next
}

// edit returns an inode that no other state shares.
func (s *state) edit(id inodeID) *inode {
	copied := *s.inodes[id]
	s.inodes[id] = &copied
	return &copied
}

func (s *state) hasType(id inodeID, fileType uint32) bool {
	return id != 0 && s.inodes[id].mode&unix.S_IFMT == fileType
}

func (s *state) isDir(id inodeID) bool { return s.hasType(id, unix.S_IFDIR) }

func (s *state) isRemoved(id inodeID) bool { return s.inodes[id].links == 0 }

func (s *state) isEmpty(id inodeID) bool { return s.inodes[id].entries == [len(allNames)]inodeID{} }

// contains reports whether dir is ancestor or lies below it.
func (s *state) contains(ancestor, dir inodeID) bool {
	for ; dir != 0; dir = s.inodes[dir].parent {
		if dir == ancestor {
			return true
		}
	}
	return false
}

func (s *state) lookup(dir inodeID, name string) inodeID {
	switch name {
	case ".":
		return dir
	case "..":
		return s.inodes[dir].parent
	}
	return s.inodes[dir].entries[strings.Index(allNames, name)]
}

func (s *state) setEntry(dir inodeID, name string, id inodeID) {
	s.edit(dir).entries[strings.Index(allNames, name)] = id
	if s.isDir(id) {
		s.edit(id).parent = dir
	}
}

func (s *state) dropLink(id inodeID, mount int) {
	node := s.edit(id)
	node.links--
	if s.isDir(id) {
		node.removedBy = mount
	}
}

// findPath returns the path of a directory that has not been removed.
func (s *state) findPath(dir inodeID) string {
	if parent := s.inodes[dir].parent; parent != 0 {
		for i, id := range s.inodes[parent].entries {
			if id == dir {
				return s.findPath(parent) + "/" + allNames[i:i+1]
			}
		}
	}
	return ""
}

func (s *state) list(dir inodeID) string {
	var entries []string
	for i, id := range s.inodes[dir].entries {
		if id != 0 {
			entries = append(entries, allNames[i:i+1]+":"+formatType(s.inodes[id].mode))
		}
	}
	return strings.Join(entries, ",")
}
