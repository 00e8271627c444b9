package fusefs

import (
	"context"
	"errors"
	"fmt"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/mount/fusefs/kcache"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/locks"
)

// errAppendInterrupted wraps EIO rather than EINTR, which applications would silently retry.
var errAppendInterrupted = fmt.Errorf("%w: append interrupted; it may have been applied", syscall.EIO)

// Write implements fuse.RawFileSystem. It passes the data to the file's [volume.Handle], which
// buffers it or sends it to the chunk servers.
func (f *FS) Write(cancel <-chan struct{}, in *fuse.WriteIn, data []byte) (size uint32, status fuse.Status) {
	defer f.cfg.Profile.BeginWrite(in).EndTransfer(&size, &status)
	h := f.handles.file(in.Fh)
	if in.WriteFlags&fuse.WRITE_CACHE != 0 {
		return f.writeBack(cancel, h, in, data)
	}

	// An abandoned append may or may not have happened, and cannot safely be repeated. So it gets more time to
	// finish when its caller is killed.
	appends := in.Flags&syscall.O_APPEND != 0
	grace := interruptGrace
	if appends {
		grace = mutationGrace
	}

	// The handle accounts for its own I/O, so this needs no accountedContext.
	ctx, done := f.callers.context(cancel, &in.InHeader, grace)
	defer done()

	n := 0
	err := f.prepareModification(ctx, h, &in.InHeader, in.WriteFlags&fuse.WRITE_KILL_SUIDGID != 0)
	if err == nil {
		n, err = h.write(ctx, f.conn, in, data)
	}
	if err == nil {
		return uint32(n), fuse.OK
	}

	// If the write was asynchronous, the kernel now truncates the file to its cached size. Remember the handle, so
	// that checkRollback can keep that from destroying other clients' data.
	swap(h.inode, &h.inode.failedHandle, in.Fh)

	// A cancellation would become EINTR, which says that nothing was written, and invites a retry that could append
	// the record twice.
	if appends && errors.Is(err, context.Canceled) {
		err = errAppendInterrupted
	}

	// Prefer a short write: the application retries the rest and gets the error then. That does not work if there
	// is no rest, since the error would be lost; nor for an append, whose record would be split. A synchronous
	// write may count only durable bytes, and its first part is flushed only if the rest was refused for lack of
	// space.
	unsynced := in.Flags&syscall.O_DSYNC != 0 && !errors.Is(err, syscall.ENOSPC)
	if n == 0 || n == len(data) || appends || unsynced {
		return 0, f.toStatus("write", in.NodeId, err)
	}
	return uint32(n), fuse.OK
}

// writeBack writes mapped pages. The kernel picks an arbitrary handle, whose flags do not apply. The request has no
// caller, so it counts as the opener's.
func (f *FS) writeBack(cancel <-chan struct{}, h *openFile, in *fuse.WriteIn, data []byte) (uint32, fuse.Status) {
	defer f.finishWriteback(cancel)
	h.inode.inWriteback.Store(true)

	in.Uid = h.Cred().UID
	ctx, done := f.callers.context(cancel, &in.InHeader, interruptGrace)
	defer done()
	ctx = locks.WithWriteback(ctx, h.Ino())
	off := int64(in.Offset)
	err := h.prepareWrite(ctx)
	if err == nil {
		err = h.inode.WriteBack(off, data, func(edit func([]byte)) error { return h.Update(ctx, off, len(data), edit) })
	}
	if err != nil {
		// The kernel marks the pages as clean whatever we respond, and only msync, fsync or close would show the error.
		f.cfg.Volume.RecordLostPages(ctx, h.Ino(), err)
		return 0, f.toStatus("write", in.NodeId, err)
	}
	return in.Size, fuse.OK
}

// WithStallTimeout returns a context that ends once no mapped page has been written back for timeout.
func (f *FS) WithStallTimeout(ctx context.Context, timeout time.Duration) (context.Context, func()) {
	return f.conn.WithStallTimeout(ctx, timeout, context.DeadlineExceeded)
}

// prepareWrite must precede a modification through a file handle, which may have been opened without registering
// as a writer.
func (h *openFile) prepareWrite(ctx context.Context) error {
	if !h.MustPrepareWrite() {
		return nil
	}
	return h.PrepareWrite(ctx)
}

// prepareModification calls prepareWrite, and clears the file's setuid and setgid privileges if the kernel requests
// it. That uses the writer's credentials, which may differ from the opener's.
func (f *FS) prepareModification(ctx context.Context, h *openFile, in *fuse.InHeader, killPrivileges bool) error {
	if err := h.prepareWrite(ctx); err != nil {
		return err
	}
	if !killPrivileges || !f.cfg.Volume.Privileged(h.Ino()) {
		return nil
	}
	cred := f.callers.cred(in)

	// The kernel asks this of root only if it lacks CAP_FSETID, but the leader would let UID 0 keep the bits.
	if cred.UID == 0 {
		cred.UID = anonymousID
	}
	return h.KillPrivileges(ctx, cred)
}

