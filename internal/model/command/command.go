// Package command defines one struct for each mutation of the replicated metadata. The same
// encoding is used on the wire and in the Raft log. Package metadata/state applies the commands.
package command

import (
	"strings"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Command is a metadata mutation.
type Command interface {
	codec.Message
	Kind() Kind
}

// At identifies a file as openat(2) does. Path is resolved relative to directory Dir, including
// symlinks, atomically with the command. An absolute Path starts at the root. An empty Path refers
// to inode Dir itself, which may be of any type.
type At struct {
	Dir  posix.Ino
	Path string
	Root posix.Ino // if nonzero, the directory that counts as the root, as after chroot(2)
}

// IsName reports whether a is a single, ordinary name in a.Dir.
func (a At) IsName() bool {
	return a.Path != "" && a.Path != "." && a.Path != ".." && !strings.Contains(a.Path, "/")
}

// Code implements [codec.Message].
func (a *At) Code(c *codec.Coder) {
	codec.Uint(c, &a.Dir)
	c.String(&a.Path)
	codec.Uint(c, &a.Root)
}

// Header identifies the caller and makes retries idempotent. A client numbers the commands of a
// session from 1; a command that is retried with the same Seq returns its original result.
type Header struct {
	Session uint64 // from SessionOpen; 0 disables deduplication
	Seq     uint64 // sequence number within the session
	Acked   uint64 // the client has received all results up to this Seq, so they may be evicted
	Cred    posix.Cred
}

// Code implements [codec.Message].
func (h *Header) Code(c *codec.Coder) {
	codec.Uint(c, &h.Session)
	codec.Uint(c, &h.Seq)
	codec.Uint(c, &h.Acked)
	h.Cred.Code(c)
}

// Entry is a command with its header, as sent by a client and stored in the log. The leader sets
// Now, overriding the client's value, so that all replicas use the same timestamp.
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
		e.Cmd = New(k)
		if e.Cmd == nil {
			c.Fail("unknown command %d", k)
			return
		}
	}
	e.Cmd.Code(c)
}

// Result is the outcome of a command. Fields that do not apply to the command are zero.
type Result struct {
	Errno    syscall.Errno    // 0 on success
	Attr     posix.Attr       // of the inode created, opened or modified
	Layout   placement.Layout // of a regular file
	Created  bool             // Create: the file did not exist
	Session  uint64           // SessionOpen: the new session's ID
	FirstIno posix.Ino        // ReserveInos: the start of the range
	Applied  int              // commands with a list: how many files or operations succeeded
	Version  uint64           // lock commands, ReportWrites, TakeSnapshot and Import: the command's metadata version
	Grant    Grant            // a new write delegation, from an open or AcquireWrite
	HasCaps  bool             // with an open or AcquireWrite: the file has capabilities
	// OverQuota, with an open, AcquireWrite or truncation, says that the file's quotas have no room.
	OverQuota bool
	// FencePending indicates that the leader must finish the file's fence before it responds, or defer it.
	FencePending bool
	// LostGrant, if nonzero, refuses an AcquireWrite: a power failure has ended the session's previous
	// delegation, and it must first send a report with this value in Abandon.
	LostGrant uint64
	// Affected holds the inodes that Unlink or Rename has moved or removed, or zeros.
	Affected [2]posix.Ino
}

// Code implements [codec.Message].
func (r *Result) Code(c *codec.Coder) {
	codec.Uint(c, &r.Errno)
	r.Attr.Code(c)
	r.Layout.Code(c)
	c.Bool(&r.Created)
	codec.Uint(c, &r.Session)
	codec.Uint(c, &r.FirstIno)
	codec.Int(c, &r.Applied)
	codec.Uint(c, &r.Version)
	r.Grant.Code(c)
	c.Bits(&r.HasCaps, &r.FencePending, &r.OverQuota)
	codec.Uint(c, &r.LostGrant)
	codec.Uint(c, &r.Affected[0])
	codec.Uint(c, &r.Affected[1])
}

