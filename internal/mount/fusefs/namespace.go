package fusefs

import (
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

	// The cache answers most lookups, without the cost of a context. It cannot if the thread is retrying after
	// ESTALE, and needs the file that has the name now. Nor can it for a squashed caller, since the kernel has
	// checked the search permission for the real user, and only the leader checks it for the anonymous one. That
	// covers only the lookups that reach us: the kernel shares its cached dentries among all users.
	if e, ok := f.cfg.Volume.CachedEntry(f.at(h.NodeId, name)); ok && !retrying && !f.callers.isSquashed(h) {
		f.metaStats.Record(zones.Hit, 1)
		return f.answerLookup(cancel, h, out, r, name, &e)
	}

	ctx, done := f.callers.accountedContext(cancel, h, interruptGrace)
	defer done()

	f.dentries.BeginLookup(r, h.NodeId)

	// These names come from the decoding of a file handle, and never from a path walk.
	if name == "." || name == ".." {
		return f.lookupHandle(ctx, h, name, out)
	}

	// This takes the name from the cache too, so the same conditions apply.
	if !retrying && !f.callers.isSquashed(h) {
		if e, ok := f.cfg.Volume.StatSharedLog(ctx, f.callers.basicCred(h), f.at(h.NodeId, name)); ok {
			f.metaStats.Record(zones.Updating, 1)
			return f.answerLookup(cancel, h, out, r, name, &e)
		}
		if e, ok := f.fetchStaleEntry(ctx, h, name); ok {
			f.metaStats.Record(zones.Bypass, 1)
			return f.answerLookup(cancel, h, out, r, name, &e)
		}
	}

	for {
		e, err := f.fetchEntry(ctx, h, name)
		if f.isDeleted(ctx, err, h.NodeId) {
			return fuse.ENOENT
		}
		if err != nil {
			return f.toStatus("lookup", h.NodeId, err)
		}
		f.metaStats.Record(lookupCacheStatus(&e.Lease), 1)

		// The kernel retries only once. If the file were replaced again before the open, the application would get
		// ESTALE for a name that has always existed, so keep it alive. If even that comes too late, another client has
		// changed the name, and we start over.
		if retrying && e.Attr.Mode.IsRegular() && !f.pin(ctx, h, name, &e) {
			continue
		}
		return f.answerLookup(cancel, h, out, r, name, &e)
	}
}

// fetchStaleEntry looks up a name in a node's metadata cache, if the mount accepts stale names and attributes.
func (f *FS) fetchStaleEntry(ctx context.Context, h *fuse.InHeader, name string) (volume.Entry, bool) {
	maxAge := min(f.cfg.EntryTimeout, f.cfg.AttrTimeout)
	if maxAge == 0 {
		return volume.Entry{}, false
	}

	// The kernel may have newer attributes, from an open for example. It would take an older size for a truncation, and
	// cut off the file's readers. So only the leader may tell it of a change.
	agreesWithKernel := func(a *posix.Attr) bool {
		for _, n := range f.inodes.listNodes(a.Ino) {
			if last, _ := n.LastAttr(); last.Version != a.Version || last.Writing {
				return false
			}
		}
		return !a.Writing
	}
	req := wire.LookupRequest{At: f.at(h.NodeId, name), Cred: *f.callers.basicCred(h)}
	return f.cfg.Volume.FetchStaleEntry(ctx, req, maxAge, agreesWithKernel)
}

// fetchEntry looks up a name at the leader.
func (f *FS) fetchEntry(ctx context.Context, h *fuse.InHeader, name string) (volume.Entry, error) {
	// The kernel's approval of the directory usually suffices, which saves reading the caller's groups from /proc.
	// It is void if the directory's mode or owner has changed since, and then the groups may matter.
	e, err := f.cfg.Volume.FetchEntry(ctx, &wire.LookupRequest{At: f.at(h.NodeId, name), Cred: *f.callers.basicCred(h)})
	if errors.Is(err, syscall.EACCES) {
		return f.cfg.Volume.FetchEntry(ctx, &wire.LookupRequest{At: f.at(h.NodeId, name), Cred: *f.callers.cred(h)})
	}
	return e, err
}

