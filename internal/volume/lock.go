package volume

import (
	"context"
	"sync/atomic"
	"syscall"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Lock acquires, converts or releases a file lock; l.Ino is ignored. On conflict it returns EAGAIN
// or, if wait is set, queues until ctx is done. It returns EDEADLK if waiting would deadlock. Locks
// are released when the session ends.
func (h *Handle) Lock(ctx context.Context, l command.Lock, wait bool) error {
	l.Ino = h.attr.Ino
	for first := true; ; first = false {
		if err := h.Check(ctx); err != nil {
			return err
		}
		// Only the wait is cancelable. A signal must not leave it unknown whether the lock is held.
		h.s.locks.used.Store(true)
		_, err := h.s.mutate(context.WithoutCancel(ctx), h.cred, &l)
		if !IsErrno(err, syscall.EBUSY) {
			return err
		}
		// Like Linux, release a flock before upgrading it. Otherwise two readers that both upgrade
		// would deadlock.
		if drop := l; first && l.Flock && l.Type == command.WriteLock {
			drop.Type = command.Unlock
			if err := h.Lock(ctx, drop, false); err != nil {
				return err
			}
		}
		if !wait {
			return syscall.EAGAIN
		}
		if _, err = CallLeader(ctx, h.v, wire.AwaitLock, &wire.LockRequest{Session: h.s.id, Lock: l}); err != nil {
			return ToErrno(err)
		}
	}
}

// FindLock returns a lock that conflicts with l, and whether this client holds it. The lock's Type
// is command.Unlock if there is no conflict.
func (h *Handle) FindLock(ctx context.Context, l command.Lock) (_ command.Lock, ours bool, _ error) {
	if err := h.Check(ctx); err != nil {
		return command.Lock{}, false, err
	}
	l.Ino = h.attr.Ino
	r, err := CallLeader(ctx, h.v, wire.FindLock, &wire.LockRequest{Session: h.s.id, Lock: l})
	if err != nil {
		return command.Lock{}, false, ToErrno(err)
	}
	return r.Lock, r.Session == h.s.id, nil
}

type lockTable struct{ used atomic.Bool }

// mayHoldLocks reports whether s may hold a lock on ino, or on any file if ino is 0.
func (s *session) mayHoldLocks(ino posix.Ino) bool { return s.locks.used.Load() }