// Create implements open(2) with O_CREAT: it creates a regular file or opens the existing one. For
// other file types, or with Exclusive and neither Read nor Write, it implements mknod(2).
type Create struct {
	At        At
	Mode      posix.Mode // type and permissions, before the umask
	Umask     posix.Mode
	Rdev      uint32
	Exclusive bool             // O_EXCL
	NoFollow  bool             // O_NOFOLLOW
	Truncate  bool             // O_TRUNC
	Read      bool             // requires read permission on an existing file
	Write     bool             // registers the session as a writer until it reports Close
	NoGrant   bool             // the writer of a new file gets no delegation, since it expects not to write
	Tmpfile   bool             // O_TMPFILE: At is the directory; linkable unless Exclusive
	Layout    placement.Layout // zero fields inherit from the directory, then the cluster

	// PreferLocal asks for the file's leading chunks to be stored on the creator's host, as Prefix describes.
	PreferLocal bool
	Prefix      placement.PrefixRequest

	// Gated is set by the leader while it prepares a snapshot. The open then comes without a write delegation.
	Gated bool
}

// Mkdir creates a directory.
type Mkdir struct {
	At    At
	Mode  posix.Mode
	Umask posix.Mode
}

// Symlink creates a symbolic link.
type Symlink struct {
	At     At
	Target string
}

// Link creates a hard link.
type Link struct {
	Old, New At
	Follow   bool // AT_SYMLINK_FOLLOW
}

// Unlink implements unlink(2), or rmdir(2) if Dir is set.
type Unlink struct {
	At  At
	Dir bool

	// ExpectedDir, unless it is 0, is the directory that the caller has found under the name. If that directory now
	// exists under another name, the command fails with [ErrModified] instead of succeeding.
	ExpectedDir posix.Ino
}

// Flags of Rename, as in renameat2(2).
const (
	RenameNoReplace = 1
	RenameExchange  = 2
	RenameWhiteout  = 4 // leave a character device 0:0 at the old name, for overlayfs
)

// Rename implements renameat2(2).
type Rename struct {
	Old, New    At
	Flags       uint32
	ExpectedDir posix.Ino // as in [Unlink], for the name New
}

// Bits of SetAttr.Mask.
const (
	SetMode = 1 << iota
	SetUID
	SetGID
	SetSize
	SetAtime
	SetMtime
	SetAtimeNow // use the leader's clock; write permission suffices
	SetMtimeNow
	SetKillPriv // clear setuid, setgid and capabilities, as write(2) does
	SetLayout   // set a directory's default layout; zero fields inherit the cluster's
	CheckQuota  // change nothing; fail with EDQUOT if the file's quotas do not allow Size
)

