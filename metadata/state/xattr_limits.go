package state

import (
	"math"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// Every replica may keep all extended attributes in memory, and quotas count only files and their data. So each
// attribute, whatever its name and however it was set, is charged to its inode's owner, whose allowance grows with the
// files that they own. A quota on files thereby limits attributes too.
const (
	// maxXattrBytes limits the names and values of one inode. It leaves room for several of the largest values, while a
	// command that has to visit them all stays short.
	maxXattrBytes = 1 << 20

	// An owner gets as much per inode as ext4 stores by default, which is one block. The base allows dozens of inodes
	// at their limit, and many users can exhaust it without harm.
	ownerXattrBytesPerInode = 4 << 10
	ownerXattrBaseBytes     = 64 << 20

	// xattrOverheadBytes estimates the memory of a record, which is most of what a tiny attribute costs.
	xattrOverheadBytes = 64

	// syncStateBytesPerInode is room for several of staging's compressed entries for each file. Each transfer of a
	// changed file adds one.
	syncStateBytesPerInode = 256
)

func (x xattr) cost() int64 { return int64(len(x.name) + len(x.value) + xattrOverheadBytes) }

// chargeXattrBytes adds bytes, which may be negative, to the attributes of a user's inodes.
func (t *namespaceTables) chargeXattrBytes(uid uint32, bytes int64) {
	t.xattrBytes[uid] += bytes
	if t.xattrBytes[uid] == 0 {
		delete(t.xattrBytes, uid)
	}
}

// setUID gives n to another owner, along with all that is charged for it.
func (t *tables) setUID(n *inode, uid uint32) {
	if n.mayHaveXattrs() {
		for _, x := range t.listXattrs(n.Ino) {
			t.chargeXattrBytes(n.UID, -x.cost())
			t.chargeXattrBytes(uid, x.cost())
		}
	}
	t.accountInode(n, -1)
	n.UID = uid
	t.accountInode(n, 1)
}

// fitsOwner reports whether the caller may add bytes to the attributes of a user's inodes. Root always may. So may
// the operation of a batch, which a mount acknowledges only if the inode stays within its own allowance.
func (c *applier) fitsOwner(uid uint32, bytes int64) bool {
	allowance := ownerXattrBaseBytes + ownerXattrBytesPerInode*c.usage[uid].Files
	return c.Cred.UID == 0 || c.op != nil || c.xattrBytes[uid]+bytes <= allowance
}

// checkXattrSpace returns ENOSPC or EDQUOT if setting an attribute would exceed a limit of n or of its owner.
func (c *applier) checkXattrSpace(n *inode, name string, value []byte) syscall.Errno {
	// Staging describes a whole tree in the attributes of its top directory. They have a limit of their own, so that
	// they neither fail on a large tree nor crowd out the directory's other attributes.
	inSyncState := func(name string) bool { return n.Mode.IsDir() && posix.IsSyncStateXattr(name) }
	limit := int64(maxXattrBytes)
	if inSyncState(name) {
		limit = c.findSyncStateLimit(n)
	}

	// The names of both kinds share one limit, because listxattr(2) must be able to return them all, each with its
	// NUL.
	listBytes := len(name) + 1
	total := int64(len(name) + len(value))
	growth := xattr{name: name, value: value}.cost()
	c.scanXattrs(n.Ino, func(x xattr) bool {
		if x.name == name {
			growth -= x.cost()
			return true
		}
		listBytes += len(x.name) + 1
		if inSyncState(x.name) == inSyncState(name) {
			total += int64(len(x.name) + len(x.value))
		}
		return true
	})

	switch {
	case growth <= 0: // limits shrink when files are deleted, and that must not prevent cleaning up
		return 0
	case listBytes > posix.XattrListMax || total > limit:
		return syscall.ENOSPC
	case !c.fitsOwner(n.UID, growth):
		return syscall.EDQUOT
	}
	return 0
}

// findSyncStateLimit returns how many bytes of staging's records the caller may store on dir.
func (c *applier) findSyncStateLimit(dir *inode) int64 {
	// Copying results out during a job also leaves records on the root for files that have long been deleted, so
	// the number of inodes is no bound there. The owner's allowance and the length of the list of names still
	// apply.
	if dir.Ino == posix.RootIno && c.Cred.Owns(&dir.Attr) {
		return math.MaxInt64
	}
	return maxXattrBytes + syncStateBytesPerInode*int64(c.inodes.count)
}

// fitsInheritedACLs reports whether the caller has room for what a new inode inherits from dir's default ACL.
func (c *applier) fitsInheritedACLs(dir *inode) bool {
	if dir.flags&hasDefaultACL == 0 {
		return true
	}
	// A subdirectory gets it twice, as its access and its default ACL. The new inode's own allowance pays for any
	// ordinary one.
	acl, _ := c.xattrs.Get(xattr{ino: dir.Ino, name: posix.XattrACLDefault})
	excess := 2*acl.cost() - ownerXattrBytesPerInode
	return excess <= 0 || c.fitsOwner(c.Cred.UID, excess)
}
