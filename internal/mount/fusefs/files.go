package fusefs

import (
	"context"
	"errors"
	"fmt"
	"os"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/internal/volume"
)

// Create implements fuse.RawFileSystem.
func (f *FS) Create(cancel <-chan struct{}, in *fuse.CreateIn, name string, out *fuse.CreateOut) fuse.Status {
	f.resolveRoot(&in.NodeId)
	ctx, done := f.callerContext(cancel, &in.InHeader, mutationGrace)
	defer done()
	var h *volume.Handle
	var lease volume.Lease
	var err error
	entry, flags, mode, umask := at(in.NodeId, name), int(in.Flags), posix.Mode(in.Mode), posix.Mode(in.Umask)
	if !f.syncMetadata {
		h, lease = f.cfg.Volume.CreateAsync(ctx, f.basicCred(&in.InHeader), entry, flags, mode, umask)
	}
	if h == nil {
		h, err = f.cfg.Volume.Open(ctx, f.cred(&in.InHeader), entry, flags|os.O_CREATE|syscall.O_NOFOLLOW, mode, umask)
	}
	if err != nil {
		return f.toStatus("create", in.NodeId, err)
	}
	a := h.OpenAttr()
	// The file may exist. If the caller is dying, the kernel closes it.
	if err := f.prepareAttr(ctx, in.Pid, &a, false); errors.Is(err, errGrowthStalled) {
		return f.toStatus("create", in.NodeId, errors.Join(err, h.Close()))
	}
	f.fillEntry(&out.EntryOut, &in.InHeader, name, &a, lease)
	if h.HasCreated() {
		// The kernel checks the mode before open returns.
		out.SetAttrTimeout(f.lendAttr(in.Pid, &a, &volume.Lease{}, pathWalkTimeout))
	}
	f.registerHandle(h, flags, in.Pid, &out.OpenOut)
	return fuse.OK
}

// Tmpfile implements fuse.RawFileSystem.
func (f *FS) Tmpfile(cancel <-chan struct{}, in *fuse.CreateIn, out *fuse.CreateOut) fuse.Status {
	f.resolveRoot(&in.NodeId)
	ctx, done := f.callerContext(cancel, &in.InHeader, mutationGrace)
	defer done()
	flags, mode, umask := int(in.Flags)|unix.O_TMPFILE, posix.Mode(in.Mode), posix.Mode(in.Umask)
	h, err := f.cfg.Volume.Open(ctx, f.cred(&in.InHeader), at(in.NodeId, ""), flags, mode, umask)
	if err != nil {
		return f.toStatus("tmpfile", in.NodeId, err)
	}
	a := h.OpenAttr()
	f.fillEntry(&out.EntryOut, &in.InHeader, "", &a, volume.Lease{})
	f.registerHandle(h, int(in.Flags), in.Pid, &out.OpenOut)
	return fuse.OK
}

// Open implements fuse.RawFileSystem.
func (f *FS) Open(cancel <-chan struct{}, in *fuse.OpenIn, out *fuse.OpenOut) fuse.Status {
	ctx, done := f.callerContext(cancel, &in.InHeader, interruptGrace)
	defer done()
	h, err := f.open(ctx, &in.InHeader, int(in.Flags)&^os.O_CREATE)
	if err != nil {
		f.retries.record(&in.InHeader, err)
		return f.toStatus("open", in.NodeId, err)
	}
	f.retries.finish(&in.InHeader)
	if a := h.OpenAttr(); in.Flags&syscall.O_TRUNC == 0 {
		if err := f.confirmGrowth(ctx, a.Ino, a.Size); err != nil {
			return f.toStatus("open", in.NodeId, errors.Join(err, h.Close()))
		}
	}
	f.registerHandle(h, int(in.Flags), in.Pid, out)
	return fuse.OK
}

// open opens the inode of a request, if possible without an RPC.
func (f *FS) open(ctx context.Context, in *fuse.InHeader, flags int) (*volume.Handle, error) {
	if h := f.cfg.Volume.OpenCached(ctx, f.basicCred(in), posix.Ino(in.NodeId), flags); h != nil {
		return h, nil
	}
	return f.cfg.Volume.Open(ctx, f.cred(in), at(in.NodeId, ""), flags, 0, 0)
}

