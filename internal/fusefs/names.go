package fusefs

import (
	"context"
	"errors"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Lookup implements fuse.RawFileSystem.
func (f *FS) Lookup(cancel <-chan struct{}, h *fuse.InHeader, name string, out *fuse.EntryOut) fuse.Status {
	if f.familiar.lacks(posix.Ino(h.NodeId), name, f.cfg.Volume.Claimed(posix.Ino(h.NodeId))) {
		f.known.Done(zones.Hit, 1)
		return fuse.ENOENT
	}
	ctx, done := f.about(cancel, h, patience)
	defer done()
	lease := f.cfg.Volume.Lease()
	r, err := f.cfg.Volume.Lookup(ctx, &wire.LookupRequest{
		At: at(h.NodeId, name), NoFollow: true, Cred: *f.cred(h), Session: lease.Session, Lease: true,
	})
	if err != nil {
		return f.status("lookup", h.NodeId, err)
	}
	lease.Lease = r.Lease
	f.known.Done(kept(&lease), 1)
	if r.Attr.Ino == 0 {
		if f.familiar.inVain(posix.Ino(h.NodeId)) {
			f.learn(ctx, posix.Ino(h.NodeId))
		}
		out.SetEntryTimeout(f.names.keep(posix.Ino(h.NodeId), name, &lease, 0)) // an entry without an inode says that there is none
		return fuse.OK
	}
	f.setEntry(out, h.NodeId, name, &r.Attr, lease)
	return fuse.OK
}

// kept returns what became of a name that was asked for: the kernel keeps those with a lease.
func kept(l *volume.Lease) zones.CacheStatus {
	if l.Name() > 0 {
		return zones.Miss
	}
	return zones.Bypass
}

// told notes attributes that the kernel is told again, and returns what has become of the ones before.
func (f *FS) told(a *posix.Attr) zones.CacheStatus {
	f.mu.Lock()
	defer f.mu.Unlock()
	n, known := f.nodes[a.Ino]
	before := n.told
	if n.told = a.Version; known {
		f.nodes[a.Ino] = n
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

// learn has all names of a directory that has few, or that this mount has for itself, so that the next ones that are looked up and do not
// exist cost no question.
func (f *FS) learn(ctx context.Context, dir posix.Ino) {
	lease, claim := f.cfg.Volume.Lease(), f.cfg.Volume.Claimed(dir)
	var all []posix.Dirent
	for {
		q := &wire.ReadDirRequest{Dir: dir, Session: lease.Session}
		if len(all) > 0 {
			q.After = all[len(all)-1].Name
		}
		r, err := f.cfg.Volume.ReadDir(ctx, q)
		if err != nil || !r.End && (claim == 0 || len(all) > familiarNames) {
			return
		}
		if all = append(all, r.Entries...); r.End {
			lease.NameMs, lease.Term = r.NameMs, r.Term
			f.familiar.listed(dir, all, &lease, claim)
			return
		}
	}
}

// GetAttr implements fuse.RawFileSystem.
func (f *FS) GetAttr(cancel <-chan struct{}, in *fuse.GetAttrIn, out *fuse.AttrOut) fuse.Status {
	if a, ok := f.cfg.Volume.Promised(posix.Ino(in.NodeId)); ok {
		f.known.Done(zones.Hit, 1)
		out.SetTimeout(f.cfg.attrTimeout(&a))
		f.setAttr(&out.Attr, &a)
		return fuse.OK
	}
	if a, left := f.familiar.attrOf(posix.Ino(in.NodeId)); left > 0 {
		f.known.Done(zones.Hit, 1)
		out.SetTimeout(left)
		f.setAttr(&out.Attr, &a)
		return fuse.OK
	}
	ctx, done := f.about(cancel, &in.InHeader, patience)
	defer done()
	left := time.Duration(0) // what is known of the root while the cluster is gone has no lease
	status := zones.Stale    // and is this
	get := func(ctx context.Context) (posix.Attr, error) {
		lease, q := f.cfg.Volume.Lease(), f.familiar.ask(posix.Ino(in.NodeId))
		r, err := f.cfg.Volume.Lookup(ctx, &wire.LookupRequest{At: at(in.NodeId, ""), Session: lease.Session, Lease: true})
		if err != nil {
			return posix.Attr{}, err
		}
		lease.Lease = r.Lease
		left = lease.Attr()
		f.familiar.hear(q, &r.Attr, &lease)
		status = f.told(&r.Attr)
		return r.Attr, nil
	}
	var a posix.Attr
	var err error
	if in.NodeId == fuse.FUSE_ROOT_ID {
		a, err = f.root.ask(ctx, get)
	} else {
		a, err = get(ctx)
	}
	if err != nil {
		return f.status("getattr", in.NodeId, err)
	}
	f.known.Done(status, 1)
	out.SetTimeout(max(left, f.cfg.attrTimeout(&a)))
	f.setAttr(&out.Attr, &a)
	return fuse.OK
}

// change carries out a command whose result is an inode with a name, and describes it to the kernel. over is told the result.
func (f *FS) change(cancel <-chan struct{}, h *fuse.InHeader, name string, c command.Command, out *fuse.EntryOut, over func(*posix.Attr)) fuse.Status {
	ctx, done := f.about(cancel, h, changePatience)
	defer done()
	res, err := f.cfg.Volume.Mutate(ctx, f.cred(h), c)
	if err != nil {
		over(nil)
		return f.status(c.Kind().String(), h.NodeId, err)
	}
	if over(&res.Attr); out != nil {
		f.setEntry(out, h.NodeId, name, &res.Attr, volume.Lease{})
	}
	return fuse.OK
}

// Mknod implements fuse.RawFileSystem.
func (f *FS) Mknod(cancel <-chan struct{}, in *fuse.MknodIn, name string, out *fuse.EntryOut) fuse.Status {
	c := &command.Create{At: at(in.NodeId, name), Mode: posix.Mode(in.Mode), Umask: posix.Mode(in.Umask), Rdev: in.Rdev, Exclusive: true}
	return f.change(cancel, &in.InHeader, name, c, out, f.familiar.making(posix.Ino(in.NodeId), name))
}

// Mkdir implements fuse.RawFileSystem.
func (f *FS) Mkdir(cancel <-chan struct{}, in *fuse.MkdirIn, name string, out *fuse.EntryOut) fuse.Status {
	c := &command.Mkdir{At: at(in.NodeId, name), Mode: posix.Mode(in.Mode), Umask: posix.Mode(in.Umask)}
	return f.change(cancel, &in.InHeader, name, c, out, f.familiar.making(posix.Ino(in.NodeId), name))
}

// Symlink implements fuse.RawFileSystem.
func (f *FS) Symlink(cancel <-chan struct{}, h *fuse.InHeader, target, name string, out *fuse.EntryOut) fuse.Status {
	return f.change(cancel, h, name, &command.Symlink{At: at(h.NodeId, name), Target: target}, out, f.familiar.making(posix.Ino(h.NodeId), name))
}

// Link implements fuse.RawFileSystem.
func (f *FS) Link(cancel <-chan struct{}, in *fuse.LinkIn, name string, out *fuse.EntryOut) fuse.Status {
	return f.change(cancel, &in.InHeader, name, &command.Link{Old: at(in.Oldnodeid, ""), New: at(in.NodeId, name)}, out, f.familiar.making(posix.Ino(in.NodeId), name))
}

// Unlink implements fuse.RawFileSystem.
func (f *FS) Unlink(cancel <-chan struct{}, h *fuse.InHeader, name string) fuse.Status {
	return f.change(cancel, h, name, &command.Unlink{At: at(h.NodeId, name)}, nil, f.familiar.changing(posix.Ino(h.NodeId)))
}

// Rmdir implements fuse.RawFileSystem.
func (f *FS) Rmdir(cancel <-chan struct{}, h *fuse.InHeader, name string) fuse.Status {
	return f.change(cancel, h, name, &command.Unlink{At: at(h.NodeId, name), Dir: true}, nil, f.familiar.moving(posix.Ino(h.NodeId), name))
}

// Rename implements fuse.RawFileSystem.
func (f *FS) Rename(cancel <-chan struct{}, in *fuse.RenameIn, oldName, newName string) fuse.Status {
	c := &command.Rename{Old: at(in.NodeId, oldName), New: at(in.Newdir, newName), Flags: in.Flags}
	f.names.move(posix.Ino(in.NodeId), oldName, posix.Ino(in.Newdir), newName)
	return f.change(cancel, &in.InHeader, oldName, c, nil, f.familiar.moving(posix.Ino(in.Newdir), newName))
}

// Readlink implements fuse.RawFileSystem.
func (f *FS) Readlink(cancel <-chan struct{}, h *fuse.InHeader) ([]byte, fuse.Status) {
	ctx, done := f.about(cancel, h, patience)
	defer done()
	r, err := f.cfg.Volume.Lookup(ctx, &wire.LookupRequest{At: at(h.NodeId, ""), NoFollow: true, Cred: *f.cred(h)})
	if err != nil {
		return nil, f.status("readlink", h.NodeId, err)
	}
	f.cfg.Volume.HasRead(r.Attr)
	return []byte(r.Link), fuse.OK
}

// Access implements fuse.RawFileSystem.
func (f *FS) Access(cancel <-chan struct{}, in *fuse.AccessIn) fuse.Status {
	ctx, done := f.about(cancel, &in.InHeader, patience)
	defer done()
	r := &wire.LookupRequest{At: at(in.NodeId, ""), NoFollow: true, Cred: *f.cred(&in.InHeader), Access: posix.Mode(in.Mask & 7)}
	_, err := f.cfg.Volume.Lookup(ctx, r)
	return f.status("access", in.NodeId, err)
}

// setAttrBits pairs the kernel's bits with the command's. Setuid and setgid go by the state's own rules.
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
	ctx, done := f.about(cancel, &in.InHeader, patience)
	defer done()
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
	if empty { // chown(-1, -1), which changes ctime
		c.Mask, c.UID, c.GID = command.SetUID|command.SetGID, posix.Keep, posix.Keep
	}
	defer f.familiar.changing(posix.Ino(in.NodeId))(nil)
	cred := f.cred(&in.InHeader)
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
		c.Mask = command.SetKill // the kernel sends the same before it changes the data of such a file
		res, err = f.cfg.Volume.Mutate(ctx, cred, c)
	}
	if err != nil {
		return f.status("setattr", in.NodeId, err)
	}
	// Without a lease: the kernel takes these attributes even if they became invalid on the way.
	out.SetTimeout(f.cfg.attrTimeout(&res.Attr))
	f.setAttr(&out.Attr, &res.Attr)
	return fuse.OK
}

// GetXAttr implements fuse.RawFileSystem.
func (f *FS) GetXAttr(cancel <-chan struct{}, h *fuse.InHeader, name string, dest []byte) (uint32, fuse.Status) {
	ctx, done := f.about(cancel, h, patience)
	defer done()
	r, err := f.cfg.Volume.Xattr(ctx, &wire.XattrRequest{At: at(h.NodeId, ""), NoFollow: true, Cred: *f.cred(h), Name: name})
	if err != nil {
		return 0, f.status("getxattr", h.NodeId, err)
	}
	return fit(dest, r.Value)
}

// ListXAttr implements fuse.RawFileSystem.
func (f *FS) ListXAttr(cancel <-chan struct{}, h *fuse.InHeader, dest []byte) (uint32, fuse.Status) {
	ctx, done := f.about(cancel, h, patience)
	defer done()
	r, err := f.cfg.Volume.Xattr(ctx, &wire.XattrRequest{At: at(h.NodeId, ""), NoFollow: true, Cred: *f.cred(h)})
	if err != nil {
		return 0, f.status("listxattr", h.NodeId, err)
	}
	var list []byte
	for _, n := range r.Names {
		list = append(append(list, n...), 0)
	}
	return fit(dest, list)
}

// fit copies an answer to where the kernel wants it, or tells how much room it takes.
func fit(dest, answer []byte) (uint32, fuse.Status) {
	if len(answer) > len(dest) {
		return uint32(len(answer)), fuse.ERANGE
	}
	return uint32(copy(dest, answer)), fuse.OK
}

// SetXAttr implements fuse.RawFileSystem.
func (f *FS) SetXAttr(cancel <-chan struct{}, in *fuse.SetXAttrIn, name string, value []byte) fuse.Status {
	c := &command.SetXattr{At: at(in.NodeId, ""), NoFollow: true, Name: name, Value: value, Flags: in.Flags}
	return f.change(cancel, &in.InHeader, name, c, nil, f.familiar.changing(posix.Ino(in.NodeId)))
}

// RemoveXAttr implements fuse.RawFileSystem.
func (f *FS) RemoveXAttr(cancel <-chan struct{}, h *fuse.InHeader, name string) fuse.Status {
	return f.change(cancel, h, name, &command.RemoveXattr{At: at(h.NodeId, ""), NoFollow: true, Name: name}, nil, f.familiar.changing(posix.Ino(h.NodeId)))
}

// StatFs implements fuse.RawFileSystem.
func (f *FS) StatFs(cancel <-chan struct{}, h *fuse.InHeader, out *fuse.StatfsOut) fuse.Status {
	ctx, done := f.during(cancel)
	defer done()
	r, err := f.space.ask(ctx, f.cfg.Volume.StatFS)
	if err != nil {
		return f.status("statfs", h.NodeId, err)
	}
	copies := int64(max(r.Replicas, 1))
	out.Bsize, out.Frsize, out.NameLen = 4096, 4096, posix.NameMax
	out.Blocks = uint64(r.Bytes / copies / 4096)
	out.Bfree = uint64(r.Free / copies / 4096)
	out.Bavail = out.Bfree
	out.Files, out.Ffree = uint64(r.Inodes)+inodesFree, inodesFree
	return fuse.OK
}

// inodesFree is what df -i shows: the number of inodes has no limit but memory.
const inodesFree = 1 << 32
