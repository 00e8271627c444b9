package fusefs

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/mount/fusefs/kcache"
	"github.com/benchfs/benchfs/internal/mount/ioprofile"
	"github.com/benchfs/benchfs/internal/mount/names"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Lookup implements fuse.RawFileSystem.
func (f *FS) Lookup(cancel <-chan struct{}, h *fuse.InHeader, name string, out *fuse.EntryOut) (status fuse.Status) {
	defer f.cfg.Profile.Begin(ioprofile.OpLookup, h.NodeId).End(&status)
	r := f.conn.Begin(h.Pid)
	retrying := f.retries.isRetrying(h)
	// The leader must check the search permission of squashed callers.
	if e, ok := f.cfg.Volume.CachedEntry(f.at(h.NodeId, name)); ok && !retrying && !f.callers.isSquashed(h) {
		f.metaStats.Record(zones.Hit, 1)
		return f.answerLookup(out, r, h.NodeId, name, &e)
	}
	ctx, done := f.callers.accountedContext(cancel, h, interruptGrace)
	defer done()
	if name == "." || name == ".." {
		return f.lookupHandle(ctx, h, name, out)
	}
	e, err := f.cfg.Volume.FetchEntry(ctx, &wire.LookupRequest{At: f.at(h.NodeId, name), Cred: *f.callers.basicCred(h)})
	if errors.Is(err, syscall.EACCES) {
		e, err = f.cfg.Volume.FetchEntry(ctx, &wire.LookupRequest{At: f.at(h.NodeId, name), Cred: *f.callers.cred(h)})
	}
	if err != nil {
		return f.toStatus("lookup", h.NodeId, err)
	}
	f.metaStats.Record(lookupCacheStatus(&e.Lease), 1)
	if e.Attr.Mode.IsRegular() && retrying && f.lookupAndPin(ctx, h, name, out) {
		return fuse.OK
	}
	return f.answerLookup(out, r, h.NodeId, name, &e)
}

func (f *FS) answerLookup(out *fuse.EntryOut, r kcache.Request, dir uint64, name string, e *volume.Entry) fuse.Status {
	if e.Attr.Ino == 0 {
		// node ID 0 creates a negative dentry
		out.SetEntryTimeout(f.dentries.Lend(dir, name, 0, &e.Lease, 0))
	} else {
		f.fillEntry(out, r, dir, name, e)
	}
	return fuse.OK
}

// lookupCacheStatus classifies a lookup for the cache statistics. Only leased names are cacheable.
func lookupCacheStatus(l *volume.Lease) zones.CacheStatus {
	if l.DentryTTL() > 0 {
		return zones.Miss
	}
	return zones.Bypass
}

// attrCacheStatus classifies fetched attributes relative to those that the kernel has received last.
func (n *inode) attrCacheStatus(a *posix.Attr) zones.CacheStatus {
	last, _ := n.LastAttr()
	switch {
	case a.Writing:
		return zones.Updating
	case last.Version == 0:
		return zones.Miss
	case last.Version == a.Version:
		return zones.Revalidated
	}
	return zones.Expired
}

// GetAttr implements fuse.RawFileSystem.
func (f *FS) GetAttr(cancel <-chan struct{}, in *fuse.GetAttrIn, out *fuse.AttrOut) (status fuse.Status) {
	defer f.cfg.Profile.Begin(ioprofile.OpGetAttr, in.NodeId).End(&status)
	r := f.conn.Begin(in.Pid)
	n := f.inodes.find(in.NodeId)
	e, ok := f.cfg.Volume.CachedEntry(f.at(in.NodeId, ""))
	cached := zones.Hit
	if !ok {
		var err error
		e, cached, err = f.fetchAttr(cancel, n, in)
		if err != nil {
			f.retries.record(&in.InHeader, err)
			return f.toStatus("getattr", in.NodeId, err)
		}
	} else if f.isRoot(in.NodeId) {
		f.rootAttr.value.Store(new(e.Attr))
	}
	f.metaStats.Record(cached, 1)
	f.attached.Observe(in.NodeId, &e.Attr)
	timeout := n.Lend(r, &e.Attr, &e.Lease, f.cfg.attrTimeout(&e.Attr))
	reading := in.Flags()&fuse.FUSE_GETATTR_FH != 0
	fillAttr(&out.Attr, &e.Attr)
	if n.Admit(r, &e.Attr, reading) {
		out.SetTimeout(timeout)
		return fuse.OK
	}
	ctx, done := f.callers.context(cancel, &in.InHeader, interruptGrace)
	defer done()
	return f.toStatus("getattr", in.NodeId, n.Revalidate(ctx, r, &e.Attr, reading))
}

