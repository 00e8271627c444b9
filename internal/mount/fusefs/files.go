package fusefs

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/mount/fusefs/fusedev"
	"github.com/benchfs/benchfs/internal/mount/fusefs/kcache"
	"github.com/benchfs/benchfs/internal/mount/ioprofile"
	"github.com/benchfs/benchfs/internal/mount/names"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/readahead"
)

// Create implements fuse.RawFileSystem.
func (f *FS) Create(cancel <-chan struct{}, in *fuse.CreateIn, name string, out *fuse.CreateOut) (status fuse.Status) {
	defer f.cfg.Profile.Begin(ioprofile.OpCreate, in.NodeId).End(&status)
	ctx, done := f.callers.accountedContext(cancel, &in.InHeader, mutationGrace)
	defer done()

	r := f.conn.Begin(in.Pid)
	f.dentries.BeginChange(r, in.NodeId, "")
	var h *volume.Handle
	var lease volume.Lease
	var err error
	entry := f.at(in.NodeId, name)
	flags := int(in.Flags)
	mode := posix.Mode(in.Mode)
	umask := posix.Mode(in.Umask)

	// With a delegation or reservation, the file is created locally and committed later.
	if !f.syncMetadata {
		h, lease = f.cfg.Volume.CreateAsync(ctx, f.callers.asyncCaller(&in.InHeader), entry, flags, mode, umask)
	}

	// Otherwise the leader decides, for which it needs the caller's groups. Another client may have taken the name
	// since the kernel's lookup. An existing file is then opened, but a symlink must not be followed: the kernel
	// would bind its target to this name.
	if h == nil {
		cred := f.callers.cred(&in.InHeader)
		h, err = f.cfg.Volume.Open(ctx, cred, entry, flags|os.O_CREATE|syscall.O_NOFOLLOW, mode, umask)
	}
	switch {
	case err == nil:
	case f.isDeleted(ctx, err, in.NodeId):
		return fuse.ENOENT
	case isNotOpenable(err):
		f.retries.begin(&in.InHeader, name)
		return fuse.Status(syscall.ESTALE) // the kernel's retry finds what the other client has created
	default:
		return f.toStatus("create", in.NodeId, err)
	}
	f.retries.finish(&in.InHeader)

	e := volume.Entry{Attr: h.OpenAttr(), Lease: lease}

	// If the file existed and is open here, all its descriptors must share their pages.
	var node uint64
	if open := f.findOpenNode(e.Attr.Ino, nil); open != nil {
		node = open.id
	}
	n := f.fillEntry(&out.EntryOut, r, names.Dentry{Dir: in.NodeId, Name: name}, &e, node)

	if h.HasCreated() {
		out.SetAttrTimeout(n.Lend(r, &e.Attr, createLease{&e.Lease}, 0))
	}

	// If the file existed, it may have cached readers here, under which this response must not change the size.
	n.pinEntryAttr(ctx, &out.EntryOut, r)
	f.addFile(&out.OpenOut, r, &openFile{h, n})

	// The attributes were filled in before this open was recorded.
	out.Blksize = chooseBlockSize(&e.Attr, n.isWriteOnly.Load())
	return fuse.OK
}

// Tmpfile implements fuse.RawFileSystem.
func (f *FS) Tmpfile(cancel <-chan struct{}, in *fuse.CreateIn, out *fuse.CreateOut) (status fuse.Status) {
	defer f.cfg.Profile.Begin(ioprofile.OpCreate, in.NodeId).End(&status)
	ctx, done := f.callers.accountedContext(cancel, &in.InHeader, mutationGrace)
	defer done()
	flags := int(in.Flags) | unix.O_TMPFILE
	mode := posix.Mode(in.Mode)
	umask := posix.Mode(in.Umask)
	h, err := f.cfg.Volume.Open(ctx, f.callers.cred(&in.InHeader), f.at(in.NodeId, ""), flags, mode, umask)
	if err != nil {
		return f.toStatus("tmpfile", in.NodeId, err)
	}
	r := f.conn.Begin(in.Pid)
	n := f.fillEntry(&out.EntryOut, r, names.Dentry{Dir: in.NodeId}, &volume.Entry{Attr: h.OpenAttr()}, 0)

	// No lookup could revalidate this dentry, which has no name. overlayfs of Linux 6.1 keeps using it after a
	// copy-up, so it must never expire. The value is in seconds.
	out.EntryValid = math.MaxInt32
	f.addFile(&out.OpenOut, r, &openFile{h, n})
	return fuse.OK
}