// SetAttr implements chmod, chown, truncate and utimensat. Mask selects the fields to apply.
type SetAttr struct {
	At           At
	NoFollow     bool
	Mask         uint32
	Mode         posix.Mode
	UID, GID     uint32 // posix.KeepID leaves the ID unchanged
	Size         int64
	Atime, Mtime posix.Time
	Layout       placement.Layout
	// Handle indicates a change made through an open file. A write handle may truncate and clear
	// privileges without a permission check; a read handle may set atime to now, as read(2) does.
	Handle bool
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

// OpenWrite opens an existing regular file for writing and registers the session as a writer until
// it reports Close.
type OpenWrite struct {
	At       At
	NoFollow bool
	Read     bool
	Truncate bool
	Held     bool // the session has a read handle, so the file is intact even if unlinked
	// Reclaim replaces a handle of an expired session. A restricted client may then open a file that it
	// owns whatever the mode, as it could when it created it.
	Reclaim bool
	Gated   bool // as in [Create]

	// With Truncate, Return is as in [WriteReport], and saves a report before the truncation. All writes under that
	// delegation must have been reported.
	Return uint64
}

// Access records when an inode was last read.
type Access struct {
	Ino  posix.Ino
	Time posix.Time
}

// UpdateAtimes sets access times according to [posix.Attr.UpdateAtime]. It does not change inode
// versions, so it invalidates no caches.
type UpdateAtimes struct {
	Files  []Access
	Strict bool // strictatime instead of relatime
}

// NewFile describes an empty regular file in a [CreateMany] batch.
type NewFile struct {
	Name  string
	Mode  posix.Mode
	Umask posix.Mode
}

// CreateMany exclusively creates files in one directory. It stops at the first failure and returns
// the number of files created in Result.Applied. Result.Errno is set only if the first file fails.
type CreateMany struct {
	Dir    posix.Ino
	Layout placement.Layout // zero fields inherit from the directory
	Files  []NewFile
}

// Paths returns the paths that a command resolves, or nil if there are none. They determine the delegations that it
// waits for, the cached names that it affects, and the directories that a mount takes the kernel to have locked.
// The first path selects the account that is charged. The slice is new, and the caller may modify it.
func Paths(cmd Command) []At {
	// A command that is missing here would not wait for a mount's delegation, and so could overtake operations
	// which that mount has acknowledged but not yet committed. Commands on open files, locks and the cluster
	// resolve no names. DelegateMany skips the directories for which it would have to wait.
	//
	// Three more refer to inodes, but need not wait. SetQuota concerns a whole tree, whose delegations the leader
	// recalls after the commit, when no new ones can be granted. TrackTree only starts a counter, which operations
	// that are committed later still update. UpdateAtimes deliberately disturbs no caches. Nor do the
	// commands wait that release, redirect or fetch a file, since no queued operation depends on where its data is.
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
	case *Replace:
		return []At{m.At}
	case *SetAttr:
		return []At{m.At}
	case *SetXattr:
		return []At{m.At}
	case *RemoveXattr:
		return []At{m.At}
	case *OpenWrite:
		return []At{m.At}
	case *Delegate:
		return []At{{Dir: m.Dir}}
	case *CreateMany:
		return []At{{Dir: m.Dir}}
	case *Import:
		return []At{{Dir: m.Dir}}
	case *Batch:
		return m.listChangedDirs()
	}
	return nil
}

// SessionOpen starts a session and returns its ID in Result.Session.
type SessionOpen struct {
	Client string
	Host   placement.HostID // where its local-first files go
	Owner  string           // the restricted credential that may use it; set by the leader
}

// RegisterMount declares that the session may cache under capabilities from now until it ends. Capabilities are not
// replicated, so this is how a new leader knows that it must wait for the leases that its predecessor has granted.
type RegisterMount struct{}

// SessionEnd ends sessions and releases their write handles, locks and delegations. Files that they
// held write delegations on are fenced. Unless a session ends itself, its locks can be reclaimed.
type SessionEnd struct {
	Sessions []uint64
	// ReleaseInos says that a session that ends itself has committed all its async creates. The rest of
	// its reserved inode numbers then have no chunks to collect.
	ReleaseInos bool
}

// PurgeInodes completes the garbage collection of orphans that are no longer open and whose chunks
// have been deleted from all targets.
type PurgeInodes struct {
	Inos []posix.Ino
	// Emptied are orphans that remain only for their chunks on targets that are down. They stop counting
	// against their owners' quotas.
	Emptied []posix.Ino
}

// Join adds nodes and their targets to the cluster map, or records restarts or new addresses.
type Join struct {
	Nodes []JoiningNode // each at most once
	// Down lists additional targets to mark down. A restarted node may hold writes that its peers
	// lack, so it resyncs from the replicas that stayed online. If there are none, the others
	// resync from it.
	Down []placement.TargetID
	// Plan holds the goals for the resulting targets. The command fails with ESTALE if another plan has
	// been installed since it was computed.
	Plan placement.Plan
}

// JoiningNode is a node of a [Join]. Its existing targets that are missing from Dirs are marked down.
type JoiningNode struct {
	Node placement.Node
	Dirs []placement.Directory
}

// ChainRef identifies a chain and the epoch of its last change. If the group has split since, it
// refers to the part that kept the number; the other parts are reported again.
type ChainRef struct {
	Pool, Group int
	Epoch       placement.Epoch
}

// Synced applies reports about the members of chains, in one change of the cluster map.
type Synced struct {
	Reports []SyncReport
}

// SyncReport records that Target has finished resyncing Chains and may serve them. With Stale set, it
// instead demotes Target to syncing, in the chains that have another serving replica. With Leaving
// set, it records that Target knows that it no longer serves Chains, and drops it from those that it is leaving.
type SyncReport struct {
	Target  placement.TargetID
	Chains  []ChainRef
	Stale   bool
	Leaving bool
}

