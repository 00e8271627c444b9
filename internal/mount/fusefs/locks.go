package fusefs

import (
	"context"
	"fmt"
	"math"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/mount/ioprofile"
)

var lockTypes = map[uint32]uint8{
	syscall.F_UNLCK: command.Unlock, syscall.F_RDLCK: command.ReadLock, syscall.F_WRLCK: command.WriteLock,
}

func lockOf(in *fuse.LkIn) command.Lock {
	return command.Lock{
		Type: lockTypes[in.Lk.Typ], Flock: in.LkFlags&fuse.LK_FLOCK != 0,
		Start: int64(in.Lk.Start), End: int64(min(in.Lk.End, math.MaxInt64)), Owner: in.Owner, PID: in.Lk.Pid,
	}
}

// GetLk implements fuse.RawFileSystem. Locks held by other clients are reported with PID 0.
func (f *FS) GetLk(cancel <-chan struct{}, in *fuse.LkIn, out *fuse.LkOut) (status fuse.Status) {
	defer f.cfg.Profile.Begin(ioprofile.OpLock, in.NodeId).End(&status)
	ctx, done := f.callers.context(cancel, &in.InHeader, interruptGrace)
	defer done()
	l, local, err := f.handles.file(in.Fh).FindLock(ctx, lockOf(in))
	if err != nil {
		return f.toStatus("getlk", in.NodeId, err)
	}
	out.Lk.Typ = syscall.F_UNLCK
	if l.Type == command.Unlock {
		return fuse.OK
	}
	out.Lk = fuse.FileLock{Start: uint64(l.Start), End: uint64(l.End), Typ: syscall.F_RDLCK}
	if l.Type == command.WriteLock {
		out.Lk.Typ = syscall.F_WRLCK
	}
	if local {
		out.Lk.Pid = l.PID
	}
	return fuse.OK
}

// SetLk implements fuse.RawFileSystem.
func (f *FS) SetLk(cancel <-chan struct{}, in *fuse.LkIn) fuse.Status {
	if in.Lk.Typ != syscall.F_UNLCK {
		f.cfg.Profile.RecordAttempt(in.NodeId, in.Pid)
	}
	status := f.setLock(cancel, in, false)
	if status == fuse.EAGAIN {
		f.cfg.Profile.RecordRefusal(in.NodeId, in.Pid)
	}
	return status
}

// SetLkw implements fuse.RawFileSystem.
func (f *FS) SetLkw(cancel <-chan struct{}, in *fuse.LkIn) fuse.Status {
	return f.setLock(cancel, in, true)
}

func (f *FS) setLock(cancel <-chan struct{}, in *fuse.LkIn, wait bool) (status fuse.Status) {
	request := f.cfg.Profile.Begin(ioprofile.OpLock, in.NodeId)
	defer request.End(&status)
	h := f.handles.file(in.Fh)
	l := lockOf(in)

	// A flock(2) lock belongs to the open file. The kernel derives its owner ID from that file's address, which a
	// new file can get before our release of the old one is done. File handles are never reused.
	if l.Flock {
		l.Owner = in.Fh
	}
	ctx, done := f.callers.context(cancel, &in.InHeader, interruptGrace)
	defer done()

	if l.Type == command.Unlock {
		f.flushBeforeUnlock(ctx, in.Pid)
	}

	// A request for a shared lock can end an exclusive one too. After a failure, the lock stays, since its next holder
	// would read old data.
	if l.Type != command.WriteLock && h.inode.MayHaveLockedStores() && !h.DeferStores(l) {
		if err := h.inode.FlushLockedStores(ctx, f.conn.Begin(in.Pid)); err != nil {
			return f.toStatus("setlk", in.NodeId, err)
		}
	}

	// Even a blocking request tries once without waiting. So only a real conflict counts as contention in the
	// profile, and only then can a harmless signal end the call.
	err := h.Lock(ctx, l)
	if !wait && err == syscall.EAGAIN {
		err = h.ConfirmRefusal(ctx, l)
	}
	if err == syscall.EAGAIN {
		request.RecordConflict()
	}
	if wait && err == syscall.EAGAIN {
		// As on a local file system, any signal ends this wait, and the kernel restarts the call for SA_RESTART.
		//
		// Deadlock detection applies to all locks but those of flock(2). Linux also exempts OFD locks, but FUSE
		// does not mark them.
		err = h.WaitLock(ctx, l, !l.Flock, cancel)
	}
	if err == nil && l.Type == command.WriteLock {
		h.inode.RecordWriteLock()
	}

	// After another host's rename, a file can have several nodes, each with its own pages. They share the delegation,
	// so the previous holder may have left its stores in another node, where the new holder would not see them.
	if err == nil && l.Type != command.Unlock {
		err = f.flushStores(ctx, h.Ino(), h.inode)
	}

	// The new holder of the lock expects its mapping to show what the previous holder wrote on another host.
	// Accesses to mapped pages send no request, so the pages must be revalidated now.
	if err == nil && l.Type != command.Unlock && h.inode.HasTwins() {
		// After a failure, the caller must not use the stale pages. The lock stays until an unlock or close,
		// because releasing it would also release what the owner held of this range before the call.
		err = h.inode.RevalidateMapping(ctx, f.conn.Begin(in.Pid), f.cfg.Volume.FindVersion(ctx, h.Ino()))
	}
	return f.toStatus("setlk", in.NodeId, err)
}

// flushStores writes back the stores that unlocks of a file have deferred, in all of its nodes but except.
func (f *FS) flushStores(ctx context.Context, ino posix.Ino, except *inode) error {
	for _, n := range f.inodes.listNodes(ino) {
		if n == except {
			continue
		}
		if err := n.FlushLockedStores(ctx, f.conn.Begin(0)); err != nil {
			return err
		}
	}
	return nil
}

// flushBeforeUnlock completes the writeback of all mapped pages if a lock may have been lost. Until the unlock, the
// volume refuses writes that were made under a lost lock. Afterwards it would accept those pages, and they would
// overwrite the data of the lock's next holder.
func (f *FS) flushBeforeUnlock(ctx context.Context, tid uint32) {
	if !f.cfg.Volume.MayHaveLostLocks() {
		return
	}
	for _, n := range f.inodes.list() {
		// On older kernels, an eviction does not wait for the pages whose writeback was already queued.
		err := n.EvictMapped(ctx, f.conn.Begin(tid), 0, 0)
		if err == nil && n.HasTwins() {
			err = n.AwaitWriteback(ctx)
		}
		if err != nil {
			// A close releases its locks whatever we respond, so failing the call would not protect the data.
			err = fmt.Errorf("not written back before an unlock, and may overwrite newer data: %w", err)
			f.cfg.Volume.RecordLostPages(ctx, n.Ino(), err)
		}
	}
}
