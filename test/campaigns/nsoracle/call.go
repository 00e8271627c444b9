package nsoracle

import (
	"fmt"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

const (
	mountCount   = 3
	maxProcesses = 3 * mountCount // process p uses mount p % mountCount
	slotCount    = 2              // descriptors of a process for files, and as many for directories

	// Programs start in a subdirectory of the seed's directory, so that ".." does not leave the model.
	topName  = "t"
	allNames = "abc" + topName
)

type operation string

const (
	opMkdir     operation = "mkdir"
	opRmdir     operation = "rmdir"
	opMknod     operation = "mknod"
	opUnlink    operation = "unlink"
	opLink      operation = "link"
	opSymlink   operation = "symlink"
	opReadlink  operation = "readlink"
	opRename    operation = "rename"
	opLstat     operation = "lstat"
	opChmod     operation = "chmod"
	opList      operation = "list"
	opChdir     operation = "chdir"
	opGetcwd    operation = "getcwd"
	opOpenDir   operation = "opendir" // replaces the descriptor in a directory slot, if it succeeds
	opCloseDir  operation = "closedir"
	opFchdir    operation = "fchdir"
	opFstatDir  operation = "fstatdir"
	opOpen      operation = "open" // for reading and writing, into an empty file slot
	opClose     operation = "close"
	opFstat     operation = "fstat"
	opFlock     operation = "flock"
	opOFDLock   operation = "ofdlock"
	opPOSIXLock operation = "posixlock"
)

// Flags of the lock operations. Every lock covers the whole file.
const (
	unlocked = iota
	shared
	exclusive
)

// Values of path.Base other than a directory slot. An empty slot stands for the top directory.
const (
	fromTop = -1 // an absolute path
	fromCwd = -2
)

type path struct {
	Base int
	Name string
}

func (p path) String() string {
	switch p.Base {
	case fromTop:
		return "/" + topName + "/" + p.Name
	case fromCwd:
		return "cwd:" + p.Name
	}
	return fmt.Sprintf("d%d:%s", p.Base, p.Name)
}

type call struct {
	Op      operation
	Path    path
	NewPath path   // of link and rename
	Target  string // of symlink
	Slot    int
	Flags   int
	Mode    uint32
	Delay   time.Duration // before the call
}

// describeKind returns the operation with its flags.
func (c call) describeKind() string {
	text := string(c.Op)
	addFlag := func(flag int, name string) {
		if c.Flags&flag != 0 {
			text += "+" + name
		}
	}
	switch c.Op {
	case opOpen:
		addFlag(unix.O_CREAT, "CREAT")
		addFlag(unix.O_EXCL, "EXCL")
		addFlag(unix.O_TRUNC, "TRUNC")
	case opRename:
		addFlag(unix.RENAME_NOREPLACE, "NOREPLACE")
		addFlag(unix.RENAME_EXCHANGE, "EXCHANGE")
	case opFlock, opOFDLock, opPOSIXLock:
		text += []string{"+UN", "+SH", "+EX"}[c.Flags]
	}
	return text
}

func (c call) String() string {
	words := []string{c.describeKind()}
	switch c.Op {
	case opOpenDir, opCloseDir, opFchdir, opFstatDir:
		words = append(words, fmt.Sprintf("d%d", c.Slot))
	case opOpen, opClose, opFstat, opFlock, opOFDLock, opPOSIXLock:
		words = append(words, fmt.Sprintf("f%d", c.Slot))
	}
	for _, p := range []path{c.Path, c.NewPath} {
		if p.Name != "" {
			words = append(words, p.String())
		}
	}
	if c.Target != "" {
		words = append(words, "->", c.Target)
	}
	if c.Mode != 0 {
		words = append(words, fmt.Sprintf("%#o", c.Mode))
	}
	return strings.Join(words, " ")
}

type result struct {
	Errno unix.Errno
	Text  string // of readlink, getcwd and list
	Ino   uint64
	Mode  uint32
	Links int // 0 for a directory
}

func (r result) String() string {
	switch {
	case r.Errno != 0:
		return unix.ErrnoName(r.Errno)
	case r.Mode != 0:
		return fmt.Sprintf("%s ino=%d links=%d", formatMode(r.Mode), r.Ino, r.Links)
	}
	return strings.TrimSpace("ok " + r.Text)
}

func formatType(mode uint32) string { return string("?pc?d?b?f?l?s???"[mode>>12]) }

func formatMode(mode uint32) string { return fmt.Sprintf("%s%o", formatType(mode), mode&^unix.S_IFMT) }

// An event is a completed call.
type event struct {
	Call       call
	Result     result
	Start, End time.Duration // CLOCK_MONOTONIC

	process int
	mount   int // 0 for all processes in a local directory
	phase   int
	creates inodeID // the identity of the inode, should the call create one

	// raceEnd is when a rename and the calls that have raced it had all returned, or 0 if none has; see isRacedBy.
	raceEnd time.Duration

	hasLostName bool // of an open; see isNameTakenBy
}

// A phase starts when all calls of the previous one have returned and its pause has passed.
type phase struct {
	kind  string
	pause time.Duration
	calls [maxProcesses][]call
}