// SetTargets changes the state of targets. An empty list only installs the plan.
type SetTargets struct {
	Targets []placement.TargetID
	State   placement.TargetState
	Force   bool           // with Out: also remove sole replicas, accepting data loss
	Plan    placement.Plan // as in [Join]
}

// SetFillLevels marks the given targets as nearly full or as crowded, and all others as not.
type SetFillLevels struct{ NearFull, Crowded []placement.TargetID }

// SetStores replaces the list of metrics stores. It fails with ESTALE unless the current list has
// the version After.
type SetStores struct {
	After  uint64
	Stores placement.Stores
}

// DropTargets removes targets from the cluster map. It fails with EBUSY if a chain uses one of
// them.
type DropTargets struct{ Targets []placement.TargetID }

// RemoveNode removes a node and its targets from the cluster map. It fails with EBUSY if a chain
// uses one of the targets.
type RemoveNode struct{ Node placement.NodeID }

// Values of Lock.Type.
const (
	Unlock uint8 = iota
	ReadLock
	WriteLock
)

// Lock acquires, converts or releases a byte-range lock, as flock(2) or fcntl(2) does. It never
// blocks: it fails with EBUSY if another owner holds a conflicting lock.
type Lock struct {
	Ino        posix.Ino
	Type       uint8
	Flock      bool   // flock(2) and fcntl(2) locks never conflict with each other
	Start, End int64  // inclusive; End is posix.FileSizeMax for "to end of file"
	Owner      uint64 // lock owner ID assigned by the client's kernel
	PID        uint32 // reported by F_GETLK
}

// DelegateLocks requests the right to grant a file's locks of one class without the leader. To other sessions the
// delegation is like a lock of the whole file, since its holder may have granted any range. It replaces the session's
// own locks of that class, and conflicts with none of its later ones. It fails with EBUSY if it would conflict.
// See docs/decisions/0041-lock-delegations.md.
type DelegateLocks struct {
	Ino   posix.Ino
	Flock bool
	Type  uint8 // the strongest lock that the holder may grant: ReadLock or WriteLock
}

// ReturnLocks ends the session's lock delegation, if it has one. The session must first send a [Lock] for each lock
// that it has granted and that is still held.
type ReturnLocks struct {
	Ino   posix.Ino
	Flock bool
}

// ErrLockDelegated refuses a [Lock] that conflicts with a delegation. A client gets it only once that has been
// returned, and must then send a new command.
const ErrLockDelegated = syscall.EINPROGRESS

// ReclaimLocks moves the locks that an owner held on a file from an expired session to the command's
// session. It fails with ENOLCK if there are none, as after a conflicting lock has been granted.
type ReclaimLocks struct {
	Ino      posix.Ino
	Flock    bool
	Owner    uint64
	Sessions []uint64 // several if the outcome of an earlier reclaim is unknown
	// Delegation reclaims the lock delegation instead of an owner's locks. Owner must be 0.
	Delegation bool
}

// Kind identifies a command type on disk and on the wire. Values must never be changed or reused.
type Kind uint8

