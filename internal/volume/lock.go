package volume

import (
	"context"
	"errors"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Lock acquires, converts or releases a file lock; l.Ino is ignored. On conflict it returns EAGAIN
// or, if wait is set, continues like [Handle.WaitLock]. Locks are released when the session ends.
//
// After a context error or ErrUnavailable the request still completes in the background. If that
// gives the owner its only lock on the file, the lock is released again.
func (h *Handle) Lock(ctx context.Context, l command.Lock, wait bool) error {
	l.Ino = h.attr.Ino
	t := &h.lockSession().locks
	if l.Type == command.Unlock {
		return h.setLock(ctx, l)
	}
	same, others := t.closingOwners(h, l)
	if err := t.awaitReleases(ctx, same, h.v.cfg.Timeout); err != nil {
		return err
	}
	err := h.setLock(ctx, l)
	if err == syscall.EAGAIN && len(others) > 0 {
		if err = t.awaitReleases(ctx, others, h.v.cfg.Timeout); err == nil {
			err = h.setLock(ctx, l)
		}
	}
	if err != syscall.EAGAIN {
		return err
	}
	// Like Linux, release a flock before upgrading it. Otherwise two readers that both upgrade
	// would deadlock.
	if l.Flock && l.Type == command.WriteLock {
		if err := h.setLock(ctx, ownerOf(l).unlockAll(l.Ino)); err != nil {
			return err
		}
	}
	if !wait {
		return syscall.EAGAIN
	}
	return h.WaitLock(ctx, l, !l.Flock, nil)
}

// lockSession returns the session that holds the handle's locks.
func (h *Handle) lockSession() *session { return h.binding.Load().s }

// setLock makes one attempt to apply l. It returns EAGAIN on conflict.
func (h *Handle) setLock(ctx context.Context, l command.Lock) error {
	if l.Type != command.Unlock {
		if err := h.Check(ctx); err != nil {
			return err
		}
	}
	s := h.lockSession()
	err := s.locks.await(ctx, s.locks.submit(s, h, l), h.v.cfg.Timeout)
	if IsErrno(err, syscall.EBUSY) {
		return syscall.EAGAIN
	}
	return err
}

// WaitLock queues for a lock that [Handle.Lock] has refused, and acquires it. If the owner is a
// process, it returns EDEADLK where waiting would deadlock. Closing interrupt ends the wait with
// context.Canceled, but never while it is unknown whether the lock is held.
func (h *Handle) WaitLock(ctx context.Context, l command.Lock, process bool, interrupt <-chan struct{}) error {
	l.Ino = h.attr.Ino
	waitCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		select {
		case <-interrupt:
			cancel()
		case <-waitCtx.Done():
		}
	}()
	for {
		if err := h.Check(waitCtx); err != nil {
			return err
		}
		r, err := CallLeader(waitCtx, h.v, wire.AwaitLock, &wire.LockRequest{Session: h.lockSession().id, Lock: l, Process: process})
		if err == nil && !r.Ready {
			continue
		}
		// A leader that has no room for another waiter can still grant the lock.
		if err != nil && !errors.Is(err, ErrUnavailable) {
			return ToErrno(err)
		}
		if err := h.setLock(ctx, l); err != syscall.EAGAIN {
			return err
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
	s := h.lockSession()
	_, closing := s.locks.closingOwners(h, l)
	if err := s.locks.awaitReleases(ctx, closing, h.v.cfg.Timeout); err != nil {
		return command.Lock{}, false, err
	}
	r, err := CallLeader(ctx, h.v, wire.FindLock, &wire.LockRequest{Session: s.id, Lock: l})
	if err != nil {
		return command.Lock{}, false, ToErrno(err)
	}
	return r.Lock, r.Session == s.id, nil
}

// MayHoldLocks reports whether any owner of this client may hold a lock on the file.
func (h *Handle) MayHoldLocks() bool { return h.lockSession().mayHoldLocks(h.attr.Ino) }

// CloseDescriptor releases the record locks of a process that closes one of the handle's
// descriptors. If ctx ends first, they are released in the background. For a short time, conflicting
// requests of this client then wait for a possible [Handle.ReleaseLocks] instead of failing.
func (h *Handle) CloseDescriptor(ctx context.Context, owner uint64) error {
	process := ownerID{id: owner}
	err := h.setLock(ctx, process.unlockAll(h.attr.Ino))
	h.lockSession().locks.forOwners(h.attr.Ino, func(id ownerID, o *lockOwner) {
		if o.handle == h || id == process && err != nil {
			o.closedAt, o.overdue = time.Now(), false
		}
	})
	return err
}

// ReleaseLocks starts to release the locks of the owners that last locked through this handle.
func (h *Handle) ReleaseLocks() {
	s := h.lockSession()
	s.locks.forOwners(h.attr.Ino, func(id ownerID, o *lockOwner) {
		if o.handle != h {
			return
		}
		if o.overdue {
			h.v.log.Warn("lock released long after close; a request may have been refused meanwhile", zap.Uint64("ino", uint64(h.attr.Ino)))
		}
		o.closedAt = time.Now()
		s.locks.submitLocked(s, h, id.unlockAll(h.attr.Ino))
	})
}

// mayHoldLocks reports whether s may hold a lock on ino, or on any file if ino is 0. Requests in
// flight count, and so do locks that ended with the session, until their owners unlock them.
func (s *session) mayHoldLocks(ino posix.Ino) bool {
	s.locks.mu.Lock()
	defer s.locks.mu.Unlock()
	return s.locks.files[ino] != nil || ino == 0 && len(s.locks.files) > 0
}
