package fusefs

import (
	"context"
	"math"
	"sync"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/metadata/command"
)

// lockOwners maps each owner that may hold locks to the file handle of its latest lock request.
// Other owners need no unlock RPC on close.
type lockOwners struct {
	mu  sync.Mutex
	set map[lockOwner]uint64
}

type lockOwner struct {
	node, id uint64
	flock    bool
}

func (l *lockOwners) add(owner lockOwner, fh uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.set == nil {
		l.set = map[lockOwner]uint64{}
	}
	l.set[owner] = fh
}

// remove deletes owner and reports whether it was present.
func (l *lockOwners) remove(owner lockOwner) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	_, ok := l.set[owner]
	delete(l.set, owner)
	return ok
}

// byHandle returns the owners whose latest lock request used the file handle fh.
func (l *lockOwners) byHandle(fh uint64) (all []lockOwner) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for owner, last := range l.set {
		if last == fh {
			all = append(all, owner)
		}
	}
	return all
}

var lockTypes = map[uint32]uint8{syscall.F_UNLCK: command.Unlock, syscall.F_RDLCK: command.ReadLock, syscall.F_WRLCK: command.WriteLock}

func lockOf(in *fuse.LkIn) command.Lock {
	return command.Lock{
		Type: lockTypes[in.Lk.Typ], Flock: in.LkFlags&fuse.LK_FLOCK != 0,
		Start: int64(in.Lk.Start), End: int64(min(in.Lk.End, math.MaxInt64)), Owner: in.Owner, PID: in.Lk.Pid,
	}
}

// GetLk implements fuse.RawFileSystem. Locks held by other clients are reported with PID 0.
func (f *FS) GetLk(cancel <-chan struct{}, in *fuse.LkIn, out *fuse.LkOut) fuse.Status {
	ctx, done := f.requestContext(cancel)
	defer done()
	l, local, err := f.handle(in.Fh).FindLock(ctx, lockOf(in))
	if err != nil {
		return f.toStatus("getlk", in.NodeId, err)
	}
	if out.Lk.Typ = syscall.F_UNLCK; l.Type == command.Unlock {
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
	return f.setLock(cancel, in, false)
}

// SetLkw implements fuse.RawFileSystem.
func (f *FS) SetLkw(cancel <-chan struct{}, in *fuse.LkIn) fuse.Status {
	return f.setLock(cancel, in, true)
}

func (f *FS) setLock(cancel <-chan struct{}, in *fuse.LkIn, wait bool) fuse.Status {
	l := lockOf(in)
	if l.Type != command.Unlock {
		f.lockOwners.add(lockOwner{in.NodeId, in.Owner, l.Flock}, in.Fh)
	}
	ctx, done := f.interrupts.watch(context.Background(), cancel, 0) // lock waits are interruptible at once
	defer done()
	return f.toStatus("setlk", in.NodeId, f.handle(in.Fh).Lock(ctx, l, wait))
}

// releaseLocks releases all of an owner's locks on a file. That happens on any close(2) for
// fcntl(2) locks, and on the last one for other kinds.
func (f *FS) releaseLocks(h *volume.Handle, owner lockOwner) error {
	if !f.lockOwners.remove(owner) {
		return nil
	}
	return h.Lock(context.Background(), command.Lock{Type: command.Unlock, Flock: owner.flock, End: math.MaxInt64, Owner: owner.id}, false)
}
