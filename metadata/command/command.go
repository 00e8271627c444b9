// Package command holds every change of the replicated metadata as one struct: the same value goes over the wire, into
// the log and through the tests. Package metadata/state applies them.
package command

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/posix"
)

// Command is a change of the metadata.
type Command interface {
	codec.Message
	Kind() Kind
}

// At names a file as openat(2) does: Path is walked from directory Dir, symbolic links included, within the change
// itself. An absolute Path starts at the root. An empty one names the inode Dir, whatever its type.
type At struct {
	Dir  posix.Ino
	Path string
}

// Code implements [codec.Message].
func (a *At) Code(c *codec.Coder) {
	codec.Uint(c, &a.Dir)
	c.String(&a.Path)
}

// Header says who asks for a change and which of his changes it is. A client numbers its changes in a session from 1; one
// that is sent again, because its answer was lost, gets the first one's result.
type Header struct {
	Session uint64 // as SessionOpen's result gave it; 0 = no session, the change may act twice when repeated
	Seq     uint64 // of this change
	Acked   uint64 // every result up to this Seq has reached the client, so it may be forgotten
	Cred    posix.Cred
}

// Code implements [codec.Message].
func (h *Header) Code(c *codec.Coder) {
	codec.Uint(c, &h.Session)
	codec.Uint(c, &h.Seq)
	codec.Uint(c, &h.Acked)
	h.Cred.Code(c)
}

// Entry is a command with its header, as a client sends it and the log keeps it. Now is stamped by the leader, so that
// all replicas agree; what a client writes there is ignored.
type Entry struct {
	Header
	Now posix.Time
	Cmd Command
}

// Code implements [codec.Message].
func (e *Entry) Code(c *codec.Coder) {
	e.Header.Code(c)
	codec.Int(c, &e.Now)
	var k Kind
	if !c.Decoding() {
		k = e.Cmd.Kind()
	}
	codec.Uint(c, &k)
	if c.Decoding() {
		if e.Cmd = New(k); e.Cmd == nil {
			c.Fail("unknown command %d", k)
			return
		}
	}
	e.Cmd.Code(c)
}

// Result is what a command came to. Fields that do not belong to the command are zero.
type Result struct {
	Errno   syscall.Errno    // 0 = done
	Attr    posix.Attr       // of the inode made, opened or changed
	Layout  placement.Layout // of a regular file
	Created bool             // Create made the file
	Session uint64           // SessionOpen
	Offset  int64            // Reserve: where the appended bytes go. From the leader to who opens a file: 1 if that has capabilities
	Target  placement.TargetID
	// Trim says that data beyond a truncation is still to be removed from the file's chunks: the state's Trims tell where it
	// begins. The leader removes it, and logs Trimmed, before the client is answered.
	Trim bool
}

// Code implements [codec.Message].
func (r *Result) Code(c *codec.Coder) {
	codec.Uint(c, &r.Errno)
	r.Attr.Code(c)
	r.Layout.Code(c)
	c.Bool(&r.Created)
	codec.Uint(c, &r.Session)
	codec.Int(c, &r.Offset)
	codec.Uint(c, &r.Target)
	c.Bool(&r.Trim)
}

// Create is open(2) with O_CREAT, or mknod(2): it makes a regular file, fifo, socket or device node, or opens the regular
// file that is there. With Exclusive and neither Read nor Write it is mknod(2).
type Create struct {
	At        At
	Mode      posix.Mode // type and permissions, before the umask
	Umask     posix.Mode
	Rdev      uint32
	Exclusive bool             // O_EXCL
	NoFollow  bool             // O_NOFOLLOW
	Truncate  bool             // O_TRUNC
	Read      bool             // what the file is opened for, when it exists: permissions are checked
	Write     bool             // registers the session as a writer until Close
	Append    bool             // O_APPEND: with Write, all writes will be reserved
	Nameless  bool             // O_TMPFILE: At is the directory's, and Link can give the file its first name unless it is Exclusive
	Layout    placement.Layout // zero fields: the directory's, then the cluster's
}

// Mkdir makes a directory.
type Mkdir struct {
	At    At
	Mode  posix.Mode
	Umask posix.Mode
}

// Symlink makes a symbolic link.
type Symlink struct {
	At     At
	Target string
}

