package fusefs

import (
	"context"
	"errors"
	"fmt"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/mount/fusefs/kcache"
	"github.com/benchfs/benchfs/internal/volume"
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
	appends := in.Flags&syscall.O_APPEND != 0
	grace := interruptGrace
	if appends {
		grace = mutationGrace
	}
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
	swap(h.inode, &h.inode.failedHandle, in.Fh)
	if appends && errors.Is(err, context.Canceled) {
		err = errAppendInterrupted
	}
	// Prefer a short write: the application retries the rest and gets the error then. That does not
	// work for appends, which would be split; or for synchronous writes, which are flushed only if the rest
	// was refused.
	unsynced := in.Flags&syscall.O_DSYNC != 0 && !errors.Is(err, syscall.ENOSPC)
	if n == 0 || n == len(data) || appends || unsynced {
		return 0, f.toStatus("write", in.NodeId, err)
	}
	return uint32(n), fuse.OK
}

// writeBack writes mapped pages. The kernel picks an arbitrary handle, whose flags do not apply. The request has no
// caller, so it counts as the opener's.
func (f *FS) writeBack(cancel <-chan struct{}, h *openFile, in *fuse.WriteIn, data []byte) (uint32, fuse.Status) {
	in.Uid = h.Cred().UID
	ctx, done := f.callers.context(cancel, &in.InHeader, interruptGrace)
	defer done()
	off := int64(in.Offset)
	err := h.prepareWrite(ctx)
	if err == nil {
		err = h.inode.WriteBack(off, data, func(edit func([]byte)) error { return h.Update(ctx, off, len(data), edit) })
	}
	if err != nil {
		return 0, f.toStatus("write", in.NodeId, err)
	}
	return in.Size, fuse.OK
}

// prepareWrite must precede a modification through a file handle.
func (h *openFile) prepareWrite(ctx context.Context) error {
	if !h.MustPrepareWrite() {
		return nil
	}
	return h.PrepareWrite(ctx)
}

// prepareModification calls prepareWrite, and clears the file's setuid and setgid privileges if the kernel requests
// it. That uses the writer's credentials, which may differ from the opener's.
func (f *FS) prepareModification(ctx context.Context, h *openFile, in *fuse.InHeader, killPrivileges bool) error {
	if err := h.prepareWrite(ctx); err != nil || !killPrivileges || !f.cfg.Volume.Privileged(h.Ino()) {
		return err
	}
	cred := f.callers.cred(in)
	if cred.UID == 0 {
		cred.UID = anonymousID // root without CAP_FSETID
	}
	return h.KillPrivileges(ctx, cred)
}

// write performs an append or a positioned write.
func (h *openFile) write(ctx context.Context, conn *kcache.Conn, in *fuse.WriteIn, data []byte) (n int, err error) {
	w := &kcache.Write{
		Request: conn.Begin(in.Pid), File: h.Handle, Flags: int(in.Flags), Offset: int64(in.Offset), Data: data,
		IsPaged: in.WriteFlags&fuse.WRITE_LOCKOWNER == 0,
	}
	if h.inode.MayFreezeSize(w) {
		defer h.inode.FreezeSize()()
	}
	if err := h.inode.BeginWrite(ctx, w); err != nil {
		return 0, err
	}
	if in.Flags&syscall.O_APPEND != 0 {
		n, err = h.append(ctx, conn.Kernel, in, data)
	} else {
		n, err = h.WriteWithFlags(ctx, w.Flags, data, w.Offset)
	}
	if n == 0 {
		h.inode.AbortWrite(w)
		return 0, err
	}
	if err := h.inode.FinishWrite(ctx, w, n, err == nil); err != nil {
		return 0, err
	}
	return n, err
}

// guessedRestBytes is what may follow a full-sized append request. The kernel does not mark the last of a call.
const guessedRestBytes = 64 << 20

// append serves a write to a file with O_APPEND. The kernel sends its cached size as the offset
// and derives the new file offset from it; the response cannot correct that.
func (h *openFile) append(ctx context.Context, k kcache.Kernel, in *fuse.WriteIn, data []byte) (n int, err error) {
	finish, err := h.inode.orderAppend(k, in)
	if err != nil {
		return 0, err
	}
	defer func() { finish(err != nil) }()
	// FUSE does not forward RWF_NOAPPEND, but only it explains an offset below the kernel's size.
	// Refuse it as older kernels do, rather than overwrite data on the strength of an inference.
	if int64(in.Offset) < h.inode.MinSize() && in.Flags&syscall.O_DIRECT == 0 {
		return 0, syscall.EOPNOTSUPP
	}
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

// errRollbackRefused answers the truncation to its cached size with which the kernel follows a failed
// asynchronous write. FUSE does not tell it from ftruncate(2).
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
	f.cfg.Volume.EndAppend(f.ino(in.NodeId)) // the kernel holds the inode lock
	h := f.handles.file(in.Fh)
	size := int64(in.Size)
	failed := swap(n, &n.failedHandle, 0)
	if err := n.RestoreTwin(ctx, size); err != nil {
		return err
	}
	if h == nil || in.Valid&fuse.FATTR_FH == 0 {
		resize := &command.SetAttr{At: f.at(in.NodeId, ""), Mask: command.SetSize, Size: size}
		_, err := f.cfg.Volume.Mutate(ctx, cred, resize)
		return err
	}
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