func (f *FS) fetchAttr(
	cancel <-chan struct{}, n *inode, in *fuse.GetAttrIn,
) (e volume.Entry, _ zones.CacheStatus, err error) {
	ctx, done := f.callers.accountedContext(cancel, &in.InHeader, interruptGrace)
	defer done()
	status := zones.Stale // remains if the last known attributes are used
	get := func(ctx context.Context) (_ posix.Attr, err error) {
		req := &wire.LookupRequest{At: f.at(in.NodeId, "")}
		req.Exact = in.Flags()&fuse.FUSE_GETATTR_FH != 0 // for a read or seek
		e, err = f.cfg.Volume.FetchEntry(ctx, req)
		if err == nil {
			status = n.attrCacheStatus(&e.Attr)
		}
		return e.Attr, err
	}
	if f.isRoot(in.NodeId) {
		e.Attr, err = f.rootAttr.fetch(ctx, get)
	} else {
		_, err = get(ctx)
	}
	if volume.IsErrno(err, syscall.ESTALE) {
		if last, ok := f.cfg.deletedAttr(n); ok {
			e.Attr = last
			err = nil
		}
	}
	return e, status, err
}

// Statx implements fuse.RawFileSystem. The kernel uses it instead of GetAttr for the birth time.
func (f *FS) Statx(cancel <-chan struct{}, in *fuse.StatxIn, out *fuse.StatxOut) fuse.Status {
	var a fuse.AttrOut
	if status := f.attached.GetAttr(cancel, &fuse.GetAttrIn{InHeader: in.InHeader}, &a); !status.Ok() {
		return status
	}
	out.AttrValid = a.AttrValid
	out.AttrValidNsec = a.AttrValidNsec
	out.Statx = fuse.Statx{
		Mask: unix.STATX_BASIC_STATS | unix.STATX_BTIME,
		Ino:  a.Ino, Size: a.Size, Blocks: a.Blocks, Blksize: a.Blksize,
		Mode: uint16(a.Mode), Nlink: a.Nlink, Uid: a.Uid, Gid: a.Gid,
		RdevMajor: unix.Major(uint64(a.Rdev)), RdevMinor: unix.Minor(uint64(a.Rdev)),
		Atime: fuse.SxTime{Sec: a.Atime, Nsec: a.Atimensec},
		Mtime: fuse.SxTime{Sec: a.Mtime, Nsec: a.Mtimensec},
		Ctime: fuse.SxTime{Sec: a.Ctime, Nsec: a.Ctimensec},
	}
	last, _ := f.inodes.find(in.NodeId).LastAttr()
	if last.Ino == 0 { // in an attached tree
		out.Mask &^= unix.STATX_BTIME
	}
	out.Btime.Sec, out.Btime.Nsec = splitTime(last.Btime)
	return fuse.OK
}

// listLockedDirs returns the directories that the kernel locks for a command: the parents, and those that it removes
// or renames.
func (f *FS) listLockedDirs(c command.Command) (nodes []uint64) {
	removes := c.Kind() == command.KindUnlink || c.Kind() == command.KindRename
	for _, entry := range command.Paths(c) {
		dir := f.nodeID(entry.Dir)
		nodes = append(nodes, dir)
		if removes {
			nodes = append(nodes, f.dentries.FindSubdir(dir, entry.Path)) // 0 matches no directory
		}
	}
	return nodes
}

// mutate executes a metadata command and, if out is not nil, fills it with the resulting dentry.
func (f *FS) mutate(
	cancel <-chan struct{}, h *fuse.InHeader, op ioprofile.Op, name string, c command.Command, out *fuse.EntryOut,
) (status fuse.Status) {
	defer f.cfg.Profile.Begin(op, h.NodeId).End(&status)
	ctx, done := f.callers.accountedContext(cancel, h, mutationGrace)
	defer done()
	locked := f.listLockedDirs(c)
	if slices.ContainsFunc(locked, f.attached.Covers) {
		return fuse.EROFS
	}
	defer f.dentries.BeginMutation(locked...)()
	r := f.conn.Begin(h.Pid)
	e, ok := f.tryAsync(ctx, h, c)
	if !ok {
		var err error
		e.Attr, err = f.commit(ctx, h, c)
		if err != nil {
			return f.toStatus(c.Kind().String(), h.NodeId, err)
		}
	}
	if out != nil {
		f.fillEntry(out, r, h.NodeId, name, &e).pinEntryAttr(ctx, out, r)
	}
	return fuse.OK
}

