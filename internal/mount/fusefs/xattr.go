package fusefs

import (
	"bytes"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/mount/ioprofile"
	"github.com/benchfs/benchfs/rpc/wire"
)

// GetXAttr implements fuse.RawFileSystem.
func (f *FS) GetXAttr(
	cancel <-chan struct{}, h *fuse.InHeader, name string, dest []byte,
) (_ uint32, status fuse.Status) {
	// This comes from 'benchfs umount', and does not belong in the application's profile.
	if f.isRoot(h.NodeId) && name == drainXattr {
		return f.answerDrain(cancel, h, dest)
	}
	defer f.cfg.Profile.Begin(ioprofile.OpXattr, h.NodeId).End(&status)

	// An attachment's key and a job's records hold secrets, and the records also name private files. Not even the owner
	// gets them, since the cache would then give them to all users of this mount who may read the directory.
	if name == posix.XattrAttachmentKey || posix.IsSyncStateXattr(name) {
		return 0, fuse.EPERM
	}

	// The kernel caches an ACL without a timeout. Record that before reading it, or a recall in between would see
	// nothing to invalidate, and the old ACL would stay in force.
	if posix.IsACLXattr(name) {
		f.inodes.find(h.NodeId).LendACL()
	}

	// The kernel asks for security.capability and ACLs by itself, during writes and permission checks. The cache
	// spares those an RPC, even if the attribute is missing.
	value, errno, ok := f.cfg.Volume.CachedXattr(f.callers.basicCred(h), f.ino(h.NodeId), name)
	if ok && errno != 0 {
		return 0, fuse.Status(errno)
	} else if ok {
		return copyXattr(dest, value)
	}

	ctx, done := f.callers.accountedContext(cancel, h, interruptGrace)
	defer done()
	r, err := f.cfg.Volume.Xattr(ctx,
		&wire.XattrRequest{At: f.at(h.NodeId, ""), NoFollow: true, Cred: *f.callers.cred(h), Name: name})
	if _, ok := f.cfg.deletedAttr(f.inodes.find(h.NodeId)); ok && f.isDeleted(ctx, err, h.NodeId) {
		return 0, fuse.ENODATA
	}
	if err != nil {
		// The kernel reads the ACL during an open, which it then repeats after ESTALE; see staleRetries.
		f.retries.record(h, err)
		return 0, f.toStatus("getxattr", h.NodeId, err)
	}
	return copyXattr(dest, r.Value)
}

// ListXAttr implements fuse.RawFileSystem.
func (f *FS) ListXAttr(cancel <-chan struct{}, h *fuse.InHeader, dest []byte) (_ uint32, status fuse.Status) {
	defer f.cfg.Profile.Begin(ioprofile.OpXattr, h.NodeId).End(&status)

	if names, ok := f.cfg.Volume.CachedXattrNames(f.callers.basicCred(h), f.ino(h.NodeId)); ok {
		return copyXattrNames(dest, names)
	}
	ctx, done := f.callers.accountedContext(cancel, h, interruptGrace)
	defer done()
	r, err := f.cfg.Volume.Xattr(ctx,
		&wire.XattrRequest{At: f.at(h.NodeId, ""), NoFollow: true, Cred: *f.callers.cred(h)})
	if err != nil {
		f.retries.record(h, err)
		return 0, f.toStatus("listxattr", h.NodeId, err)
	}
	return copyXattrNames(dest, r.Names)
}

func copyXattrNames(dest []byte, names []string) (uint32, fuse.Status) {
	var list []byte
	for _, n := range names {
		list = append(append(list, n...), 0)
	}
	return copyXattr(dest, list)
}

// copyXattr copies value to dest, or returns the required size and ERANGE.
func copyXattr(dest, value []byte) (uint32, fuse.Status) {
	if len(value) > len(dest) {
		return uint32(len(value)), fuse.ERANGE
	}
	return uint32(copy(dest, value)), fuse.OK
}

// SetXAttr implements fuse.RawFileSystem.
func (f *FS) SetXAttr(cancel <-chan struct{}, in *fuse.SetXAttrIn, name string, value []byte) fuse.Status {
	if posix.IsReservedXattr(name) {
		return fuse.EPERM
	}

	// The command may be queued, and so outlive the buffer of the request.
	value = bytes.Clone(value)
	c := &command.SetXattr{At: f.at(in.NodeId, ""), NoFollow: true, Name: name, Value: value, Flags: in.Flags}
	return f.changeXattr(cancel, &in.InHeader, name, c)
}

// RemoveXAttr implements fuse.RawFileSystem.
func (f *FS) RemoveXAttr(cancel <-chan struct{}, h *fuse.InHeader, name string) fuse.Status {
	if posix.IsReservedXattr(name) {
		return fuse.EPERM
	}
	if name == posix.XattrCapability && !f.callers.isSquashed(h) {
		// The caller has CAP_SETFCAP, or the kernel is removing privileges for a write or chown. The leader can see
		// neither, so the request is made as root.
		h = &fuse.InHeader{NodeId: h.NodeId, Pid: h.Pid}
		n := f.inodes.find(h.NodeId)
		swap(n, &n.capsRemoved, true)
	}
	c := &command.RemoveXattr{At: f.at(h.NodeId, ""), NoFollow: true, Name: name}
	return f.changeXattr(cancel, h, name, c)
}

// changeXattr executes a command that sets or removes the extended attribute name.
func (f *FS) changeXattr(cancel <-chan struct{}, h *fuse.InHeader, name string, c command.Command) fuse.Status {
	// A new ACL changes the mode too, and the kernel must not go by the old mode once other hosts can see the new one.
	if posix.IsACLXattr(name) {
		n := f.inodes.find(h.NodeId)
		resume := suspendLoans(n)
		defer resume()
		n.InvalidateFor(h.Pid)
	}
	return f.mutate(cancel, h, mutation{op: ioprofile.OpXattr, cmd: c}, nil)
}