// Open implements fuse.RawFileSystem.
func (f *FS) Open(cancel <-chan struct{}, in *fuse.OpenIn, out *fuse.OpenOut) (status fuse.Status) {
	defer f.cfg.Profile.Begin(ioprofile.OpOpen, in.NodeId).End(&status)

	// The open is counted before the check below, so that of two through different nodes, at least one sees the other.
	n := f.inodes.find(in.NodeId)
	n.opening.Add(1)
	defer n.opening.Add(-1)

	// Each node has its own pages, but the mappings of a file on one host must be coherent. The kernel retries only
	// once, so a file that another host has renamed yet again is opened all the same, as if through another mount.
	if n.hasSiblings.Load() && !n.IsOpen() && !f.retries.isLastAttempt(&in.InHeader) {
		if open := f.findOpenNode(f.ino(in.NodeId), n); open != nil {
			return f.redirect(cancel, &in.InHeader, open)
		}
	}

	ctx, done := f.callers.accountedContext(cancel, &in.InHeader, interruptGrace)
	defer done()
	h, err := f.open(ctx, &in.InHeader, int(in.Flags)&^os.O_CREATE)
	if err != nil {
		// After ESTALE, the kernel walks the path again; see staleRetries.
		f.retries.record(&in.InHeader, err)
		return f.toStatus("open", in.NodeId, err)
	}
	f.retries.finish(&in.InHeader)

	r := f.conn.Begin(in.Pid)
	file := &openFile{h, n}

	// Only a descriptor that can read or be mapped depends on the kernel's size, and O_TRUNC sets that anyway.
	if in.Flags&syscall.O_TRUNC == 0 && in.Flags&syscall.O_ACCMODE != syscall.O_WRONLY {
		if err := file.inode.ConfirmSize(ctx, r, h, h.OpenAttr().Size); err != nil {
			// The kernel sends no RELEASE for a failed open, so the handle is closed here.
			return f.toStatus("open", in.NodeId, errors.Join(err, h.Close()))
		}
	}
	f.addFile(out, r, file)
	return fuse.OK
}

// open opens the inode of a request, if possible without an RPC.
func (f *FS) open(ctx context.Context, in *fuse.InHeader, flags int) (*volume.Handle, error) {
	if h := f.cfg.Volume.OpenCached(ctx, f.callers.basicCred(in), f.ino(in.NodeId), flags); h != nil {
		return h, nil
	}
	return f.cfg.Volume.Open(ctx, f.callers.cred(in), f.at(in.NodeId, ""), flags, 0, 0)
}

// addFile assigns a FUSE file handle to a file and selects the kernel's caching mode for it.
func (f *FS) addFile(out *fuse.OpenOut, r kcache.Request, file *openFile) {
	a := file.OpenAttr()
	flags, status := file.inode.Open(r, file.Handle, &a, f.cfg.Cache)
	out.Fh = addHandle(f.handles, f.handles.files, file)
	out.OpenFlags = flags

	// The kernel may have cached a block size that suits only the previous open. That costs no more than speed, so
	// we do not wait if the invalidation has to be repeated.
	isWriteOnly := file.Flags()&syscall.O_ACCMODE == syscall.O_WRONLY
	if file.inode.isWriteOnly.Swap(isWriteOnly) != isWriteOnly && a.Size == 0 && !file.HasCreated() {
		file.inode.TryInvalidate()
	}

	// The mount does not see reads from the page cache, so the statistics count the file's size at each open
	// instead. A descriptor that bypasses the cache counts no bytes.
	if status == zones.Bypass {
		a.Size = 0
	}
	f.dataStats.Record(status, a.Size)
}