// Link makes a hard link.
type Link struct {
	Old, New At
	Follow   bool // AT_SYMLINK_FOLLOW
}

// Unlink removes a name; Dir asks for a directory (rmdir), otherwise anything else.
type Unlink struct {
	At  At
	Dir bool
}

// Flags of Rename, as in renameat2(2).
const (
	RenameNoReplace = 1
	RenameExchange  = 2
)

// Rename moves a name.
type Rename struct {
	Old, New At
	Flags    uint32
}

// Bits of SetAttr.Mask.
const (
	SetMode = 1 << iota
	SetUID
	SetGID
	SetSize
	SetAtime
	SetMtime
	SetAtimeNow // the leader's time; permission as for writing
	SetMtimeNow
	SetKill   // the data was written: clear setuid and setgid as write(2) does
	SetLayout // of the files that will be made in a directory; zero fields: the cluster's
	SetBelow  // sets nothing: Size is held against the quotas, also that of Below
)

// SetAttr changes attributes: chmod, chown, truncate, utimensat. An empty Mask changes nothing.
type SetAttr struct {
	At           At
	NoFollow     bool
	Mask         uint32
	Mode         posix.Mode
	UID, GID     uint32 // posix.Keep leaves it as it is
	Size         int64
	Atime, Mtime posix.Time
	Layout       placement.Layout
	// Handle says that the change comes through an open file. A writer's may change the size and clear setuid without
	// further permission; a reader's may set Atime to now, as read(2) does.
	Handle bool
	End    int64  // with Handle and Size: offset behind the last byte that the session has written to the file so far
	Below  string // the directory of the root against whose quota Size counts, as a path: an inode does not know where it lies
}

// SetXattr sets an extended attribute; Flags are XATTR_CREATE and XATTR_REPLACE.
type SetXattr struct {
	At       At
	NoFollow bool
	Name     string
	Value    []byte
	Flags    uint32
}

// RemoveXattr removes an extended attribute.
type RemoveXattr struct {
	At       At
	NoFollow bool
	Name     string
}

// OpenWrite opens an existing regular file for writing and registers the session as a writer until Close.
type OpenWrite struct {
	At       At
	NoFollow bool
	Read     bool
	Truncate bool
	Append   bool // O_APPEND: all writes will be reserved
	Held     bool // the session has the file open for reading, so that it is there also without a name
}

// Written tells what a writer did to a file.
type Written struct {
	Ino    posix.Ino
	End    int64      // offset behind its last byte written, 0 = it wrote nothing
	Blocks int64      // 512-byte units it allocated; -1 = not known, the targets are to be asked
	Mtime  posix.Time // of its last write, 0 = none
	Close  bool       // one of the session's writing handles is gone
	// Version is the inode's as the client knew it when it last wrote: it tells whether a truncation or an utimensat came
	// before that write or after. A client that truncates a file itself lowers End to the new size. 0 = not known.
	Version uint64
}

// Report settles sizes and times of files written, and ends writing handles. Clients send many at a time, some moments
// after close(2) has returned: until then the inode says Writing, and the truth is asked from the targets.
//
// Without a session it is the leader's, who asked the targets about files whose writers cannot tell. Then Blocks counts all
// of the file, and a file whose Version is another one by now is left alone, to be asked about again.
type Report struct{ Files []Written }

// Access tells when an inode was last read.
type Access struct {
	Ino  posix.Ino
	Time posix.Time
}

// Accessed sets the atimes of what a client has read, as far as [posix.Attr.Read] lets it. Nobody is told: attributes keep their version.
type Accessed struct{ Files []Access }

// Reserve takes Bytes at the end of a file for one O_APPEND write.
type Reserve struct {
	Ino   posix.Ino
	Bytes int64
	// End is where the file's data ends on the targets. The leader stamps it when not all writers only append.
	End int64
}

// Claim asks for a directory to be the session's alone: others who come near it wait until the session has given it up. The result has the
// layout of new files, and in Offset the first of some inode numbers that the session may give to them.
type Claim struct{ Dir posix.Ino }

// ClaimInos is how many inode numbers a session gets with a claim.
const ClaimInos = 1 << 14

// Disclaim ends a session's claim.
type Disclaim struct {
	Dir     posix.Ino
	Session uint64
}