func (f *FS) answerLookup(
	cancel <-chan struct{}, h *fuse.InHeader, out *fuse.EntryOut, r kcache.Request, name string, e *volume.Entry,
) fuse.Status {
	found := names.Dentry{Dir: h.NodeId, Name: name}

	// Node ID 0 says that the name is absent. It gets no timeout; see kcache.Dentries.
	if e.Attr.Ino == 0 {
		f.inodes.recordAbsent(r, found)
		return fuse.OK
	}
	if hasHardLinks(&e.Attr) {
		f.confirmLinks(cancel, h, found, &e.Attr)
	}
	mayRetry := e.Attr.Mode.IsDir() && f.inodes.followMove(r, found, e.Attr.Ino, f.retries.isRetrying(h))
	f.fillEntry(out, r, found, e, 0)
	if mayRetry {
		// Without a timeout, the thread's next use of the directory causes a getattr, which confirms the move.
		f.retries.begin(h, "")
		out.SetAttrTimeout(0)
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

	// The request is timed before the attributes are read, so that kcache can tell a size that a concurrent write
	// has overtaken from a truncation.
	r := f.conn.Begin(in.Pid)
	n := f.inodes.find(in.NodeId)
	if n.confirmMove(in.Pid) {
		f.retries.finish(&in.InHeader)
	}

	// Package kcache bounds the number of attempts.
	for {
		status, isOutdated := f.answerGetAttr(cancel, r, n, in, out)
		if !isOutdated {
			return status
		}

		// With attr_timeout, the outdated attributes may be from a node's cache, which would return them again.
		f.cfg.Volume.Cluster.Caches.Invalidate()
		r = r.Refetch()
	}
}

// failRevalidation lets tests change a file after a getattr has fetched its attributes.
var failRevalidation = failpoint.New("mount.getattr.before-revalidate")

// answerGetAttr makes one attempt to fill in out. isOutdated means that a change has overtaken the attributes, and
// that they must be fetched again.
func (f *FS) answerGetAttr(
	cancel <-chan struct{}, r kcache.Request, n *inode, in *fuse.GetAttrIn, out *fuse.AttrOut,
) (_ fuse.Status, isOutdated bool) {
	e, ok := f.cfg.Volume.CachedEntry(f.at(in.NodeId, ""))
	cached := zones.Hit
	if !ok {
		var err error
		e, cached, err = f.fetchAttr(cancel, n, in)
		if err != nil {
			// After ESTALE, the kernel walks the path again; see staleRetries.
			f.retries.record(&in.InHeader, err)
			return f.toStatus("getattr", in.NodeId, err), false
		}
	} else if f.isRoot(in.NodeId) {
		// Keep the fallback for an unreachable cluster as recent as the cache.
		f.rootAttr.value.Store(new(e.Attr))
	}
	f.metaStats.Record(cached, 1)
	f.attached.Observe(in.NodeId, &e.Attr)

	// The kernel opens a FIFO or socket without a request, but checks its mode first. Through a second node, the caller
	// would not reach the processes that use the first.
	if isSpecial(e.Attr.Mode) && n.hasSiblings.Load() && !f.retries.isLastAttempt(&in.InHeader) {
		if first := f.inodes.listNodes(e.Attr.Ino)[0]; first != n {
			return f.redirect(cancel, &in.InHeader, first), false
		}
	}

	timeout := n.Lend(r, &e.Attr, nodeLease{lease: &e.Lease, node: n}, f.cfg.attrTimeout(&e.Attr))

	// The kernel passes a file handle only on behalf of a read or seek, which depend on its cached size and pages.
	reading := in.Flags()&fuse.FUSE_GETATTR_FH != 0
	n.fillAttr(&out.Attr, &e.Attr)
	if n.Admit(r, &e.Attr, reading) {
		out.SetTimeout(timeout)
		return fuse.OK, false
	}

	// The pages or the size need work that may block, so only this path pays for a context. Its response gets no
	// timeout, so that the kernel asks again, whether or not it applies this one.
	ctx, done := f.callers.context(cancel, &in.InHeader, interruptGrace)
	defer done()
	err := failRevalidation.Pass()
	if err == nil {
		err = n.Revalidate(ctx, r, &e.Attr, reading)
	}
	if errors.Is(err, kcache.ErrOutdated) {
		return fuse.OK, true
	}
	return f.toStatus("getattr", in.NodeId, err), false
}

// fetchAttr gets the attributes that are not in the metadata cache.
func (f *FS) fetchAttr(
	cancel <-chan struct{}, n *inode, in *fuse.GetAttrIn,
) (e volume.Entry, _ zones.CacheStatus, err error) {
	ctx, done := f.callers.accountedContext(cancel, &in.InHeader, interruptGrace)
	defer done()

	if e, ok := f.cfg.Volume.StatSharedLog(ctx, f.callers.basicCred(&in.InHeader), f.at(in.NodeId, "")); ok {
		return e, zones.Updating, nil
	}

	status := zones.Stale // remains if the last known attributes are used
	get := func(ctx context.Context) (_ posix.Attr, err error) {
		// No credentials are needed: stat requires no permission on the inode itself, and no name is resolved.
		req := &wire.LookupRequest{At: f.at(in.NodeId, "")}

		// If the true size cannot be recovered, stat(2) may show the last committed one. A read or seek must fail,
		// rather than take that for the end of the file.
		req.Exact = in.Flags()&fuse.FUSE_GETATTR_FH != 0
		e, err = f.cfg.Volume.FetchEntry(ctx, req)
		if err == nil {
			status = n.attrCacheStatus(&e.Attr)
		}
		return e.Attr, err
	}

	// df and similar tools stat every mount point, and must not hang on an unreachable cluster.
	if f.isRoot(in.NodeId) {
		e.Attr, err = f.rootAttr.fetch(ctx, get)
	} else {
		_, err = get(ctx)
	}

	// The cluster keeps a deleted inode only while it is open, and a working directory is not. As on a local file
	// system, stat must still work on it.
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

	// The attributes come from the layer for attached trees, which passes Statx on to us even for its own nodes.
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

	// The response to a getattr has no birth time, but the call has recorded the full attributes. It records none
	// for a node of an attached tree.
	last, _ := f.inodes.find(in.NodeId).LastAttr()
	if last.Ino == 0 {
		out.Mask &^= unix.STATX_BTIME
	}
	out.Btime.Sec, out.Btime.Nsec = splitTime(last.Btime)
	return fuse.OK
}

// mutation is a request that changes metadata.
type mutation struct {
	op    ioprofile.Op
	cmd   command.Command
	name  string // the entry of the request's directory that it concerns, if any
	other uint64 // the new directory of a rename, or the source of a link

	// nodes are those whose dentries the kernel is going to add, move or remove. Either may be nil.
	nodes [2]*inode
}

// mutate executes a metadata command and, if out is not nil, fills it with the resulting dentry.
func (f *FS) mutate(cancel <-chan struct{}, h *fuse.InHeader, m mutation, out *fuse.EntryOut) (status fuse.Status) {
	defer f.cfg.Profile.Begin(m.op, h.NodeId).End(&status)
	ctx, done := f.callers.accountedContext(cancel, h, mutationGrace)
	defer done()

	// Checking for read-only attachments here covers both ends of a rename or link.
	isAttached := func(n *inode) bool { return n != nil && f.attached.Covers(n.id) }
	if f.attached.Covers(h.NodeId) || f.attached.Covers(m.other) || slices.ContainsFunc(m.nodes[:], isAttached) {
		return f.attached.RefuseChange()
	}

	// The request is timed before the command runs, so that kcache can recognize a size in its result that a
	// concurrent write has overtaken.
	r := f.conn.Begin(h.Pid)

	if out != nil {
		f.dentries.BeginChange(r, h.NodeId, "")
	}

	// Under a delegation, the command is queued and needs no round trip. In all other cases the leader decides.
	e, err := f.tryAsync(ctx, h, m)
	if err == volume.ErrMustCommit {
		e.Attr, err = f.commit(ctx, h, m)
	}
	if err != nil {
		if volume.IsErrno(err, command.ErrModified) { // see findExpectedDir
			f.retries.begin(h, "")
			return fuse.Status(syscall.ESTALE)
		}
		if m.name != "" && (f.isDeleted(ctx, err, h.NodeId) || m.other != 0 && f.isDeleted(ctx, err, m.other)) {
			return fuse.ENOENT
		}
		f.retries.record(h, err)
		return f.toStatus(m.cmd.Kind().String(), h.NodeId, err)
	}

	// The kernel applies these attributes unconditionally. For a link to a file with cached readers, they must
	// therefore not change the size. m.other is 0 here, except for a link, which keeps the node of its source.
	if out != nil {
		f.fillEntry(out, r, names.Dentry{Dir: h.NodeId, Name: m.name}, &e, m.other).pinEntryAttr(ctx, out, r)
	}
	return fuse.OK
}

// tryAsync executes a command without waiting for its commit, if directory delegations allow that.
// Otherwise it returns [volume.ErrMustCommit].
func (f *FS) tryAsync(ctx context.Context, h *fuse.InHeader, m mutation) (volume.Entry, error) {
	if f.syncMetadata {
		return volume.Entry{}, volume.ErrMustCommit
	}

	// The kernel has checked both directories of a rename, but the credentials cover only the old one.
	by := f.callers.asyncCaller(h)
	if m.cmd.Kind() == command.KindRename {
		f.callers.approve(by.Cred, m.other)
	}
	return f.cfg.Volume.MutateAsync(ctx, by, m.cmd)
}

// commit executes a command on the leader.
func (f *FS) commit(ctx context.Context, h *fuse.InHeader, m mutation) (posix.Attr, error) {
	// The kernel must not show the old link counts once other hosts can see the new ones.
	for _, n := range m.nodes {
		if n != nil {
			n.InvalidateFor(h.Pid)
		}
	}

	c := m.cmd
	cred := f.callers.cred(h)

	// The kernel has checked both directories of a rename, but cred covers only the old one.
	if r, ok := c.(*command.Rename); ok && r.New.Dir != r.Old.Dir {
		f.callers.approve(cred, m.other)
	}
	res, err := f.cfg.Volume.Mutate(ctx, cred, c)

	// FUSE does not pass on capabilities, which may permit what the leader has refused, as in a sticky directory.
	// Finding out costs more lookups, so it is done only now.
	refused := errors.Is(err, syscall.EPERM) || errors.Is(err, syscall.EACCES)
	if refused && f.callers.approveEntries(ctx, f.cfg.Volume, h, cred, c) {
		res, err = f.cfg.Volume.Mutate(ctx, cred, c)
	}

	// The kernel updates the attributes of the files that it has looked up. But another client may have given their
	// names to other files since, and our own command causes no recall of those.
	if c.Kind() == command.KindUnlink || c.Kind() == command.KindRename {
		for i, ino := range res.Affected {
			for _, n := range f.inodes.listNodes(ino) {
				if n != m.nodes[i] {
					n.Invalidate()
				}
			}
		}
	}
	return res.Attr, err
}

// Mknod implements fuse.RawFileSystem.
func (f *FS) Mknod(cancel <-chan struct{}, in *fuse.MknodIn, name string, out *fuse.EntryOut) fuse.Status {
	mode := posix.Mode(in.Mode)
	umask := posix.Mode(in.Umask)
	c := &command.Create{At: f.at(in.NodeId, name), Mode: mode, Umask: umask, Rdev: in.Rdev, Exclusive: true}
	return f.mutate(cancel, &in.InHeader, mutation{op: ioprofile.OpCreate, cmd: c, name: name}, out)
}

// Mkdir implements fuse.RawFileSystem.
func (f *FS) Mkdir(cancel <-chan struct{}, in *fuse.MkdirIn, name string, out *fuse.EntryOut) fuse.Status {
	c := &command.Mkdir{At: f.at(in.NodeId, name), Mode: posix.Mode(in.Mode), Umask: posix.Mode(in.Umask)}
	return f.mutate(cancel, &in.InHeader, mutation{op: ioprofile.OpMkdir, cmd: c, name: name}, out)
}

// Symlink implements fuse.RawFileSystem.
func (f *FS) Symlink(cancel <-chan struct{}, h *fuse.InHeader, target, name string, out *fuse.EntryOut) fuse.Status {
	c := &command.Symlink{At: f.at(h.NodeId, name), Target: target}
	return f.mutate(cancel, h, mutation{op: ioprofile.OpLink, cmd: c, name: name}, out)
}

// Link implements fuse.RawFileSystem.
func (f *FS) Link(cancel <-chan struct{}, in *fuse.LinkIn, name string, out *fuse.EntryOut) fuse.Status {
	c := &command.Link{Old: f.at(in.Oldnodeid, ""), New: f.at(in.NodeId, name)}
	source := f.inodes.find(in.Oldnodeid)
	resume := suspendLoans(source)
	defer resume()
	m := mutation{op: ioprofile.OpLink, cmd: c, name: name, other: in.Oldnodeid, nodes: [2]*inode{source}}
	return f.mutate(cancel, &in.InHeader, m, out)
}

// Unlink implements fuse.RawFileSystem.
func (f *FS) Unlink(cancel <-chan struct{}, h *fuse.InHeader, name string) fuse.Status {
	return f.remove(cancel, h, ioprofile.OpUnlink, name)
}

// Rmdir implements fuse.RawFileSystem.
func (f *FS) Rmdir(cancel <-chan struct{}, h *fuse.InHeader, name string) fuse.Status {
	return f.remove(cancel, h, ioprofile.OpRmdir, name)
}

func (f *FS) remove(cancel <-chan struct{}, h *fuse.InHeader, op ioprofile.Op, name string) fuse.Status {
	entry := names.Dentry{Dir: h.NodeId, Name: name}
	victim := f.inodes.findByName(entry)
	resume := suspendLoans(victim)
	defer resume()
	f.dentries.BeginChange(f.conn.Begin(h.Pid), h.NodeId, name)

	c := &command.Unlink{At: f.at(h.NodeId, name), Dir: op == ioprofile.OpRmdir}
	c.ExpectedDir = f.findExpectedDir(h, victim)
	status := f.mutate(cancel, h, mutation{op: op, cmd: c, name: name, nodes: [2]*inode{victim}}, nil)
	if status.Ok() {
		f.inodes.move(victim, entry, names.Dentry{})
		f.cfg.Names.Remove(entry)
	}
	return status
}

// findExpectedDir returns the field ExpectedDir for a command that removes or replaces victim, which may be nil.
//
// After a success, the kernel marks the directory that it has looked up as dead. If another host has moved that
// directory away meanwhile, the processes that use it would get ENOENT. So the leader refuses such a command, and
// ESTALE makes the kernel start over. The kernel does that only once, so a retry carries no condition.
func (f *FS) findExpectedDir(h *fuse.InHeader, victim *inode) posix.Ino {
	if victim == nil || f.retries.isRetrying(h) {
		return 0
	}
	if a, _ := victim.LastAttr(); a.Mode.IsDir() {
		return a.Ino
	}
	return 0
}

// Rename implements fuse.RawFileSystem.
func (f *FS) Rename(cancel <-chan struct{}, in *fuse.RenameIn, oldName, newName string) fuse.Status {
	from := names.Dentry{Dir: in.NodeId, Name: oldName}
	to := names.Dentry{Dir: in.Newdir, Name: newName}
	exchange := in.Flags&unix.RENAME_EXCHANGE != 0

	// The nodes are found first, because other threads' lookups see the rename as soon as it is committed.
	source := f.inodes.findByName(from)
	target := f.inodes.findByName(to)
	resume := suspendLoans(source, target)
	defer resume()
	f.dentries.BeginRename(f.conn.Begin(in.Pid), in.NodeId, oldName, in.Newdir, newName)

	c := &command.Rename{Old: f.at(in.NodeId, oldName), New: f.at(in.Newdir, newName), Flags: in.Flags}
	if !exchange {
		c.ExpectedDir = f.findExpectedDir(&in.InHeader, target)
	}
	m := mutation{op: ioprofile.OpRename, cmd: c, name: oldName, other: in.Newdir, nodes: [2]*inode{source, target}}
	if status := f.mutate(cancel, &in.InHeader, m, nil); !status.Ok() {
		return status
	}

	if exchange {
		f.inodes.move(target, to, from)
	} else {
		f.inodes.move(target, to, names.Dentry{})
	}
	f.inodes.move(source, from, to)
	f.cfg.Names.Rename(from, to, exchange)
	return fuse.OK
}

// Readlink implements fuse.RawFileSystem.
func (f *FS) Readlink(cancel <-chan struct{}, h *fuse.InHeader) (_ []byte, status fuse.Status) {
	defer f.cfg.Profile.Begin(ioprofile.OpReadlink, h.NodeId).End(&status)
	e, ok := f.cfg.Volume.CachedEntry(f.at(h.NodeId, ""))

	// The cache may have a symlink's attributes without its target.
	if !ok || e.Link == "" {
		ctx, done := f.callers.accountedContext(cancel, h, interruptGrace)
		defer done()
		var err error
		e, err = f.cfg.Volume.FetchEntry(ctx, &wire.LookupRequest{At: f.at(h.NodeId, "")})

		// A target never changes, so that of the lookup is right for a link that has been replaced since.
		if target := f.inodes.find(h.NodeId).linkTarget.Load(); target != nil && f.isDeleted(ctx, err, h.NodeId) {
			return []byte(*target), fuse.OK
		}
		if err != nil {
			f.retries.record(h, err)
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

	// Correctness does not depend on the shorter grace. It matters only once the caller is dying, and a setattr whose
	// outcome is unknown can be repeated, unlike a rename or an append. Extended attributes get the longer one only
	// because they share mutate.
	ctx, done := f.callers.accountedContext(cancel, &in.InHeader, interruptGrace)
	defer done()

	r := f.conn.Begin(in.Pid)
	n := f.inodes.find(in.NodeId)

	// Until a truncation is answered, the kernel ignores smaller sizes, although the file may already be shorter. A
	// short page read in that time would show its padding as data, so kcache must know before the change is made.
	if in.Valid&fuse.FATTR_SIZE != 0 {
		thaw := n.FreezeSize()
		defer thaw()
	}
	attr, err := f.setAttr(ctx, n, in)
	if last, ok := f.cfg.deletedAttr(n); ok && f.isDeleted(ctx, err, in.NodeId) {
		attr = changeDeletedAttr(last, translateSetAttr(command.At{}, in))
	} else if err != nil {
		f.retries.record(&in.InHeader, err)

		// A truncation may have been committed before an error here or below, and is not undone. The kernel and
		// kcache then both keep the old size, until a getattr brings the new one, as after another client's
		// truncation.
		return f.toStatus("setattr", in.NodeId, err)
	}

	// The kernel always applies the size in this response, and does so before it evicts pages. So the response may
	// carry only a size for which the cached pages are prepared: the kernel's current one, or the one that this
	// truncation has asked for.
	a := &attr
	size := int64(in.Size)
	if in.Valid&fuse.FATTR_SIZE == 0 {
		size = n.PinSize(ctx, r, a.Size)
	} else if err := n.Truncate(ctx, r, size); err != nil {
		return f.toStatus("setattr", in.NodeId, err)
	}

	// The sizes differ if another client has resized the file. Marking it as being written makes attrTimeout return
	// 0, so that the next getattr brings the true size.
	if a.Size != size {
		a.Size = size
		a.Writing = true
	}

	n.RecordSetattr(a, in.Valid&(fuse.FATTR_UID|fuse.FATTR_GID) != 0)
	// No lease applies: the kernel accepts this response even after a concurrent invalidation.
	out.SetTimeout(n.Lend(r, a, &volume.Lease{}, f.cfg.attrTimeout(a)))
	n.fillAttr(&out.Attr, a)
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

	// capsRemoved is meant to describe only the request directly before this one, so every setattr clears it.
	capsRemoved := swap(n, &n.capsRemoved, false)

	// An ftruncate(2) may be the first change through a handle that has not yet registered as a writer. Fh is
	// meaningful only with FATTR_FH.
	if h := f.handles.file(in.Fh); h != nil && in.Valid&fuse.FATTR_FH != 0 {
		if err := h.prepareWrite(ctx); err != nil {
			return posix.Attr{}, err
		}
	}

	// A chmod or utimes can be queued under a delegation. For a truncation, the handle decides that.
	if in.Valid&fuse.FATTR_SIZE == 0 && c.Mask != 0 {
		if e, err := f.tryAsync(ctx, &in.InHeader, mutation{cmd: c}); err != volume.ErrMustCommit {
			return e.Attr, err
		}
	}

	// A request without changes has two possible origins: chown(-1, -1), or the kernel dropping a file's privileges
	// before a write (file_remove_privs). A chown also clears the setuid bit, which a write by root must keep, so
	// we recognize that write by the removal of capabilities that precedes it. All else is tried as a chown first.
	empty := c.Mask == 0 && in.Valid&fuse.FATTR_SIZE == 0
	cred := f.callers.cred(&in.InHeader)
	if empty && capsRemoved && cred.UID == 0 && f.cfg.Volume.Privileged(f.ino(in.NodeId)) {
		c.Mask = command.SetKillPriv
	} else if empty {
		// The kernel lets any user send this, so its approval does not prove ownership.
		cred = cred.WithoutApprovals()
		c.Mask = command.SetUID | command.SetGID
		c.UID = posix.KeepID
		c.GID = posix.KeepID
	}

	// The size goes first, since a truncation sets mtime, and would overwrite one that the request has given.
	if in.Valid&fuse.FATTR_SIZE != 0 {
		if err := f.truncate(ctx, n, in, cred); err != nil {
			return posix.Attr{}, err
		}

		// This failpoint lets tests stop a request between its two steps, which are not atomic.
		if err := failTruncated.Pass(); err != nil {
			return posix.Attr{}, err
		}
	}

	// A plain truncation has nothing more to change, but the response needs the new attributes.
	if c.Mask == 0 {
		if e, ok := f.cfg.Volume.CachedEntry(c.At); ok {
			return e.Attr, nil
		}
		return f.cfg.Volume.Getattr(ctx, f.ino(in.NodeId))
	}

	// The kernel must not go by the old mode or owner once other hosts can see the new ones.
	if in.Valid&(fuse.FATTR_MODE|fuse.FATTR_UID|fuse.FATTR_GID) != 0 {
		resume := suspendLoans(n)
		defer resume()
		n.InvalidateFor(in.Pid)
	}
	res, err := f.cfg.Volume.Mutate(ctx, cred, c)
	if !errors.Is(err, syscall.EPERM) {
		return res.Attr, err
	}

	// The caller does not own the file, but may be about to write it. The kernel then drops the setuid bit in the
	// caller's name, with an empty setattr or, without CAP_HANDLE_KILLPRIV_V2, a chmod. Refusing that would fail the
	// write, so try the command that needs only write permission. If the caller lacks that too, it was a real chown or
	// chmod, and the first error stands.
	mayPrecedeWrite := empty && f.cfg.Volume.Privileged(f.ino(in.NodeId)) || n.onlyClearsSetid(c)
	if mayPrecedeWrite {
		c.Mask = command.SetKillPriv
		res, err = f.cfg.Volume.Mutate(ctx, cred, c)
		if errors.Is(err, syscall.EACCES) {
			return res.Attr, syscall.EPERM
		}
	}
	return res.Attr, err
}

// onlyClearsSetid reports whether c is a chmod that removes the setuid or setgid bit and changes nothing else.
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

	// If the cluster is unreachable, df gets the last known reply instead of hanging. That reply may be for another
	// directory, so the quota is taken only from a fresh one.
	var quota wire.DirSpace
	r, err := f.statFS.fetch(ctx, func(ctx context.Context) (*wire.StatFSReply, error) {
		// umount(8) calls statfs on the root, whereas the unmount itself sends no request. This is thus the last
		// chance to commit the queued operations before that command returns. The wait shares the time limit of
		// fetch, since the caller may just as well be df. The process keeps flushing what is left after the
		// unmount.
		if f.isRoot(h.NodeId) {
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

	// The reply counts raw disk space, but users want to know how much file data fits. That includes what a drain
	// would release, or a program that checks before it saves would give up.
	replicas := int64(max(r.Replicas, 1))
	out.Bsize = statFSBlockBytes
	out.Frsize = statFSBlockBytes
	out.NameLen = posix.NameMax
	out.Blocks = uint64(r.Bytes / replicas / statFSBlockBytes)
	out.Bfree = uint64((r.Free + r.Releasable) / replicas / statFSBlockBytes)
	out.Bavail = out.Bfree
	out.Files = uint64(r.Inodes) + inodesFree
	out.Ffree = inodesFree

	// A directory with a quota looks like a file system of that size. The free space is clamped because usage can
	// exceed the limit. The available space can be smaller still, if the cluster has less left than the quota
	// allows.
	if limit := quota.Limit.Bytes; limit > 0 {
		blocks := func(bytes int64) uint64 { return (uint64(bytes) + statFSBlockBytes - 1) / statFSBlockBytes }
		out.Blocks = blocks(limit)
		out.Bfree = out.Blocks - min(blocks(quota.Used.Bytes), out.Blocks)
		out.Bavail = min(blocks(quota.FreeBytes), out.Bfree)
	}
	if limit := quota.Limit.Files; limit > 0 {
		out.Files, out.Ffree = uint64(limit), uint64(max(limit-quota.Used.Files, 0))
	}
	return fuse.OK
}

// statFSBlockBytes is the unit of statfs(2): a sector, in which the targets allocate space.
const statFSBlockBytes = 4096

// inodesFree is the nominal count reported to df -i, since the namespace has no fixed number of inodes.
const inodesFree = 1 << 32