// Command kinds. 12 and 17 are retired.
const (
	KindCreate             Kind = 1
	KindMkdir              Kind = 2
	KindSymlink            Kind = 3
	KindLink               Kind = 4
	KindUnlink             Kind = 5
	KindRename             Kind = 6
	KindSetAttr            Kind = 7
	KindSetXattr           Kind = 8
	KindRemoveXattr        Kind = 9
	KindOpenWrite          Kind = 10
	KindReportWrites       Kind = 11
	KindAcquireWrite       Kind = 30
	KindRevokeWrites       Kind = 31
	KindSetBlocks          Kind = 32
	KindSessionOpen        Kind = 13
	KindSessionEnd         Kind = 14
	KindFinishFence        Kind = 15
	KindPurgeInodes        Kind = 16
	KindSetTargets         Kind = 18
	KindSynced             Kind = 19
	KindRepair             Kind = 24
	KindRemoveNode         Kind = 20
	KindLock               Kind = 21
	KindReclaimLocks       Kind = 35
	KindJoin               Kind = 22
	KindDropTargets        Kind = 23
	KindSetFillLevels      Kind = 36
	KindUpdateAtimes       Kind = 25
	KindDelegate           Kind = 26
	KindRevokeDelegation   Kind = 27
	KindCreateMany         Kind = 28
	KindReleaseInoRange    Kind = 29
	KindClearLoss          Kind = 33
	KindAcceptLoss         Kind = 34
	KindRecordLoss         Kind = 38
	KindMarkDurable        Kind = 40
	KindBatch              Kind = 41
	KindReserveInos        Kind = 42
	KindReturnDelegation   Kind = 43
	KindReplace            Kind = 44
	KindRevokeCertificate  Kind = 46
	KindSetStores          Kind = 47
	KindRegisterMount      Kind = 48
	KindDelegateLocks      Kind = 49
	KindReturnLocks        Kind = 50
	KindSetQuota           Kind = 56
	KindTrackTree          Kind = 57
	KindCorrectUsage       Kind = 58
	KindTakeSnapshot       Kind = 60
	KindNarrowSnapshot     Kind = 61
	KindReleaseSnapshot    Kind = 62
	KindBreakSnapshot      Kind = 63
	KindEndSnapshot        Kind = 64
	KindUpdateDirtyMarkers Kind = 65
	KindImport             Kind = 66
	KindRelease            Kind = 67
	KindRedirect           Kind = 68
	KindBeginFetch         Kind = 69
	KindEndFetch           Kind = 70
	KindLockSource         Kind = 71
	KindImportDir          Kind = 72
	KindDelegateMany       Kind = 73
)

type kindInfo struct {
	name   string
	make   func() Command
	client bool // clients may send it
}