// NewFile is an empty regular file to be made.
type NewFile struct {
	Name  string
	Ino   posix.Ino // from a Claim; 0 = the next one
	Mode  posix.Mode
	Umask posix.Mode
	Write bool // registers the session as a writer until Close
	// Done tells what the session wrote, with Write, if it has closed the file already.
	Done Written
	// Time is when a client that has the directory for itself has shown the file to its programs; 0 = now.
	Time posix.Time
}

// CreateMany makes files that must not exist, in one directory. It stops before one that cannot be made, and Offset tells how many were.
// When that is the first, the result is its error.
type CreateMany struct {
	Dir    posix.Ino
	Layout placement.Layout // zero fields mean the directory's
	Files  []NewFile
}

// Files returns what a client's command finds by its name or number, for others to be kept away.
func Files(cmd Command) []At {
	switch m := cmd.(type) {
	case *Create:
		return []At{m.At}
	case *Mkdir:
		return []At{m.At}
	case *Symlink:
		return []At{m.At}
	case *Link:
		return []At{m.Old, m.New}
	case *Unlink:
		return []At{m.At}
	case *Rename:
		return []At{m.Old, m.New}
	case *SetAttr:
		return []At{m.At}
	case *SetXattr:
		return []At{m.At}
	case *RemoveXattr:
		return []At{m.At}
	case *OpenWrite:
		return []At{m.At}
	case *Claim:
		return []At{{Dir: m.Dir}}
	case *CreateMany:
		return []At{{Dir: m.Dir}}
	}
	return nil
}

// Swept tells that chunks are gone which ended sessions had written to inodes that they did not come to make. First is the first of the
// numbers they had got for them with one Claim.
type Swept struct{ First posix.Ino }

// SessionOpen begins a session; its Result carries the number.
type SessionOpen struct{ Client string }

// SessionEnd ends sessions: their handles, locks and reservations go. Their unsettled files stay Writing until Settled.
type SessionEnd struct{ Sessions []uint64 }

// Trimmed tells that a truncated file's data beyond Size is gone from all targets.
type Trimmed struct {
	Ino  posix.Ino
	Size int64
}

// Collected tells that deleted inodes can be forgotten: nobody has them open, and their chunks are gone from all targets.
type Collected struct{ Inos []posix.Ino }

// Join adds a node to the cluster map with its storage directories, or changes its addresses, or tells that it has started again.
// Targets of the node that are not among the directories are down.
type Join struct {
	Node placement.Node
	Dirs []placement.Directory
	// Gone has the targets that are down besides. A node that has started again may have a change that others lack: it syncs
	// from those that went on, or, when there are none, they will sync from it.
	Gone []placement.TargetID
}

// JoinNode is the Join of a node with a single directory, as older logs have it; its Result carries the target.
type JoinNode struct {
	Node  placement.Node
	Bytes int64 // capacity of its target
	Gone  []placement.TargetID
}

// Duty names a chain, as of the map in which it last changed.
type Duty struct {
	Pool, Group int
	Epoch       placement.Epoch
}

// Synced tells that a target holds all that its chains do, so that it may serve; or, with Again, that it does not and has to
// sync while others serve.
type Synced struct {
	Target placement.TargetID
	Chains []Duty
	Again  bool
}

// SetTargets changes the state of targets.
type SetTargets struct {
	Targets []placement.TargetID
	State   placement.TargetState
	Force   bool // Out: also where nobody else has a copy
}

// DropTargets forgets targets. It is EBUSY while one of them belongs to a chain.
type DropTargets struct{ Targets []placement.TargetID }

// RemoveNode takes a node out of the cluster map. EBUSY while a chain has one of its targets.
type RemoveNode struct{ Node placement.NodeID }

// What a Lock asks for.
const (
	Unlock uint8 = iota
	ReadLock
	WriteLock
)

// Lock takes, changes or releases a lock on a range of a file, as flock(2) or fcntl(2) does. EBUSY says that another owner has
// one in the way.
type Lock struct {
	Ino        posix.Ino
	Type       uint8
	Flock      bool   // flock(2)'s locks and fcntl(2)'s do not see each other
	Start, End int64  // the first and the last byte; posix.FileSizeMax is the end of every file
	Owner      uint64 // as the client's kernel numbers those who lock
	PID        uint32 // for those who ask who is in the way
}

// Kind numbers a command on disk and on the wire: never change one, never use one again.
type Kind uint8