// tryAsync executes a command without waiting for its commit, if directory delegations allow that.
func (f *FS) tryAsync(ctx context.Context, h *fuse.InHeader, c command.Command) (volume.Entry, bool) {
	if f.syncMetadata {
		return volume.Entry{}, false
	}
	cred := f.callers.basicCred(h)
	switch c := c.(type) {
	case *command.Mkdir, *command.Symlink, *command.Unlink, *command.SetAttr:
	case *command.Rename:
		f.callers.approve(cred, c.New.Dir)
	default:
		return volume.Entry{}, false
	}
	return f.cfg.Volume.MutateAsync(ctx, cred, c)
}

// commit executes a command on the leader.
func (f *FS) commit(ctx context.Context, h *fuse.InHeader, c command.Command) (posix.Attr, error) {
	cred := f.callers.cred(h)
	if r, ok := c.(*command.Rename); ok && r.New.Dir != r.Old.Dir {
		f.callers.approve(cred, r.New.Dir)
	}
	res, err := f.cfg.Volume.Mutate(ctx, cred, c)
	refused := errors.Is(err, syscall.EPERM) || errors.Is(err, syscall.EACCES)
	if refused && f.callers.approveEntries(ctx, f.cfg.Volume, h, cred, c) {
		res, err = f.cfg.Volume.Mutate(ctx, cred, c)
	}
	return res.Attr, err
}

// Mknod implements fuse.RawFileSystem.
func (f *FS) Mknod(cancel <-chan struct{}, in *fuse.MknodIn, name string, out *fuse.EntryOut) fuse.Status {
	mode := posix.Mode(in.Mode)
	umask := posix.Mode(in.Umask)
	c := &command.Create{At: f.at(in.NodeId, name), Mode: mode, Umask: umask, Rdev: in.Rdev, Exclusive: true}
	return f.mutate(cancel, &in.InHeader, ioprofile.OpCreate, name, c, out)
}

// Mkdir implements fuse.RawFileSystem.
func (f *FS) Mkdir(cancel <-chan struct{}, in *fuse.MkdirIn, name string, out *fuse.EntryOut) fuse.Status {
	c := &command.Mkdir{At: f.at(in.NodeId, name), Mode: posix.Mode(in.Mode), Umask: posix.Mode(in.Umask)}
	return f.mutate(cancel, &in.InHeader, ioprofile.OpMkdir, name, c, out)
}

// Symlink implements fuse.RawFileSystem.
func (f *FS) Symlink(cancel <-chan struct{}, h *fuse.InHeader, target, name string, out *fuse.EntryOut) fuse.Status {
	return f.mutate(cancel, h, ioprofile.OpLink, name, &command.Symlink{At: f.at(h.NodeId, name), Target: target}, out)
}

// Link implements fuse.RawFileSystem.
func (f *FS) Link(cancel <-chan struct{}, in *fuse.LinkIn, name string, out *fuse.EntryOut) fuse.Status {
	c := &command.Link{Old: f.at(in.Oldnodeid, ""), New: f.at(in.NodeId, name)}
	return f.mutate(cancel, &in.InHeader, ioprofile.OpLink, name, c, out)
}

// Unlink implements fuse.RawFileSystem.
func (f *FS) Unlink(cancel <-chan struct{}, h *fuse.InHeader, name string) fuse.Status {
	status := f.mutate(cancel, h, ioprofile.OpUnlink, name, &command.Unlink{At: f.at(h.NodeId, name)}, nil)
	if status.Ok() {
		f.cfg.Names.Remove(names.Dentry{Dir: h.NodeId, Name: name})
	}
	return status
}

// Rmdir implements fuse.RawFileSystem.
func (f *FS) Rmdir(cancel <-chan struct{}, h *fuse.InHeader, name string) fuse.Status {
	return f.mutate(cancel, h, ioprofile.OpRmdir, name, &command.Unlink{At: f.at(h.NodeId, name), Dir: true}, nil)
}

