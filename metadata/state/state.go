package state

import (
	"sync"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
)

// State is the replicated metadata. Commands must be applied from a single goroutine; the query
// methods are safe for concurrent use.
type State struct {
	mu            sync.RWMutex
	hidden        hiddenTables             // guarded by mu
	modifications []Modification           // made by the last command
	layouts       *placement.LayoutChooser // cached by placeFile until the cluster map changes
}

// Modification identifies an inode, and optionally one of its dentries, that a command has changed.
// It drives the revocation of capabilities.
type Modification struct {
	Ino   posix.Ino
	Name  string    // entry of directory Ino; empty if only attributes changed
	Child posix.Ino // the inode that Name led to before, or 0 if the name is new

	Version  uint64    // of the command
	Previous uint64    // version that the inode had; 0 if it is new
	Parent   posix.Ino // see [posix.Attr]
	Holder   uint64    // session whose directory delegation covers the inode, or 0
	Dir      bool      // the inode is a directory
	Auth     bool      // mode, owner, links or extended attributes may have changed
	Moved    bool      // the file is about to leave Parent

	// Unfenced means that a truncation has reached the targets. Nothing needs to be revoked: the truncation revoked
	// the cached sizes when it began, and none are granted while a fence is pending.
	Unfenced bool
	// Reported means that the change comes from a write report of a batch, whose sender waits for no revocation.
	Reported bool
	// Returned means that nothing has changed, but Holder's delegation of directory Ino has ended.
	Returned bool
	Shared   bool // with Returned: the delegation was a share
	// CrossedQuota means that the command has moved a directory, whose subdirectories may be delegated,
	// across the boundary of a quota.
	CrossedQuota bool

	// These describe the change to those who watch a tree.
	Events  snapmeta.Events
	Written bool  // the file's bytes, size or mtime may have changed
	Grown   int64 // bytes, as in [command.WriteReport]; negative for those that a truncation has discarded

	// With one of these, Ino is 0.
	Snapshot bool // the command is a snapshot, and the state must be frozen before the next
	Repaired bool // the namespace may have changed in ways that no modification describes
}

// New returns the state of an empty file system whose root directory belongs to UID 0.
func New(defaultLayout placement.Layout) *State {
	t := emptyTables()
	t.defaultLayout = defaultLayout
	t.nextIno = posix.RootIno + 1
	t.nextTarget = 1
	root := t.inodes.add(posix.RootIno)
	root.Mode = 0o040755
	root.Nlink = 2
	root.Version = 1
	t.accountInode(root, 1)
	t.version = 1
	t.dentries.Set(newDentry(posix.RootIno, "..", root))
	return &State{hidden: t}
}

// applier holds the context of one command while it is applied. Its methods require State.mu to be
// locked for writing.
type applier struct {
	*State
	*tables
	*command.Header
	now  posix.Time
	sess session // working copy of the command's session

	// op is the queued operation that is being applied, or nil. Quotas and other limits do not refuse such an
	// operation, since the program has been told that it succeeded. A [Partial] skips them too, so the mount must not
	// queue an operation to which one may apply.
	op *command.Op
}

// Apply executes a command and returns its result. index is the index of its log entry, which
// several commands may share. A retry within a session has no effect and returns the original
// result.
func (s *State) Apply(index uint64, e *command.Entry) command.Result {
	t := writeLock(s)
	defer s.mu.Unlock()

	// Storing the edited inodes invalidates pointers to them, so it can only be done between commands.
	if d := t.inodes.disk; d != nil && len(d.edited) >= maxEditedInodes {
		d.storeEdited()
	}
	t.index = index

	// Commands can share an index, so inodes and grants are ordered by this counter instead.
	t.version++
	s.modifications = s.modifications[:0]
	c := applier{State: s, tables: t, Header: &e.Header, now: e.Now}

	// A retry must get its original result even if a delegation would block the command by now.
	if r, done := c.checkSession(); done {
		return r
	}

	// The leader has recalled the delegations that it knew of, but another may have been granted before this
	// command's turn in the log. Only here is the check atomic with the change.
	if c.blockedByDelegation(e.Cmd) {
		// This refusal is not cached, because the leader submits the same command again after the recall.
		return fail(ErrDelegated)
	}
	r := c.dispatch(e.Cmd)
	c.cacheResult(r)
	return r
}

// Modifications returns the changes made by the last command. Only the goroutine that calls Apply
// may use it, and the slice is valid until the next Apply.
func (s *State) Modifications() []Modification { return s.modifications }

