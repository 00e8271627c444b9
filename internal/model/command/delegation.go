package command

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Delegate requests an exclusive delegation of a directory. Other sessions that access it, or a file
// whose links are all in it, wait until it is returned. Result.Layout is the layout for new files.
type Delegate struct {
	Dir    posix.Ino
	Shared bool // with other sessions: it covers only the names that the leader then reserves
}

// ErrStillCached refuses a [Delegate] only because some session has yet to drop what it caches of the directory.
const ErrStillCached = syscall.EALREADY

// DelegateMany is like an exclusive [Delegate] of each directory, but skips those that cannot be delegated at once.
type DelegateMany struct{ Dirs []posix.Ino }

// MaxDelegateMany limits the directories of a [DelegateMany].
const MaxDelegateMany = 256

// ReturnDelegation ends the session's delegation of Dir. It is valid only within a [Batch].
type ReturnDelegation struct{ Dir posix.Ino }

// RevokeDelegation takes the delegation of Dir with the given ID from an unresponsive session.
type RevokeDelegation struct {
	Dir posix.Ino
	ID  uint64
}

// ReserveInos allocates InosPerRange inode numbers, from Result.FirstIno on, for a session's batches.
type ReserveInos struct{}

// InosPerRange is the number of inodes that [ReserveInos] allocates. Each range costs a commit, but if a mount dies,
// all targets are asked to delete the chunks of each unused number.
const InosPerRange = 1 << 14

// ReleaseInoRange discards an inode range reserved by an ended session, after any chunks written to
// its uncreated inodes have been deleted. First is the range's first number.
type ReleaseInoRange struct{ First posix.Ino }

// Batch applies, in order, operations that a mount has acknowledged under directory delegations. It
// stops at the first failure and returns the number applied in Result.Applied. Result.Errno is set only
// if the first one fails; EBUSY means that another client has since modified what it would change.
type Batch struct {
	Ops []Op

	// Reports are applied like a [ReportWrites] that follows, but only if all operations have succeeded.
	// Result.Version is then theirs.
	Reports []WriteReport
}

// Op is one operation of a [Batch].
type Op struct {
	// Cmd is one that [Op.MayBeQueued] accepts, or a ReturnDelegation. A new directory is delegated to the session.
	Cmd    Command
	Cred   posix.Cred
	Time   posix.Time      // when it was acknowledged
	Ino    posix.Ino       // of the inode that it creates, from [ReserveInos], in ascending order
	Epoch  placement.Epoch // of the cluster map before the first write to a new file
	Victim posix.Ino       // the inode that it unlinks or replaces, or 0
	Source posix.Ino       // the inode that it renames, or 0
}

// MayBeQueued reports whether directory delegations can cover all that the command of o does. An inode must be given by
// its number, since a path could lead to another one by the time of the commit.
func (o *Op) MayBeQueued() bool {
	switch m := o.Cmd.(type) {
	case *Create:
		// Opening an existing file needs a write delegation, and an O_TMPFILE file is in no directory.
		return m.Exclusive && !m.Tmpfile && m.At.Path != ""
	case *Mkdir, *Symlink, *Unlink, *Lock:
		return true
	case *Link:
		return m.Old.Path == ""
	case *Rename:
		return m.Flags&RenameWhiteout == 0 // a whiteout is a new inode, for which the operation has no number
	case *SetAttr:
		return m.At.Path == "" && m.Mask&(SetKillPriv|SetLayout|CheckQuota) == 0 && !m.Handle
	case *SetXattr:
		return m.At.Path == "" && !posix.IsReservedXattr(m.Name)
	case *RemoveXattr:
		return m.At.Path == "" && !posix.IsReservedXattr(m.Name)
	}
	return false
}

// Creates reports whether o needs an inode number.
func (o *Op) Creates() bool {
	k := o.Cmd.Kind()
	return k == KindCreate || k == KindMkdir || k == KindSymlink
}

// listChangedDirs returns the directories whose entries m changes. Its other operations fail instead of
// waiting if another session has taken over the delegation.
func (m *Batch) listChangedDirs() (dirs []At) {
	for i := range m.Ops {
		for _, at := range Paths(m.Ops[i].Cmd) {
			if at.Path != "" && (len(dirs) == 0 || dirs[len(dirs)-1].Dir != at.Dir) {
				dirs = append(dirs, At{Dir: at.Dir})
			}
		}
	}
	return dirs
}

// Code implements [codec.Message].
func (m *Delegate) Code(c *codec.Coder) {
	codec.Uint(c, &m.Dir)
	c.Bool(&m.Shared)
}

// Code implements [codec.Message].
func (m *DelegateMany) Code(c *codec.Coder) { codec.Slice(c, &m.Dirs, codec.Uint[posix.Ino]) }

// Code implements [codec.Message].
func (m *ReturnDelegation) Code(c *codec.Coder) { codec.Uint(c, &m.Dir) }

// Code implements [codec.Message].
func (m *RevokeDelegation) Code(c *codec.Coder) {
	codec.Uint(c, &m.Dir)
	codec.Uint(c, &m.ID)
}

// Code implements [codec.Message].
func (*ReserveInos) Code(*codec.Coder) {}

// Code implements [codec.Message].
func (m *ReleaseInoRange) Code(c *codec.Coder) { codec.Uint(c, &m.First) }

// Code implements [codec.Message].
func (m *Batch) Code(c *codec.Coder) {
	codec.Messages(c, &m.Ops)
	codec.Messages(c, &m.Reports)
}

// Code implements [codec.Message].
func (o *Op) Code(c *codec.Coder) {
	var k Kind
	if !c.Decoding() {
		k = o.Cmd.Kind()
	}
	codec.Uint(c, &k)
	if c.Decoding() {
		o.Cmd = New(k)
		if o.Cmd == nil || k == KindBatch { // nesting would make the recursion unbounded
			c.Fail("command %d in a batch", k)
			return
		}
	}
	o.Cmd.Code(c)
	o.Cred.Code(c)
	codec.Int(c, &o.Time)
	codec.Uint(c, &o.Ino)
	codec.Uint(c, &o.Epoch)
	codec.Uint(c, &o.Victim)
	codec.Uint(c, &o.Source)
}