// Rename implements fuse.RawFileSystem.
func (f *FS) Rename(cancel <-chan struct{}, in *fuse.RenameIn, oldName, newName string) fuse.Status {
	c := &command.Rename{Old: f.at(in.NodeId, oldName), New: f.at(in.Newdir, newName), Flags: in.Flags}
	rename := func() fuse.Status { return f.mutate(cancel, &in.InHeader, ioprofile.OpRename, oldName, c, nil) }
	status := f.dentries.Rename(in.NodeId, oldName, in.Newdir, newName, rename)
	if status.Ok() {
		from := names.Dentry{Dir: in.NodeId, Name: oldName}
		to := names.Dentry{Dir: in.Newdir, Name: newName}
		f.cfg.Names.Rename(from, to, in.Flags&unix.RENAME_EXCHANGE != 0)
	}
	return status
}

// Readlink implements fuse.RawFileSystem.
func (f *FS) Readlink(cancel <-chan struct{}, h *fuse.InHeader) (_ []byte, status fuse.Status) {
	defer f.cfg.Profile.Begin(ioprofile.OpReadlink, h.NodeId).End(&status)
	e, ok := f.cfg.Volume.CachedEntry(f.at(h.NodeId, ""))
	if !ok || e.Link == "" {
		ctx, done := f.callers.accountedContext(cancel, h, interruptGrace)
		defer done()
		var err error
		e, err = f.cfg.Volume.FetchEntry(ctx, &wire.LookupRequest{At: f.at(h.NodeId, "")})
		if err != nil {
			return nil, f.toStatus("readlink", h.NodeId, err)
		}
	}
	f.cfg.Volume.TouchAtime(e.Attr)
	return []byte(e.Link), fuse.OK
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

var failTruncated = failpoint.New("mount.truncate.committed")

// SetAttr implements fuse.RawFileSystem.
func (f *FS) SetAttr(cancel <-chan struct{}, in *fuse.SetAttrIn, out *fuse.AttrOut) (status fuse.Status) {
	defer f.cfg.Profile.Begin(ioprofile.OpSetAttr, in.NodeId).End(&status)
	ctx, done := f.callers.accountedContext(cancel, &in.InHeader, interruptGrace)
	defer done()
	defer f.dentries.BeginMutation(in.NodeId)()
	r := f.conn.Begin(in.Pid)
	n := f.inodes.find(in.NodeId)
	if in.Valid&fuse.FATTR_SIZE != 0 {
		defer n.FreezeSize()()
	}
	attr, err := f.setAttr(ctx, n, in)
	if err != nil {
		return f.toStatus("setattr", in.NodeId, err)
	}
	a := &attr
	size := int64(in.Size)
	if in.Valid&fuse.FATTR_SIZE == 0 {
		size = n.PinSize(ctx, r, a.Size)
	} else if err := n.Truncate(ctx, r, size); err != nil {
		return f.toStatus("setattr", in.NodeId, err)
	}
	if a.Size != size { // another client has resized the file; leave that to the next getattr
		a.Size = size
		a.Writing = true
	}
	n.RecordSetattr(a, in.Valid&(fuse.FATTR_UID|fuse.FATTR_GID) != 0)
	// No lease applies: the kernel accepts this response even after a concurrent invalidation.
	out.SetTimeout(n.Lend(r, a, &volume.Lease{}, f.cfg.attrTimeout(a)))
	fillAttr(&out.Attr, a)
	return fuse.OK
}

// translateSetAttr returns the command for a request's changes other than the size.
func translateSetAttr(at command.At, in *fuse.SetAttrIn) *command.SetAttr {
	c := &command.SetAttr{
		At: at, NoFollow: true,
		Mode: posix.Mode(in.Mode).Perm(), UID: in.Uid, GID: in.Gid,
		Atime: posix.TimeOf(time.Unix(int64(in.Atime), int64(in.Atimensec))),
		Mtime: posix.TimeOf(time.Unix(int64(in.Mtime), int64(in.Mtimensec))),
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
	return c
}

// setAttr applies a request's new size, if any, and then its other changes.
func (f *FS) setAttr(ctx context.Context, n *inode, in *fuse.SetAttrIn) (posix.Attr, error) {
	c := translateSetAttr(f.at(in.NodeId, ""), in)
	capsRemoved := swap(n, &n.capsRemoved, false)
	if h := f.handles.file(in.Fh); h != nil && in.Valid&fuse.FATTR_FH != 0 {
		if err := h.prepareWrite(ctx); err != nil {
			return posix.Attr{}, err
		}
	}
	if in.Valid&fuse.FATTR_SIZE == 0 && c.Mask != 0 {
		if e, ok := f.tryAsync(ctx, &in.InHeader, c); ok {
			return e.Attr, nil
		}
	}
	empty := c.Mask == 0 && in.Valid&fuse.FATTR_SIZE == 0
	cred := f.callers.cred(&in.InHeader)
	if empty && capsRemoved && cred.UID == 0 && f.cfg.Volume.Privileged(f.ino(in.NodeId)) {
		c.Mask = command.SetKillPriv // precedes a write by root, which keeps the setuid bit
	} else if empty { // chown(-1, -1), which changes ctime
		cred = cred.WithoutApprovals() // the kernel permits it to everyone
		c.Mask = command.SetUID | command.SetGID
		c.UID = posix.KeepID
		c.GID = posix.KeepID
	}
	if in.Valid&fuse.FATTR_SIZE != 0 {
		if err := cmp.Or(f.truncate(ctx, n, in, cred), failTruncated.Pass()); err != nil {
			return posix.Attr{}, err
		}
	}
	if c.Mask == 0 {
		return f.cfg.Volume.Getattr(ctx, f.ino(in.NodeId))
	}
	res, err := f.cfg.Volume.Mutate(ctx, cred, c)
	// Before it modifies a setuid file, the kernel sends an empty setattr or, without CAP_HANDLE_KILLPRIV_V2, a chmod.
	if errors.Is(err, syscall.EPERM) && (empty && f.cfg.Volume.Privileged(f.ino(in.NodeId)) || n.onlyClearsSetid(c)) {
		c.Mask = command.SetKillPriv
		res, err = f.cfg.Volume.Mutate(ctx, cred, c)
		if errors.Is(err, syscall.EACCES) {
			return res.Attr, syscall.EPERM // the caller may not write, so it was a chown
		}
	}
	return res.Attr, err
}

func (n *inode) onlyClearsSetid(c *command.SetAttr) bool {
	last, _ := n.LastAttr()
	cleared := last.Mode & (syscall.S_ISUID | syscall.S_ISGID) &^ c.Mode
	return c.Mask == command.SetMode && cleared != 0 && c.Mode == last.Mode.Perm()&^cleared
}

// StatFs implements fuse.RawFileSystem.
func (f *FS) StatFs(cancel <-chan struct{}, h *fuse.InHeader, out *fuse.StatfsOut) (status fuse.Status) {
	defer f.cfg.Profile.Begin(ioprofile.OpStatFS, h.NodeId).End(&status)
	ctx, done := f.callers.context(cancel, h, interruptGrace)
	defer done()
	var quota wire.DirSpace // not from the last known reply, which may be for another directory
	r, err := f.statFS.fetch(ctx, func(ctx context.Context) (*wire.StatFSReply, error) {
		if f.isRoot(h.NodeId) { // the last request of umount(8); the unmount itself sends none
			if err := f.cfg.Volume.DrainMetadata(ctx); err != nil {
				return nil, err
			}
		}
		r, err := f.cfg.Volume.StatFS(ctx, f.ino(h.NodeId))
		if err == nil {
			quota = r.Quota
		}
		return r, err
	})
	if err != nil {
		return f.toStatus("statfs", h.NodeId, err)
	}
	replicas := int64(max(r.Replicas, 1))
	out.Bsize = 4096
	out.Frsize = 4096
	out.NameLen = posix.NameMax
	out.Blocks = uint64(r.Bytes / replicas / 4096)
	out.Bfree = uint64(r.Free / replicas / 4096)
	out.Bavail = out.Bfree
	out.Files = uint64(r.Inodes) + inodesFree
	out.Ffree = inodesFree
	if limit := quota.Limit.Bytes; limit > 0 {
		blocks := func(bytes int64) uint64 { return (uint64(bytes) + 4095) / 4096 }
		out.Blocks = blocks(limit)
		out.Bfree = out.Blocks - min(blocks(quota.Used.Bytes), out.Blocks)
		out.Bavail = min(blocks(quota.FreeBytes), out.Bfree)
	}
	if limit := quota.Limit.Files; limit > 0 {
		out.Files, out.Ffree = uint64(limit), uint64(max(limit-quota.Used.Files, 0))
	}
	return fuse.OK
}

// inodesFree is the nominal count reported to df -i. Inodes are limited only by memory.
const inodesFree = 1 << 32
