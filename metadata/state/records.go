package state

import (
	"slices"

	"github.com/tidwall/btree"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

func newTree[T any](less func(a, b T) bool) *btree.BTreeG[T] {
	return btree.NewBTreeGOptions(less, btree.Options{Degree: 64, NoLocks: true})
}

// listWhile returns the records from pivot on, up to the first that does not match.
func listWhile[T any](t *btree.BTreeG[T], pivot T, match func(T) bool) (found []T) {
	t.Ascend(pivot, func(v T) bool {
		if !match(v) {
			return false
		}
		found = append(found, v)
		return true
	})
	return found
}

// dentry is a directory entry. ".." is stored as a dentry; "." is not.
type dentry struct {
	dir        posix.Ino
	name       string
	inoAndType uint64 // inode number, with the file type in the top 4 bits
}

const typeShift = 60 - 12 // moves S_IFMT from its position in a mode to the top 4 bits

func newDentry(dir posix.Ino, name string, n *inode) dentry {
	return dentry{dir, name, uint64(n.Mode.Type())<<typeShift | uint64(n.Ino)}
}

func (d dentry) ino() posix.Ino { return posix.Ino(d.inoAndType & (1<<60 - 1)) }

func (d dentry) mode() posix.Mode { return posix.Mode(d.inoAndType >> typeShift).Type() }

func dentryLess(a, b dentry) bool { return a.dir < b.dir || a.dir == b.dir && a.name < b.name }

// symlink holds the target of a symbolic link.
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
	ino          posix.Ino
	session      uint64
	handles      uint32
	grant        command.Grant
	mtimeVersion uint64 // version of the last explicit mtime change while open, or 0
	// mtimeAsOf is the file's ctime when the delegation began or the mtime was last set or reported.
	// The ctime itself cannot date the mtime, since a rename or chmod advances it too.
	mtimeAsOf posix.Time
	lost      lostGrant

	// reserved is the ID of a delegation that was returned within a split append, or 0. It is 0 while there is a grant.
	reserved uint64
}

func writerLess(a, b writer) bool { return a.ino < b.ino || a.ino == b.ino && a.session < b.session }

// session is the replicated state of a client session.
type session struct {
	id     uint64
	client string
	host   placement.HostID
	owner  string // see [command.SessionOpen]
	mount  bool   // see [command.RegisterMount]
	acked  uint64 // results up to this sequence number have been evicted
	cached int    // number of cached results

	// revokedAt is the version at which a directory delegation was first taken from the session by force. It is 0
	// again once the session has returned such a delegation. See applier.isUntouched.
	revokedAt uint64
	// lateWrites are the last versions since revokedAt at which the session has changed the data of files. Frozen
	// states share the slice.
	lateWrites []uint64
}

// maxLateWrites bounds session.lateWrites. A mount comes back with at most two batches of 4,096 operations, which take
// far fewer commands unless their names are very long. Beyond the limit, late operations may be refused needlessly.
const maxLateWrites = 64

// recordWrite notes that the session has changed the data of a file at the given version.
func (s *session) recordWrite(version uint64) {
	if s.revokedAt == 0 || slices.Contains(s.lateWrites, version) {
		return
	}
	kept := s.lateWrites[max(len(s.lateWrites)+1-maxLateWrites, 0):]
	s.lateWrites = append(slices.Clip(kept), version)
}

// cachedResult is a command's result, retained for retries until the client acknowledges it.
type cachedResult struct {
	session, seq uint64
	result       *command.Result // immutable
}

func cachedResultLess(a, b cachedResult) bool {
	return a.session < b.session || a.session == b.session && a.seq < b.seq
}