// bumpVersion gives n a new version. It returns the record of the modification, which is valid until the next.
func (c *applier) bumpVersion(n *inode) *Modification {
	c.modifications = append(c.modifications, Modification{
		Ino: n.Ino, Version: c.version, Previous: n.Version, Parent: n.Parent, Holder: c.disturbDelegation(n),
		Dir: n.Mode.IsDir(),
	})
	n.Version = c.version
	return &c.modifications[len(c.modifications)-1]
}

// dispatchNamespace applies the commands that correspond to system calls on names and attributes.
func (c *applier) dispatchNamespace(cmd command.Command) command.Result {
	// These are apart from dispatch because the operations of a batch enter here, after checkOp. They thus follow
	// the same rules as synchronous commands.
	switch m := cmd.(type) {
	case *command.Create:
		return c.create(m)
	case *command.Mkdir:
		return c.mkdir(m)
	case *command.Symlink:
		return c.symlink(m)
	case *command.Link:
		return c.link(m)
	case *command.Unlink:
		return c.unlink(m)
	case *command.Rename:
		return c.rename(m)
	case *command.Replace:
		return c.replace(m)
	case *command.SetAttr:
		return c.setAttr(m)
	case *command.SetXattr:
		return c.setXattr(m)
	case *command.RemoveXattr:
		return c.removeXattr(m)
	case *command.CreateMany:
		return c.createMany(m)
	}
	return c.dispatchQuota(cmd)
}

func (c *applier) dispatch(cmd command.Command) command.Result {
	// Each switch passes on what it does not know, and the last one fails with ENOSYS.
	switch m := cmd.(type) {
	case *command.OpenWrite:
		return c.openWrite(m)
	case *command.ReportWrites:
		return c.reportWrites(m)
	case *command.UpdateAtimes:
		return c.updateAtimes(m)
	case *command.AcquireWrite:
		return c.acquireWrite(m)
	case *command.RevokeWrites:
		return c.revokeWrites(m)
	case *command.FinishFence:
		return c.finishFence(m)
	case *command.SetBlocks:
		return c.setBlocks(m)
	case *command.PurgeInodes:
		return c.purgeInodes(m)
	case *command.SessionOpen:
		return c.openSession(m)
	case *command.SessionEnd:
		return c.endSessions(m)
	case *command.RegisterMount:
		return c.registerMount()
	case *command.Lock, *command.DelegateLocks, *command.ReturnLocks:
		// The second result is always true for these three commands.
		want, _ := RequestedLock(c.Session, cmd)
		return c.setLock(want)
	case *command.ReclaimLocks:
		return c.reclaimLocks(m)
	case *command.Delegate:
		return c.delegate(m)
	case *command.DelegateMany:
		return c.delegateMany(m)
	case *command.RevokeDelegation:
		return c.revokeDelegation(m)
	case *command.Batch:
		return c.applyBatch(m)
	case *command.ReserveInos:
		return c.reserveInos()
	case *command.ReleaseInoRange:
		c.inoRanges.Delete(inoRange{first: m.First})
		return command.Result{}
	case *command.RecordLoss:
		return c.recordLoss(m)
	case *command.ClearLoss:
		return c.clearLoss(m)
	case *command.AcceptLoss:
		return c.acceptLoss(m)
	case *command.MarkDurable:
		return c.markDurable(m)
	case *command.Repair:
		return c.repair(m)
	}
	return c.dispatchStub(cmd)
}

// dispatchCluster applies the commands that change the cluster map.
func (c *applier) dispatchCluster(cmd command.Command) command.Result {
	switch m := cmd.(type) {
	case *command.Join:
		return c.join(m)
	case *command.Synced:
		return c.markSynced(m)
	case *command.SetFillLevels:
		return c.setFillLevels(m)
	case *command.SetStores:
		return c.setStores(m)
	case *command.DropTargets:
		return c.dropTargets(m)
	case *command.RemoveNode:
		return c.removeNode(m)
	case *command.SetTargets:
		return c.setTargets(m)
	case *command.RevokeCertificate:
		return c.revokeCertificate(m)
	}
	return c.dispatchNamespace(cmd)
}

func fail(e syscall.Errno) command.Result { return command.Result{Errno: e} }

// inodeResult returns the result of a command that created, opened or modified n.
func (c *applier) inodeResult(n *inode) command.Result {
	r := command.Result{Attr: n.Attr}
	if n.Mode.IsRegular() {
		r.Layout = n.layout()
	}
	return r
}