// registerHandle assigns a FUSE file handle to h and selects the kernel's caching mode for it.
func (f *FS) registerHandle(h *volume.Handle, flags int, tid uint32, out *fuse.OpenOut) {
	a := h.OpenAttr()
	// Size changes are ordered with cached reads by watching the reader in /proc, and with helpers.
	cached := f.kernel.mayCache(f.cfg.Cache, flags, func() bool { return !a.Writing && hasShell() && mayInspect(tid) })
	mappable := flags&syscall.O_ACCMODE == os.O_RDWR
	if mappable {
		f.twins.addOpens(a.Ino, 1)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.lastHandle++
	f.files[f.lastHandle] = h
	out.Fh = f.lastHandle
	n := f.addInodeLocked(a.Ino)
	if n.opens++; flags&os.O_TRUNC != 0 {
		n.minSize, n.pages.size = 0, 0
		n.truncOpens++
	}
	if !cached {
		out.OpenFlags = fuse.FOPEN_DIRECT_IO | fuse.FOPEN_PARALLEL_DIRECT_WRITES
		if n.dataVersion == a.DataVersion+1 && !a.Writing {
			out.OpenFlags |= fuse.FOPEN_KEEP_CACHE // a write or mmap through this descriptor evicts pages itself
		}
		f.dataStats.Record(zones.Bypass, 0)
		return
	}
	status := zones.Expired
	switch {
	case n.dataVersion == 0:
		status = zones.Miss
	case mappable: // pages from before have no twins
	case a.Writing && f.cfg.Cache != Kernel: // the version lacks unreported writes
	case n.dataVersion == a.DataVersion+1:
		out.OpenFlags = fuse.FOPEN_KEEP_CACHE
		status = zones.Revalidated
	}
	f.dataStats.Record(status, a.Size)
	if !n.usesPageCache {
		n.pages.contents = stampContents(&a)
	}
	n.dataVersion, n.usesPageCache = a.DataVersion+1, true
}

func (f *FS) handle(fh uint64) *volume.Handle {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.files[fh]
}

// Read implements fuse.RawFileSystem.
func (f *FS) Read(cancel <-chan struct{}, in *fuse.ReadIn, buf []byte) (fuse.ReadResult, fuse.Status) {
	ctx, done := f.requestContext(cancel, in.Pid)
	defer done()
	paged := in.ReadFlags&fuse.READ_LOCKOWNER == 0
	data := bufpool.Get(min(int(in.Size), len(buf))) // direct I/O into huge pages is faster than into buf
	var n int
	var err error
	if paged {
		n, err = f.readPages(ctx, in, data.B)
		f.recordPageRead(in, data.B[:n])
	} else {
		n, err = f.handle(in.Fh).ReadAt(ctx, data.B, int64(in.Offset))
	}
	// The page cache, whose reads carry no lock owner, treats a short read as EOF. Return the error
	// instead; it then retries page by page.
	if err = ignoreEOF(err); n == 0 || err != nil && paged {
		data.Release()
		if err != nil {
			return nil, f.toStatus("read", in.NodeId, err) // go-fuse ignores the status if there is a result
		}
		return fuse.ReadResultData(nil), fuse.OK
	}
	data.B = data.B[:n]
	return pooledReadResult{data}, fuse.OK
}

// pooledReadResult is a zero-copy fuse.ReadResult backed by a bufpool buffer.
type pooledReadResult struct{ *bufpool.Buffer }

func (r pooledReadResult) Slices() ([][]byte, fuse.Status) { return [][]byte{r.B}, fuse.OK }
func (r pooledReadResult) Bytes(buf []byte) ([]byte, fuse.Status) {
	return buf[:copy(buf, r.B)], fuse.OK
}
func (r pooledReadResult) Size() int { return len(r.B) }
func (r pooledReadResult) Done()     { r.Release() }

// errAppendInterrupted wraps EIO rather than EINTR, which applications would silently retry.
var errAppendInterrupted = fmt.Errorf("%w: append interrupted; it may have been applied", syscall.EIO)

// Write implements fuse.RawFileSystem. It passes the data to the file's [volume.Handle], which
// buffers it or sends it to the chunk servers.
func (f *FS) Write(cancel <-chan struct{}, in *fuse.WriteIn, data []byte) (uint32, fuse.Status) {
	if status := f.prepareWrite(cancel, &in.InHeader, in.Fh); !status.Ok() {
		return 0, status
	}
	defer f.restoreAppendFlag(in)()
	flag := int(in.Flags) // the file's current flags plus those of this call
	writeback, grace := in.WriteFlags&fuse.WRITE_CACHE != 0, interruptGrace
	if writeback {
		flag = 0 // mmap writeback uses an arbitrary handle, whose flags do not apply
	}
	appends := flag&os.O_APPEND != 0
	if appends {
		grace = mutationGrace
	}
	ctx, done := f.interrupts.watch(context.Background(), cancel, in.Pid, grace)
	defer done()
	n, err := f.writeData(ctx, in, data)
	if err != nil && !writeback {
		f.editInode(posix.Ino(in.NodeId), func(n *kernelInode) { n.failedHandle = in.Fh })
	}
	if appends && errors.Is(err, context.Canceled) {
		err = errAppendInterrupted
	}
	// Prefer a short write: the application retries the rest and gets the error then. That does not
	// work for writeback, which does not retry; for appends, which would be split; or for
	// synchronous writes, which are flushed only if the rest was refused.
	unsynced := flag&syscall.O_DSYNC != 0 && !errors.Is(err, syscall.ENOSPC)
	if err != nil && (n == 0 || n == len(data) || writeback || appends || unsynced) {
		return 0, f.toStatus("write", in.NodeId, err)
	}
	return uint32(n), fuse.OK
}

// prepareWrite must precede a modification through a file handle.
func (f *FS) prepareWrite(cancel <-chan struct{}, in *fuse.InHeader, fh uint64) fuse.Status {
	h := f.handle(fh)
	if h == nil || !h.MustPrepareWrite() {
		return fuse.OK
	}
	ctx, done := f.requestContext(cancel, in.Pid)
	defer done()
	return f.toStatus("open for writing", in.NodeId, h.PrepareWrite(ctx))
}

// writeData performs a writeback, an append or a positioned write.
func (f *FS) writeData(ctx context.Context, in *fuse.WriteIn, data []byte) (n int, err error) {
	if err := f.killPrivileges(ctx, &in.InHeader, in.Fh, in.WriteFlags&fuse.WRITE_KILL_SUIDGID != 0); err != nil {
		return 0, err
	}
	off := int64(in.Offset)
	if in.WriteFlags&fuse.WRITE_CACHE != 0 {
		return f.writeBack(ctx, in, data)
	}
	f.beginWrite(in)
	cached := in.WriteFlags&fuse.WRITE_LOCKOWNER == 0 // the kernel has copied the data into pages
	if cached {
		err = f.patchTwins(ctx, in, data)
	} else if f.twins.hasPages(posix.Ino(in.NodeId)) {
		err = f.evictBypassed(ctx, in) // earlier stores must not land on top of it
	}
	if err != nil {
		return 0, err
	}
	if in.Flags&syscall.O_APPEND != 0 {
		n, err = f.appendData(ctx, in, data)
	} else {
		n, err = f.handle(in.Fh).WriteWithFlags(ctx, int(in.Flags), data, off)
	}
	if err == nil && in.Flags&syscall.O_DIRECT == 0 { // direct I/O may complete out of order
		f.raiseMinSize(f.handle(in.Fh), off+int64(n))
	}
	if n == 0 {
		return 0, err
	}
	if !cached {
		if err := f.evictBypassed(ctx, in); err != nil {
			return 0, err
		}
	}
	g := growth{size: off + int64(n), tid: in.Pid, responds: true, noEvict: cached}
	if err := f.growCachedSize(ctx, posix.Ino(in.NodeId), g); err != nil {
		return 0, err
	}
	return n, err
}

// killPrivileges clears a file's setuid and setgid privileges if the kernel requests it. It uses
// the writer's credentials, which may differ from the opener's.
func (f *FS) killPrivileges(ctx context.Context, h *fuse.InHeader, fh uint64, requested bool) error {
	if !requested || !f.cfg.Volume.Privileged(posix.Ino(h.NodeId)) {
		return nil
	}
	cred := f.cred(h)
	if cred.UID == 0 {
		cred.UID = anonymousID // root without CAP_FSETID
	}
	return f.handle(fh).KillPrivileges(ctx, cred)
}

var errFlushInterrupted = fmt.Errorf("%w: close interrupted; buffered writes are flushed in the background",
	syscall.EIO)

// Flush implements fuse.RawFileSystem. It flushes buffered writes and releases the owner's fcntl(2)
// locks.
func (f *FS) Flush(_ <-chan struct{}, in *fuse.FlushIn) fuse.Status {
	h := f.handle(in.Fh)
	if !h.NeedsFlush() && !h.MayHoldLocks() {
		return fuse.OK
	}
	ctx, done := f.interrupts.watch(context.Background(), signaled, in.Pid, mutationGrace)
	defer done()
	err := h.Flush(ctx)
	if h.MayHoldLocks() {
		f.flushBeforeUnlock(ctx)
		if unlockErr := h.CloseDescriptor(ctx, in.LockOwner); err == nil && ctx.Err() == nil {
			err = unlockErr // otherwise the unlock completes in the background
		}
	}
	if errors.Is(err, context.Canceled) {
		err = errFlushInterrupted
	}
	return f.toStatus("flush", in.NodeId, err)
}

// Fsync implements fuse.RawFileSystem.
func (f *FS) Fsync(cancel <-chan struct{}, in *fuse.FsyncIn) fuse.Status {
	ctx, done := f.requestContext(cancel, in.Pid)
	defer done()
	return f.toStatus("fsync", in.NodeId, f.handle(in.Fh).Sync(ctx))
}

// Release implements fuse.RawFileSystem.
func (f *FS) Release(_ <-chan struct{}, in *fuse.ReleaseIn) {
	f.mu.Lock()
	h := f.files[in.Fh]
	delete(f.files, in.Fh)
	f.mu.Unlock()
	if h.Flags()&syscall.O_ACCMODE == os.O_RDWR {
		f.twins.addOpens(h.Ino(), -1)
	}
	f.editInode(h.Ino(), func(n *kernelInode) {
		if n.opens--; h.Flags()&os.O_TRUNC != 0 {
			n.truncOpens--
		}
		n.usesPageCache = n.usesPageCache && n.opens > 0
	})
	h.ReleaseLocks()                              // the kernel does not unlock flock(2) and OFD locks
	_ = f.toStatus("close", in.NodeId, h.Close()) // RELEASE cannot return an error
}

// errRollbackRefused answers the truncation to its cached size with which the kernel follows a failed
// asynchronous write. That would discard whatever other clients have appended since.
var errRollbackRefused = fmt.Errorf("%w: not truncating the file after a failed write that may have been asynchronous",
	syscall.EIO)

// truncate sets a file's size, through its handle if the request has one.
func (f *FS) truncate(ctx context.Context, in *fuse.SetAttrIn, cred *posix.Cred) error {
	f.cfg.Volume.EndAppend(posix.Ino(in.NodeId)) // the kernel holds the inode lock
	failed := false
	f.editInode(posix.Ino(in.NodeId), func(n *kernelInode) { failed, n.failedHandle = n.failedHandle == in.Fh, 0 })
	if in.Valid&fuse.FATTR_FH != 0 && mayBeRollback(in.Pid, failed) {
		return errRollbackRefused
	}
	if err := f.restoreTwin(ctx, cred, posix.Ino(in.NodeId), int64(in.Size)); err != nil {
		return err
	}
	if h := f.handle(in.Fh); h != nil && in.Valid&fuse.FATTR_FH != 0 {
		if err := f.killPrivileges(ctx, &in.InHeader, in.Fh, in.Valid&fuse.FATTR_KILL_SUIDGID != 0); err != nil {
			return err
		}
		return h.Truncate(ctx, int64(in.Size))
	}
	resize := &command.SetAttr{At: at(in.NodeId, ""), Mask: command.SetSize, Size: int64(in.Size)}
	_, err := f.cfg.Volume.Mutate(ctx, cred, resize)
	return err
}
