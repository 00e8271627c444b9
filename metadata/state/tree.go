package state

import (
	"github.com/tidwall/btree"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

func newTree[T any](less func(a, b T) bool) *btree.BTreeG[T] {
	return btree.NewBTreeGOptions(less, btree.Options{Degree: 64, NoLocks: true})
}

// dentry is a name in a directory. Each directory has one called "..".
type dentry struct {
	dir  posix.Ino
	name string
	to   uint64 // the inode's number, and its file type in the topmost 4 bits
}

const typeShift = 60 - 12 // from S_IFMT's place in a mode to a dentry's

func dentryOf(dir posix.Ino, name string, n *inode) dentry {
	return dentry{dir, name, uint64(n.Mode.Type())<<typeShift | uint64(n.Ino)}
}

func (d dentry) ino() posix.Ino { return posix.Ino(d.to & (1<<60 - 1)) }

func (d dentry) mode() posix.Mode { return posix.Mode(d.to >> typeShift).Type() }

func dentryLess(a, b dentry) bool { return a.dir < b.dir || a.dir == b.dir && a.name < b.name }

// symlink is what a symbolic link says.
type symlink struct {
	ino    posix.Ino
	target string
}

// xattr is an extended attribute of an inode.
type xattr struct {
	ino   posix.Ino
	name  string
	value []byte
}

func xattrLess(a, b xattr) bool { return a.ino < b.ino || a.ino == b.ino && a.name < b.name }

// writer is a session that has a file open for writing.
type writer struct {
	ino     posix.Ino
	session uint64
	handles uint32
	plain   bool   // not all handles append only: data may lie beyond the file's size
	cut     uint64 // version of the inode when it was truncated under the writer, 0 = never
	dated   uint64 // the same for an mtime set by utimensat
}

func writerLess(a, b writer) bool { return a.ino < b.ino || a.ino == b.ino && a.session < b.session }

// session is a client's life.
type session struct {
	id     uint64
	client string
	acked  uint64 // results up to this one are forgotten
	kept   int    // results remembered
}

// outcome is the result of a session's change, kept until the client has it.
type outcome struct {
	session, seq uint64
	result       *command.Result // never changed
}

func outcomeLess(a, b outcome) bool {
	return a.session < b.session || a.session == b.session && a.seq < b.seq
}

// trim is a truncation whose data is still to be removed.
type trim struct {
	ino  posix.Ino
	size int64 // everything beyond is to go
}
