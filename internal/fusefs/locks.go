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

// lockers are those who may have locks, with the open file by which they took the last one. Nobody else costs a question when he
// closes a file.
type lockers struct {
	mu  sync.Mutex
	set map[locker]uint64
}

type locker struct {
	node, owner uint64
	flock       bool
}

func (l *lockers) add(who locker, fh uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.set == nil {
		l.set = map[locker]uint64{}
	}
	l.set[who] = fh
}

// remove reports whether who was there.
func (l *lockers) remove(who locker) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	_, ok := l.set[who]
	delete(l.set, who)
	return ok
}

// by returns those who locked through an open file.
func (l *lockers) by(fh uint64) (all []locker) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for who, last := range l.set {
		if last == fh {
			all = append(all, who)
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

// GetLk implements fuse.RawFileSystem. A process of another client has no number here.
func (f *FS) GetLk(cancel <-chan struct{}, in *fuse.LkIn, out *fuse.LkOut) fuse.Status {
	ctx, done := f.during(cancel)
	defer done()
	l, ours, err := f.file(in.Fh).FindLock(ctx, lockOf(in))
	if err != nil {
		return f.status("getlk", in.NodeId, err)
	}
	if out.Lk.Typ = syscall.F_UNLCK; l.Type == command.Unlock {
		return fuse.OK
	}
	out.Lk = fuse.FileLock{Start: uint64(l.Start), End: uint64(l.End), Typ: syscall.F_RDLCK}
	if l.Type == command.WriteLock {
		out.Lk.Typ = syscall.F_WRLCK
	}
	if ours {
		out.Lk.Pid = l.PID
	}
	return fuse.OK
}

// SetLk implements fuse.RawFileSystem.
func (f *FS) SetLk(cancel <-chan struct{}, in *fuse.LkIn) fuse.Status {
	return f.lock(cancel, in, false)
}

// SetLkw implements fuse.RawFileSystem.
func (f *FS) SetLkw(cancel <-chan struct{}, in *fuse.LkIn) fuse.Status {
	return f.lock(cancel, in, true)
}

func (f *FS) lock(cancel <-chan struct{}, in *fuse.LkIn, wait bool) fuse.Status {
	l := lockOf(in)
	if l.Type != command.Unlock {
		f.lockers.add(locker{in.NodeId, in.Owner, l.Flock}, in.Fh)
	}
	ctx, done := f.signals.watch(context.Background(), cancel, 0) // a lock may be long in coming
	defer done()
	return f.status("setlk", in.NodeId, f.file(in.Fh).Lock(ctx, l, wait))
}

// unlock releases all that an owner has locked of a file, as the last close(2) does, or for fcntl(2) any.
func (f *FS) unlock(h *volume.Handle, who locker) error {
	if !f.lockers.remove(who) {
		return nil
	}
	return h.Lock(context.Background(), command.Lock{Type: command.Unlock, Flock: who.flock, End: math.MaxInt64, Owner: who.owner}, false)
}