// Read implements fuse.RawFileSystem.
func (f *FS) Read(cancel <-chan struct{}, in *fuse.ReadIn, buf []byte) (_ fuse.ReadResult, status fuse.Status) {
	var size uint32
	defer f.cfg.Profile.BeginTransfer(ioprofile.OpRead, in.NodeId, in.Offset, int(in.Size)).EndTransfer(&size, &status)
	ctx, done := f.callers.context(cancel, &in.InHeader, interruptGrace)
	defer done()
	file := f.handles.file(in.Fh)
	off := int64(in.Offset)
	var loan readahead.Loan
	var n int
	var err error

	// Only direct reads carry a lock owner. The others fill the page cache, where a short read leaves zeros behind.
	if in.ReadFlags&fuse.READ_LOCKOWNER == 0 {
		if f.mappingsEnded.Load() {
			return nil, f.toStatus("read", in.NodeId, errMappingsEnded)
		}

		// A loan is never short, so ReadPages neither repeats nor fails a read that has got one.
		n, err = file.inode.ReadPages(f.conn.Begin(in.Pid), len(buf), off, func() ([]byte, error) {
			n, err := file.ReadOrBorrow(ctx, buf, off, &loan)
			if loan.Data != nil {
				return loan.Data, nil
			}
			return buf[:n], err
		})
	} else {
		n, err = file.ReadOrBorrow(ctx, buf, off, &loan)
	}
	if n == 0 && err != nil && !errors.Is(err, io.EOF) {
		return nil, f.toStatus("read", in.NodeId, err) // go-fuse ignores the status if there is a result
	}
	size = uint32(n)
	if loan.Data != nil {
		return fusedev.Borrow(loan.Data, loan.Buffer), fuse.OK
	}
	return fuse.ReadResultData(buf[:n]), fuse.OK
}

var errFlushInterrupted = fmt.Errorf("%w: close interrupted; buffered writes are flushed in the background",
	syscall.EIO)

// Flush implements fuse.RawFileSystem. It flushes buffered writes and releases the owner's fcntl(2)
// locks.
func (f *FS) Flush(_ <-chan struct{}, in *fuse.FlushIn) (status fuse.Status) {
	defer f.cfg.Profile.Begin(ioprofile.OpClose, in.NodeId).End(&status)
	h := f.handles.file(in.Fh)
	h.inode.inWriteback.Store(false)

	// A thread that closes the file has finished its write call, so no further part of its append can follow. This
	// applies even if there is nothing to flush.
	h.endAppend(f.cfg.Volume, in.Pid)

	// The kernel sends this for every close(2), and most have nothing to do.
	if !h.NeedsFlush() && !h.MayHoldLocks() {
		return fuse.OK
	}

	// An exiting process closes its files too, and no interrupt arrives for it. Watch the caller from the start, or
	// a killed process would hang for as long as the cluster is unreachable.
	ctx, done := f.callers.context(signaled, &in.InHeader, mutationGrace)
	defer done()

	// The data goes first, so that the lock's next holder sees it. The locks are released even if that fails, since
	// the descriptor is gone either way. An interrupted unlock is no error, because it completes in the background.
	err := h.Flush(ctx)
	if h.MayHoldLocks() {
		f.flushBeforeUnlock(ctx, in.Pid)
		unlockErr := h.CloseDescriptor(ctx, in.LockOwner)
		if err == nil && ctx.Err() == nil {
			err = unlockErr
		}
	}

	// Applications take EINTR from close(2) for harmless, but the data is not known to be stored.
	if errors.Is(err, context.Canceled) {
		err = errFlushInterrupted
	}
	return f.toStatus("flush", in.NodeId, err)
}

// Fsync implements fuse.RawFileSystem.
func (f *FS) Fsync(cancel <-chan struct{}, in *fuse.FsyncIn) (status fuse.Status) {
	defer f.cfg.Profile.BeginSync(ioprofile.OpFsync, in.NodeId, 0).End(&status)
	ctx, done := f.callers.context(cancel, &in.InHeader, interruptGrace)
	defer done()
	h := f.handles.file(in.Fh)
	h.endAppend(f.cfg.Volume, in.Pid)
	h.inode.inWriteback.Store(false)
	return f.toStatus("fsync", in.NodeId, h.Sync(ctx))
}

// Release implements fuse.RawFileSystem.
func (f *FS) Release(_ <-chan struct{}, in *fuse.ReleaseIn) {
	h := removeHandle(f.handles, f.handles.files, in.Fh)

	// Package kcache reads through the inode's handles, so this one is removed there before it is closed.
	h.inode.Close(h.Handle)
	h.ReleaseLocks()                              // the kernel does not unlock flock(2) and OFD locks
	_ = f.toStatus("close", in.NodeId, h.Close()) // RELEASE cannot return an error
}