// The kinds.
const (
	KindCreate      Kind = 1
	KindMkdir       Kind = 2
	KindSymlink     Kind = 3
	KindLink        Kind = 4
	KindUnlink      Kind = 5
	KindRename      Kind = 6
	KindSetAttr     Kind = 7
	KindSetXattr    Kind = 8
	KindRemoveXattr Kind = 9
	KindOpenWrite   Kind = 10
	KindReport      Kind = 11
	KindReserve     Kind = 12
	KindSessionOpen Kind = 13
	KindSessionEnd  Kind = 14
	KindTrimmed     Kind = 15
	KindCollected   Kind = 16
	KindJoinNode    Kind = 17
	KindSetTargets  Kind = 18
	KindSynced      Kind = 19
	KindMend        Kind = 24
	KindRemoveNode  Kind = 20
	KindLock        Kind = 21
	KindJoin        Kind = 22
	KindDropTargets Kind = 23
	KindAccessed    Kind = 25
	KindClaim       Kind = 26
	KindDisclaim    Kind = 27
	KindCreateMany  Kind = 28
	KindSwept       Kind = 29
)

type kindInfo struct {
	name   string
	make   func() Command
	client bool // clients may send it
}

var kinds = [...]kindInfo{
	KindCreate:      {"create", func() Command { return new(Create) }, true},
	KindMkdir:       {"mkdir", func() Command { return new(Mkdir) }, true},
	KindSymlink:     {"symlink", func() Command { return new(Symlink) }, true},
	KindLink:        {"link", func() Command { return new(Link) }, true},
	KindUnlink:      {"unlink", func() Command { return new(Unlink) }, true},
	KindRename:      {"rename", func() Command { return new(Rename) }, true},
	KindSetAttr:     {"setattr", func() Command { return new(SetAttr) }, true},
	KindSetXattr:    {"setxattr", func() Command { return new(SetXattr) }, true},
	KindRemoveXattr: {"removexattr", func() Command { return new(RemoveXattr) }, true},
	KindOpenWrite:   {"openwrite", func() Command { return new(OpenWrite) }, true},
	KindReport:      {"report", func() Command { return new(Report) }, true},
	KindReserve:     {"reserve", func() Command { return new(Reserve) }, true},
	KindSessionOpen: {"sessionopen", func() Command { return new(SessionOpen) }, true},
	KindSessionEnd:  {"sessionend", func() Command { return new(SessionEnd) }, true},
	KindTrimmed:     {"trimmed", func() Command { return new(Trimmed) }, false},
	KindCollected:   {"collected", func() Command { return new(Collected) }, false},
	KindJoinNode:    {"joinnode", func() Command { return new(JoinNode) }, false},
	KindSetTargets:  {"settargets", func() Command { return new(SetTargets) }, false},
	KindSynced:      {"synced", func() Command { return new(Synced) }, false},
	KindMend:        {"mend", func() Command { return new(Mend) }, false},
	KindRemoveNode:  {"removenode", func() Command { return new(RemoveNode) }, false},
	KindLock:        {"lock", func() Command { return new(Lock) }, true},
	KindJoin:        {"join", func() Command { return new(Join) }, false},
	KindDropTargets: {"droptargets", func() Command { return new(DropTargets) }, false},
	KindAccessed:    {"accessed", func() Command { return new(Accessed) }, true},
	KindClaim:       {"claim", func() Command { return new(Claim) }, true},
	KindDisclaim:    {"disclaim", func() Command { return new(Disclaim) }, false},
	KindCreateMany:  {"createmany", func() Command { return new(CreateMany) }, true},
	KindSwept:       {"swept", func() Command { return new(Swept) }, false},
}

// New returns an empty command of kind k, or nil when there is no such kind.
func New(k Kind) Command {
	if int(k) >= len(kinds) || kinds[k].make == nil {
		return nil
	}
	return kinds[k].make()
}

// String returns the kind's name, as metrics show it.
func (k Kind) String() string {
	if int(k) >= len(kinds) || kinds[k].make == nil {
		return "unknown"
	}
	return kinds[k].name
}

// Kinds calls fn for every kind; client says whether clients may send it.
func Kinds(fn func(k Kind, client bool)) {
	for k, info := range kinds {
		if info.make != nil {
			fn(Kind(k), info.client)
		}
	}
}