// write performs an append or a positioned write.
func (h *openFile) write(ctx context.Context, conn *kcache.Conn, in *fuse.WriteIn, data []byte) (n int, err error) {
	// Only direct writes carry a lock owner. The others have gone through the page cache.
	w := &kcache.Write{
		Request: conn.Begin(in.Pid), File: h.Handle, Flags: int(in.Flags), Offset: int64(in.Offset), Data: data,
		IsPaged: in.WriteFlags&fuse.WRITE_LOCKOWNER == 0,
	}

	// While a cached write extends the file, the kernel ignores smaller sizes, so kcache must not count on them.
	if h.inode.MayFreezeSize(w) {
		thaw := h.inode.FreezeSize()
		defer thaw()
	}

	// Earlier stores to a mapping must not be written back on top of this data.
	if err := h.inode.BeginWrite(ctx, w); err != nil {
		return 0, err
	}

	// The offset of an append is only the kernel's cached size, which other clients may have passed.
	if in.Flags&syscall.O_APPEND != 0 {
		n, err = h.append(ctx, conn.Kernel, in, data)
	} else {
		n, err = h.WriteWithFlags(ctx, w.Flags, data, w.Offset)
	}
	if n == 0 {
		h.inode.AbortWrite(w)
		return 0, err
	}

	// Any count in the response can raise the kernel's size, even that of a partial write. If the cached pages
	// cannot be prepared for that, report nothing as written, although the data is stored.
	if err := h.inode.FinishWrite(ctx, w, n, err == nil); err != nil {
		return 0, err
	}
	return n, err
}

// guessedRestBytes is how much is assumed to follow a full-sized append request, since the kernel does not mark the
// last request of a write(2). The value is meant to exceed the records that programs append with one call.
const guessedRestBytes = 64 << 20

// append serves a write to a file with O_APPEND. The kernel sends its cached size as the offset
// and derives the new file offset from it; the response cannot correct that.
func (h *openFile) append(ctx context.Context, k kcache.Kernel, in *fuse.WriteIn, data []byte) (n int, err error) {
	finish, err := h.inode.orderAppend(k, in)
	if err != nil {
		return 0, err
	}

	// Parts of the same write may be waiting for their turn, and must learn whether this one has failed.
	defer func() { finish(err != nil) }()

	// FUSE does not forward RWF_NOAPPEND, but only that flag explains an offset below the kernel's size. Refuse it
	// as older kernels do, rather than overwrite data on the strength of an inference. O_DIRECT is exempt, because
	// such a write can be asynchronous, and so arrive after the size has passed its offset.
	if int64(in.Offset) < h.inode.MinSize() && in.Flags&syscall.O_DIRECT == 0 {
		return 0, syscall.EOPNOTSUPP
	}

	// A full request may be part of a larger write(2). Announce more, so that no other client appends in between,
	// and note the thread, whose next call of another kind proves that the write has ended.
	rest := int64(0)
	splitter := uint32(0)
	if int64(in.Size) >= k.MinSplitBytes() {
		rest = guessedRestBytes
		splitter = in.Pid
	}
	swap(h.inode, &h.inode.splitter, splitter)
	_, n, err = h.AppendWithFlags(ctx, int(in.Flags), data, rest)
	return n, err
}

// endAppend stops waiting for more parts of an append by thread tid, which has made another call.
func (h *openFile) endAppend(v *volume.Volume, tid uint32) {
	h.inode.mu.Lock()
	ended := tid != 0 && h.inode.splitter == tid
	h.inode.mu.Unlock()
	if ended {
		v.EndAppend(h.Ino())
	}
}

// errRollbackRefused is the response to a truncation that may be a rollback. After a failed asynchronous write, the
// kernel truncates the file to its cached size, and FUSE does not distinguish that from ftruncate(2).
var errRollbackRefused = fmt.Errorf("%w: not discarding another client's data after a failed write that may have "+
	"been asynchronous", syscall.EIO)

// checkRollback fails if a truncation after a failed write would discard data that the kernel does not know of.
func (h *openFile) checkRollback(ctx context.Context, size int64) error {
	a, err := h.Stat(ctx)
	if known := h.inode.Size(); err == nil && size <= known && known < a.Size {
		return errRollbackRefused
	}
	return err
}

// truncate sets a file's size, through its handle if the request has one.
func (f *FS) truncate(ctx context.Context, n *inode, in *fuse.SetAttrIn, cred *posix.Cred) error {
	// The kernel holds the inode lock, so no append can be between its parts. The truncation recalls the write
	// delegation, and would otherwise wait for a part that never comes.
	f.cfg.Volume.EndAppend(f.ino(in.NodeId))
	h := f.handles.file(in.Fh)
	size := int64(in.Size)

	// The kernel undoes a failed asynchronous write with a single truncation. So the mark that the failure has left
	// is consumed here, whatever the outcome, and casts no suspicion on later truncations.
	failed := swap(n, &n.failedHandle, 0)

	// truncate(2) needs write permission now, whereas ftruncate(2) relies on the check at open.
	if h == nil || in.Valid&fuse.FATTR_FH == 0 {
		resize := &command.SetAttr{At: f.at(in.NodeId, ""), Mask: command.SetSize, Size: size}
		_, err := f.cfg.Volume.Mutate(ctx, cred, resize)
		return err
	}

	// This may be the kernel undoing a failed write, and not the application's wish.
	if failed == in.Fh {
		if err := h.checkRollback(ctx, size); err != nil {
			return err
		}
	}
	if err := f.prepareModification(ctx, h, &in.InHeader, in.Valid&fuse.FATTR_KILL_SUIDGID != 0); err != nil {
		return err
	}
	return h.Truncate(ctx, size)
}