var kinds = [...]kindInfo{
	KindCreate:             {"create", func() Command { return new(Create) }, true},
	KindMkdir:              {"mkdir", func() Command { return new(Mkdir) }, true},
	KindSymlink:            {"symlink", func() Command { return new(Symlink) }, true},
	KindLink:               {"link", func() Command { return new(Link) }, true},
	KindUnlink:             {"unlink", func() Command { return new(Unlink) }, true},
	KindRename:             {"rename", func() Command { return new(Rename) }, true},
	KindSetAttr:            {"setattr", func() Command { return new(SetAttr) }, true},
	KindSetXattr:           {"setxattr", func() Command { return new(SetXattr) }, true},
	KindRemoveXattr:        {"removexattr", func() Command { return new(RemoveXattr) }, true},
	KindOpenWrite:          {"openwrite", func() Command { return new(OpenWrite) }, true},
	KindReportWrites:       {"report", func() Command { return new(ReportWrites) }, true},
	KindAcquireWrite:       {"acquirewrite", func() Command { return new(AcquireWrite) }, true},
	KindRevokeWrites:       {"revokewrites", func() Command { return new(RevokeWrites) }, false},
	KindSetQuota:           {"setquota", func() Command { return new(SetQuota) }, false},
	KindTrackTree:          {"tracktree", func() Command { return new(TrackTree) }, false},
	KindCorrectUsage:       {"correctusage", func() Command { return new(CorrectUsage) }, false},
	KindSetBlocks:          {"setblocks", func() Command { return new(SetBlocks) }, false},
	KindFinishFence:        {"finishfence", func() Command { return new(FinishFence) }, false},
	KindSessionOpen:        {"sessionopen", func() Command { return new(SessionOpen) }, true},
	KindSessionEnd:         {"sessionend", func() Command { return new(SessionEnd) }, true},
	KindPurgeInodes:        {"purgeinodes", func() Command { return new(PurgeInodes) }, false},
	KindSetTargets:         {"settargets", func() Command { return new(SetTargets) }, false},
	KindSynced:             {"synced", func() Command { return new(Synced) }, false},
	KindRepair:             {"repair", func() Command { return new(Repair) }, false},
	KindRecordLoss:         {"recordloss", func() Command { return new(RecordLoss) }, false},
	KindClearLoss:          {"clearloss", func() Command { return new(ClearLoss) }, false},
	KindAcceptLoss:         {"acceptloss", func() Command { return new(AcceptLoss) }, false},
	KindMarkDurable:        {"markdurable", func() Command { return new(MarkDurable) }, false},
	KindRemoveNode:         {"removenode", func() Command { return new(RemoveNode) }, false},
	KindLock:               {"lock", func() Command { return new(Lock) }, true},
	KindReclaimLocks:       {"reclaimlocks", func() Command { return new(ReclaimLocks) }, true},
	KindDelegateLocks:      {"delegatelocks", func() Command { return new(DelegateLocks) }, true},
	KindReturnLocks:        {"returnlocks", func() Command { return new(ReturnLocks) }, true},
	KindRegisterMount:      {"registermount", func() Command { return new(RegisterMount) }, true},
	KindJoin:               {"join", func() Command { return new(Join) }, false},
	KindDropTargets:        {"droptargets", func() Command { return new(DropTargets) }, false},
	KindSetFillLevels:      {"setfilllevels", func() Command { return new(SetFillLevels) }, false},
	KindUpdateAtimes:       {"updateatimes", func() Command { return new(UpdateAtimes) }, true},
	KindDelegate:           {"delegate", func() Command { return new(Delegate) }, true},
	KindRevokeDelegation:   {"revokedelegation", func() Command { return new(RevokeDelegation) }, false},
	KindDelegateMany:       {"delegatemany", func() Command { return new(DelegateMany) }, true},
	KindBatch:              {"batch", func() Command { return new(Batch) }, true},
	KindReserveInos:        {"reserveinos", func() Command { return new(ReserveInos) }, true},
	KindReturnDelegation:   {"returndelegation", func() Command { return new(ReturnDelegation) }, false},
	KindCreateMany:         {"createmany", func() Command { return new(CreateMany) }, true},
	KindReleaseInoRange:    {"releaseinorange", func() Command { return new(ReleaseInoRange) }, false},
	KindReplace:            {"replace", func() Command { return new(Replace) }, true},
	KindRevokeCertificate:  {"revokecertificate", func() Command { return new(RevokeCertificate) }, false},
	KindSetStores:          {"setstores", func() Command { return new(SetStores) }, false},
	KindTakeSnapshot:       {"takesnapshot", func() Command { return new(TakeSnapshot) }, false},
	KindNarrowSnapshot:     {"narrowsnapshot", func() Command { return new(NarrowSnapshot) }, false},
	KindReleaseSnapshot:    {"releasesnapshot", func() Command { return new(ReleaseSnapshot) }, false},
	KindBreakSnapshot:      {"breaksnapshot", func() Command { return new(BreakSnapshot) }, false},
	KindEndSnapshot:        {"endsnapshot", func() Command { return new(EndSnapshot) }, false},
	KindUpdateDirtyMarkers: {"updatedirtymarkers", func() Command { return new(UpdateDirtyMarkers) }, false},
	KindImport:             {"import", func() Command { return new(Import) }, true},
	KindRelease:            {"release", func() Command { return new(Release) }, true},
	KindRedirect:           {"redirect", func() Command { return new(Redirect) }, true},
	KindBeginFetch:         {"beginfetch", func() Command { return new(BeginFetch) }, true},
	KindEndFetch:           {"endfetch", func() Command { return new(EndFetch) }, true},
	KindLockSource:         {"locksource", func() Command { return new(LockSource) }, true},
	KindImportDir:          {"importdir", func() Command { return new(ImportDir) }, false},
}

// New returns a zero command of kind k, or nil if k is unknown.
func New(k Kind) Command {
	if int(k) >= len(kinds) || kinds[k].make == nil {
		return nil
	}
	return kinds[k].make()
}

// String returns the kind's name, which is used as a metric label.
func (k Kind) String() string {
	if int(k) >= len(kinds) || kinds[k].make == nil {
		return "unknown"
	}
	return kinds[k].name
}

// Kinds calls fn for every kind; client indicates whether clients may send it.
func Kinds(fn func(k Kind, client bool)) {
	for k, info := range kinds {
		if info.make != nil {
			fn(Kind(k), info.client)
		}
	}
}
