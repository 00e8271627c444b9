package fusefs

import (
	"context"
	"errors"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Lookup implements fuse.RawFileSystem.
func (f *FS) Lookup(cancel <-chan struct{}, h *fuse.InHeader, name string, out *fuse.EntryOut) fuse.Status {
	byHandle := name == "." || name == ".."
	if !byHandle && f.dirCache.isAbsent(posix.Ino(h.NodeId), name, f.cfg.Volume.DelegationID(posix.Ino(h.NodeId))) {
		f.metaStats.Record(zones.Hit, 1)
		return fuse.ENOENT
	}
	ctx, done := f.callerContext(cancel, h, interruptGrace)
	defer done()
	if byHandle {
		return f.lookupHandle(ctx, h, name, out)
	}
	lease := f.cfg.Volume.BeginLease()
	r, err := f.cfg.Volume.Lookup(ctx, &wire.LookupRequest{
		At: at(h.NodeId, name), NoFollow: true, Cred: *f.cred(h), Session: lease.Session, Lease: true,
	})
	if err != nil {
		return f.toStatus("lookup", h.NodeId, err)
	}
	lease.Lease = r.Lease
	f.metaStats.Record(lookupCacheStatus(&lease), 1)
	if r.Attr.Ino == 0 {
		if f.dirCache.recordMiss(posix.Ino(h.NodeId)) {
			f.prefetchNames(ctx, posix.Ino(h.NodeId))
		}
		out.SetEntryTimeout(f.dentries.track(posix.Ino(h.NodeId), name, &lease, 0)) // node ID 0 creates a negative dentry
		return fuse.OK
	}
	if r.Attr.Mode.IsRegular() && f.retries.isRetrying(h) && f.lookupAndPin(ctx, h, name, out) {
		return fuse.OK
	}
	f.fillEntry(out, h, name, &r.Attr, lease)
	return fuse.OK
}

// lookupCacheStatus classifies a lookup for the cache statistics. Only leased names are cacheable.
func lookupCacheStatus(l *volume.Lease) zones.CacheStatus {
	if l.DentryTTL() > 0 {
		return zones.Miss
	}
	return zones.Bypass
}

// recordAttrVersion records the attribute version sent to the kernel and returns the cache status
// relative to the previous one.
func (f *FS) recordAttrVersion(a *posix.Attr) zones.CacheStatus {
	f.mu.Lock()
	defer f.mu.Unlock()
	n, known := f.inodes[a.Ino]
	before := n.attrVersion
	if n.attrVersion = a.Version; known {
		f.inodes[a.Ino] = n
	}
	switch {
	case a.Writing:
		return zones.Updating
	case before == 0:
		return zones.Miss
	case before == a.Version:
		return zones.Revalidated
	}
	return zones.Expired
}

// prefetchNames loads all names of a small or delegated directory into the dirCache, so that
// negative lookups need no RPC.
func (f *FS) prefetchNames(ctx context.Context, dir posix.Ino) {
	lease, delegation := f.cfg.Volume.BeginLease(), f.cfg.Volume.DelegationID(dir)
	var all []posix.Dirent
	for {
		req := &wire.ReadDirRequest{Dir: dir, Session: lease.Session}
		if len(all) > 0 {
			req.After = all[len(all)-1].Name
		}
		r, err := f.cfg.Volume.ReadDir(ctx, req)
		if err != nil || !r.End && (delegation == 0 || len(all) > maxNamesPerDir) {
			return
		}
		if all = append(all, r.Entries...); r.End {
			lease.NameMs, lease.Term = r.NameMs, r.Term
			f.dirCache.storeListing(dir, all, &lease, delegation)
			return
		}
	}
}

// GetAttr implements fuse.RawFileSystem.
func (f *FS) GetAttr(cancel <-chan struct{}, in *fuse.GetAttrIn, out *fuse.AttrOut) fuse.Status {
	if status := f.fetchAttr(cancel, in, out); !status.Ok() {
		return status
	}
	return f.toStatus("getattr", in.NodeId, f.revalidatePages(cancel, in, out))
}

func (f *FS) fetchAttr(cancel <-chan struct{}, in *fuse.GetAttrIn, out *fuse.AttrOut) fuse.Status {
	if a, ok := f.cfg.Volume.DelegatedAttr(posix.Ino(in.NodeId)); ok {
		f.metaStats.Record(zones.Hit, 1)
		out.SetTimeout(f.cfg.attrTimeout(&a))
		f.fillAttr(&out.Attr, &a)
		return fuse.OK
	}
	if a, ttl := f.dirCache.getAttr(posix.Ino(in.NodeId)); ttl > 0 {
		f.metaStats.Record(zones.Hit, 1)
		out.SetTimeout(ttl)
		f.fillAttr(&out.Attr, &a)
		return fuse.OK
	}
	ctx, done := f.callerContext(cancel, &in.InHeader, interruptGrace)
	defer done()
	ttl := time.Duration(0) // stays 0 if the root's last known attributes are used
	status := zones.Stale   // likewise
	get := func(ctx context.Context) (posix.Attr, error) {
		lease, token := f.cfg.Volume.BeginLease(), f.dirCache.beginFetch(posix.Ino(in.NodeId))
		r, err := f.cfg.Volume.Lookup(ctx, &wire.LookupRequest{
			At: at(in.NodeId, ""), Session: lease.Session, Lease: true,
			AttrOptions: wire.AttrOptions{Exact: in.Flags()&fuse.FUSE_GETATTR_FH != 0}, // for a read or seek
		})
		if err != nil {
			return posix.Attr{}, err
		}
		lease.Lease = r.Lease
		ttl = lease.AttrTTL()
		f.dirCache.finishFetch(token, &r.Attr, &lease)
		status = f.recordAttrVersion(&r.Attr)
		return r.Attr, nil
	}
	var a posix.Attr
	var err error
	if in.NodeId == fuse.FUSE_ROOT_ID {
		a, err = f.rootAttr.fetch(ctx, get)
	} else {
		a, err = get(ctx)
	}
	if volume.IsErrno(err, syscall.ESTALE) {
		if last, ok := f.deletedAttr(posix.Ino(in.NodeId)); ok {
			a, err = last, nil
		}
	}
	if err != nil {
		f.retries.record(&in.InHeader, err)
		return f.toStatus("getattr", in.NodeId, err)
	}
	f.metaStats.Record(status, 1)
	out.SetTimeout(max(ttl, f.cfg.attrTimeout(&a)))
	f.fillAttr(&out.Attr, &a)
	return fuse.OK
}

// Statx implements fuse.RawFileSystem. The kernel uses it instead of GetAttr for the birth time.
func (f *FS) Statx(cancel <-chan struct{}, in *fuse.StatxIn, out *fuse.StatxOut) fuse.Status {
	var a fuse.AttrOut
	if status := f.GetAttr(cancel, &fuse.GetAttrIn{InHeader: in.InHeader}, &a); !status.Ok() {
		return status
	}
	out.AttrValid, out.AttrValidNsec = a.AttrValid, a.AttrValidNsec
	out.Statx = fuse.Statx{
		Mask: unix.STATX_BASIC_STATS | unix.STATX_BTIME,
		Ino:  a.Ino, Size: a.Size, Blocks: a.Blocks, Blksize: a.Blksize,
		Mode: uint16(a.Mode), Nlink: a.Nlink, Uid: a.Uid, Gid: a.Gid,
		RdevMajor: unix.Major(uint64(a.Rdev)), RdevMinor: unix.Minor(uint64(a.Rdev)),
		Atime: fuse.SxTime{Sec: a.Atime, Nsec: a.Atimensec},
		Mtime: fuse.SxTime{Sec: a.Mtime, Nsec: a.Mtimensec},
		Ctime: fuse.SxTime{Sec: a.Ctime, Nsec: a.Ctimensec},
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	out.Btime.Sec, out.Btime.Nsec = splitTime(f.inodes[posix.Ino(in.NodeId)].attr.Btime)
	return fuse.OK
}

// mutate executes a metadata command and, if out is not nil, fills it with the resulting dentry. It
// calls finish with the inode's attributes, or with nil on error.
func (f *FS) mutate(cancel <-chan struct{}, h *fuse.InHeader, name string, c command.Command, out *fuse.EntryOut, finish func(*posix.Attr)) fuse.Status {
	ctx, done := f.callerContext(cancel, h, mutationGrace)
	defer done()
	cred := f.cred(h)
	if r, ok := c.(*command.Rename); ok && r.New.Dir != r.Old.Dir {
		f.approve(cred, r.New.Dir)
	}
	res, err := f.cfg.Volume.Mutate(ctx, cred, c)
	if (errors.Is(err, syscall.EPERM) || errors.Is(err, syscall.EACCES)) && f.approveEntries(ctx, h, cred, c) {
		res, err = f.cfg.Volume.Mutate(ctx, cred, c)
	}
	if err == nil && c.Kind() == command.KindLink {
		err = f.prepareAttr(ctx, h.Pid, &res.Attr, false)
	}
	if err != nil {
		finish(nil)
		return f.toStatus(c.Kind().String(), h.NodeId, err)
	}
	if finish(&res.Attr); out != nil {
		f.fillEntry(out, h, name, &res.Attr, volume.Lease{})
	}
	return fuse.OK
}

// Mknod implements fuse.RawFileSystem.
func (f *FS) Mknod(cancel <-chan struct{}, in *fuse.MknodIn, name string, out *fuse.EntryOut) fuse.Status {
	c := &command.Create{At: at(in.NodeId, name), Mode: posix.Mode(in.Mode), Umask: posix.Mode(in.Umask), Rdev: in.Rdev, Exclusive: true}
	return f.mutate(cancel, &in.InHeader, name, c, out, f.dirCache.beginCreate(posix.Ino(in.NodeId), name))
}

// Mkdir implements fuse.RawFileSystem.
func (f *FS) Mkdir(cancel <-chan struct{}, in *fuse.MkdirIn, name string, out *fuse.EntryOut) fuse.Status {
	c := &command.Mkdir{At: at(in.NodeId, name), Mode: posix.Mode(in.Mode), Umask: posix.Mode(in.Umask)}
	return f.mutate(cancel, &in.InHeader, name, c, out, f.dirCache.beginCreate(posix.Ino(in.NodeId), name))
}

// Symlink implements fuse.RawFileSystem.
func (f *FS) Symlink(cancel <-chan struct{}, h *fuse.InHeader, target, name string, out *fuse.EntryOut) fuse.Status {
	return f.mutate(cancel, h, name, &command.Symlink{At: at(h.NodeId, name), Target: target}, out, f.dirCache.beginCreate(posix.Ino(h.NodeId), name))
}

// Link implements fuse.RawFileSystem.
func (f *FS) Link(cancel <-chan struct{}, in *fuse.LinkIn, name string, out *fuse.EntryOut) fuse.Status {
	return f.mutate(cancel, &in.InHeader, name, &command.Link{Old: at(in.Oldnodeid, ""), New: at(in.NodeId, name)}, out, f.dirCache.beginLink(posix.Ino(in.NodeId), name))
}

// Unlink implements fuse.RawFileSystem.
func (f *FS) Unlink(cancel <-chan struct{}, h *fuse.InHeader, name string) fuse.Status {
	return f.mutate(cancel, h, name, &command.Unlink{At: at(h.NodeId, name)}, nil, f.dirCache.beginUpdate(posix.Ino(h.NodeId)))
}

// Rmdir implements fuse.RawFileSystem.
func (f *FS) Rmdir(cancel <-chan struct{}, h *fuse.InHeader, name string) fuse.Status {
	return f.mutate(cancel, h, name, &command.Unlink{At: at(h.NodeId, name), Dir: true}, nil, f.dirCache.beginMove(posix.Ino(h.NodeId), name))
}

// Rename implements fuse.RawFileSystem.
func (f *FS) Rename(cancel <-chan struct{}, in *fuse.RenameIn, oldName, newName string) fuse.Status {
	c := &command.Rename{Old: at(in.NodeId, oldName), New: at(in.Newdir, newName), Flags: in.Flags}
	f.dentries.rename(posix.Ino(in.NodeId), oldName, posix.Ino(in.Newdir), newName)
	return f.mutate(cancel, &in.InHeader, oldName, c, nil, f.dirCache.beginMove(posix.Ino(in.Newdir), newName))
}

// Readlink implements fuse.RawFileSystem.
func (f *FS) Readlink(cancel <-chan struct{}, h *fuse.InHeader) ([]byte, fuse.Status) {
	ctx, done := f.callerContext(cancel, h, interruptGrace)
	defer done()
	r, err := f.cfg.Volume.Lookup(ctx, &wire.LookupRequest{At: at(h.NodeId, ""), NoFollow: true, Cred: *f.cred(h)})
	if err != nil {
		return nil, f.toStatus("readlink", h.NodeId, err)
	}
	f.cfg.Volume.TouchAtime(r.Attr)
	return []byte(r.Link), fuse.OK
}

// Access implements fuse.RawFileSystem.
func (f *FS) Access(cancel <-chan struct{}, in *fuse.AccessIn) fuse.Status {
	ctx, done := f.callerContext(cancel, &in.InHeader, interruptGrace)
	defer done()
	r := &wire.LookupRequest{At: at(in.NodeId, ""), NoFollow: true, Cred: *f.cred(&in.InHeader), Access: posix.Mode(in.Mask & 7)}
	_, err := f.cfg.Volume.Lookup(ctx, r)
	return f.toStatus("access", in.NodeId, err)
}

// setAttrBits maps FUSE setattr bits to command bits. The metadata state machine decides when to
// clear setuid and setgid.
var setAttrBits = [...]struct{ fuse, command uint32 }{
	{fuse.FATTR_MODE, command.SetMode},
	{fuse.FATTR_UID, command.SetUID},
	{fuse.FATTR_GID, command.SetGID},
	{fuse.FATTR_ATIME, command.SetAtime},
	{fuse.FATTR_MTIME, command.SetMtime},
	{fuse.FATTR_ATIME_NOW, command.SetAtimeNow},
	{fuse.FATTR_MTIME_NOW, command.SetMtimeNow},
}

// SetAttr implements fuse.RawFileSystem.
func (f *FS) SetAttr(cancel <-chan struct{}, in *fuse.SetAttrIn, out *fuse.AttrOut) fuse.Status {
	ctx, done := f.callerContext(cancel, &in.InHeader, interruptGrace)
	defer done()
	f.endSetter(posix.Ino(in.NodeId), in.Pid)
	if in.Pid != 0 && in.Pid == f.inode(posix.Ino(in.NodeId)).pages.resyncPID {
		return f.toStatus("setattr", in.NodeId, f.answerResync(ctx, in, out))
	}
	c := &command.SetAttr{
		At: at(in.NodeId, ""), NoFollow: true,
		Mode: posix.Mode(in.Mode).Perm(), UID: in.Uid, GID: in.Gid,
		Atime: posix.TimeOf(time.Unix(int64(in.Atime), int64(in.Atimensec))), Mtime: posix.TimeOf(time.Unix(int64(in.Mtime), int64(in.Mtimensec))),
	}
	for _, b := range setAttrBits {
		if in.Valid&b.fuse != 0 {
			c.Mask |= b.command
		}
	}
	if c.Mask&command.SetAtimeNow != 0 {
		c.Mask &^= command.SetAtime // the kernel sets both bits
	}
	if c.Mask&command.SetMtimeNow != 0 {
		c.Mask &^= command.SetMtime
	}
	empty := c.Mask == 0 && in.Valid&fuse.FATTR_SIZE == 0
	cred := f.cred(&in.InHeader)
	capsRemoved := f.swapCapsRemoved(in.NodeId, false)
	if empty && capsRemoved && cred.UID == 0 && f.cfg.Volume.Privileged(posix.Ino(in.NodeId)) {
		c.Mask = command.SetKillPriv // precedes a write by root, which keeps the setuid bit
	} else if empty { // chown(-1, -1), which changes ctime
		cred = cred.WithoutApprovals() // the kernel permits it to everyone
		c.Mask, c.UID, c.GID = command.SetUID|command.SetGID, posix.KeepID, posix.KeepID
	}
	defer f.dirCache.beginUpdate(posix.Ino(in.NodeId))(nil)
	var res command.Result
	var err error
	if in.Valid&fuse.FATTR_SIZE != 0 {
		if err = f.truncate(ctx, in, cred); err == nil && c.Mask == 0 {
			res.Attr, err = f.cfg.Volume.Getattr(ctx, posix.Ino(in.NodeId))
		}
	}
	if err == nil && c.Mask != 0 {
		res, err = f.cfg.Volume.Mutate(ctx, cred, c)
	}
	if empty && errors.Is(err, syscall.EPERM) && f.cfg.Volume.Privileged(posix.Ino(in.NodeId)) {
		c.Mask = command.SetKillPriv // the kernel also sends an empty setattr before writing to a setuid file
		res, err = f.cfg.Volume.Mutate(ctx, cred, c)
	}
	truncating := in.Valid&fuse.FATTR_SIZE != 0
	if truncating && res.Attr.Size != int64(in.Size) {
		// Another client has resized the file since. Leave that change to the next getattr.
		res.Attr.Size, res.Attr.Writing = int64(in.Size), true
	}
	if err == nil {
		err = f.prepareAttr(ctx, in.Pid, &res.Attr, truncating)
	}
	if err != nil {
		return f.toStatus("setattr", in.NodeId, err)
	}
	f.recordAttr(&res.Attr, in.Valid&(fuse.FATTR_UID|fuse.FATTR_GID) != 0)
	// No lease applies: the kernel accepts this response even after a concurrent invalidation.
	out.SetTimeout(f.cfg.attrTimeout(&res.Attr))
	f.fillAttr(&out.Attr, &res.Attr)
	return fuse.OK
}

// GetXAttr implements fuse.RawFileSystem.
func (f *FS) GetXAttr(cancel <-chan struct{}, h *fuse.InHeader, name string, dest []byte) (uint32, fuse.Status) {
	ctx, done := f.callerContext(cancel, h, interruptGrace)
	defer done()
	r, err := f.cfg.Volume.Xattr(ctx, &wire.XattrRequest{At: at(h.NodeId, ""), NoFollow: true, Cred: *f.cred(h), Name: name})
	if err != nil {
		f.retries.record(h, err) // the kernel reads the ACL during open
		return 0, f.toStatus("getxattr", h.NodeId, err)
	}
	return copyXattr(dest, r.Value)
}

// ListXAttr implements fuse.RawFileSystem.
func (f *FS) ListXAttr(cancel <-chan struct{}, h *fuse.InHeader, dest []byte) (uint32, fuse.Status) {
	ctx, done := f.callerContext(cancel, h, interruptGrace)
	defer done()
	r, err := f.cfg.Volume.Xattr(ctx, &wire.XattrRequest{At: at(h.NodeId, ""), NoFollow: true, Cred: *f.cred(h)})
	if err != nil {
		return 0, f.toStatus("listxattr", h.NodeId, err)
	}
	var list []byte
	for _, n := range r.Names {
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
	c := &command.SetXattr{At: at(in.NodeId, ""), NoFollow: true, Name: name, Value: value, Flags: in.Flags}
	return f.mutate(cancel, &in.InHeader, name, c, nil, f.dirCache.beginUpdate(posix.Ino(in.NodeId)))
}

// RemoveXAttr implements fuse.RawFileSystem.
func (f *FS) RemoveXAttr(cancel <-chan struct{}, h *fuse.InHeader, name string) fuse.Status {
	if name == posix.XattrCapability && !f.isSquashed(h) {
		// The caller has CAP_SETFCAP, or the kernel is removing privileges for a write or chown.
		h = &fuse.InHeader{NodeId: h.NodeId, Caller: fuse.Caller{Pid: h.Pid}}
		f.swapCapsRemoved(h.NodeId, true)
	}
	return f.mutate(cancel, h, name, &command.RemoveXattr{At: at(h.NodeId, ""), NoFollow: true, Name: name}, nil, f.dirCache.beginUpdate(posix.Ino(h.NodeId)))
}

// swapCapsRemoved sets an inode's capsRemoved flag and returns the previous value.
func (f *FS) swapCapsRemoved(ino uint64, removed bool) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	n, known := f.inodes[posix.Ino(ino)]
	if n.capsRemoved, removed = removed, n.capsRemoved; known {
		f.inodes[posix.Ino(ino)] = n
	}
	return removed
}

// StatFs implements fuse.RawFileSystem.
func (f *FS) StatFs(cancel <-chan struct{}, h *fuse.InHeader, out *fuse.StatfsOut) fuse.Status {
	ctx, done := f.requestContext(cancel, h.Pid)
	defer done()
	r, err := f.statFS.fetch(ctx, f.cfg.Volume.StatFS)
	if err != nil {
		return f.toStatus("statfs", h.NodeId, err)
	}
	replicas := int64(max(r.Replicas, 1))
	out.Bsize, out.Frsize, out.NameLen = 4096, 4096, posix.NameMax
	out.Blocks = uint64(r.Bytes / replicas / 4096)
	out.Bfree = uint64(r.Free / replicas / 4096)
	out.Bavail = out.Bfree
	out.Files, out.Ffree = uint64(r.Inodes)+inodesFree, inodesFree
	return fuse.OK
}

// inodesFree is the nominal count reported to df -i. Inodes are limited only by memory.
const inodesFree = 1 << 32
