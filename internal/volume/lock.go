package volume

import (
	"context"
	"errors"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/wait"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Lock acquires, converts or releases a file lock; l.Ino is ignored. On conflict it returns EAGAIN,
// and the caller may continue with [Handle.WaitLock]. If the session expires, the next one reclaims
// the lock unless a conflicting one has been granted meanwhile; see [WithCaller] for the consequences.
//
// After a context error or ErrUnavailable the request still completes in the background. If that
// gives the owner its only lock on the file, the lock is released again.
func (h *Handle) Lock(ctx context.Context, l command.Lock) error {
	l.Ino = h.attr.Ino
	t := &h.v.locks
	if l.Type == command.Unlock {
		if err := h.setLock(ctx, l); err != nil {
			return err
		}
		return h.peekFlushError()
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
	return syscall.EAGAIN
}

// setLock makes one attempt to apply l. It returns EAGAIN on conflict.
func (h *Handle) setLock(ctx context.Context, l command.Lock) error {
	if l.Type != command.Unlock {
		if err := h.Check(ctx); err != nil {
			return err
		}
	}
	err := h.v.locks.await(ctx, h.v.locks.submit(ctx, h, l), h.v.cfg.Timeout)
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
		_ = wait.Closed(waitCtx, interrupt)
		cancel()
	}()
	for {
		if err := h.Check(waitCtx); err != nil {
			return err
		}
		r, err := route.CallLeader(waitCtx, h.v.Cluster, wire.AwaitLock,
			&wire.LockRequest{Session: h.binding.Load().s.ID, Lock: l, Process: process})
		if err == nil && !r.Ready {
			continue
		}
		// A leader that has no room for another waiter can still grant the lock.
		if err != nil && !errors.Is(err, ErrUnavailable) {
			return route.ToErrno(err)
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
	s := h.binding.Load().s
	if err := s.awaitReclaim(ctx); err != nil {
		return command.Lock{}, false, err
	}
	_, closing := h.v.locks.closingOwners(h, l)
	if err := h.v.locks.awaitReleases(ctx, closing, h.v.cfg.Timeout); err != nil {
		return command.Lock{}, false, err
	}
	r, err := route.CallLeader(ctx, h.v.Cluster, wire.FindLock, &wire.LockRequest{Session: s.ID, Lock: l})
	if err != nil {
		return command.Lock{}, false, route.ToErrno(err)
	}
	return r.Lock, r.Session == s.ID, nil
}

// MayHoldLocks reports whether any owner of this client may hold a lock on the file. Requests in
// flight count, and so do lost locks until their owners unlock them.
func (h *Handle) MayHoldLocks() bool {
	h.v.locks.mu.Lock()
	defer h.v.locks.mu.Unlock()
	return h.v.locks.files[h.attr.Ino] != nil
}

// CloseDescriptor releases the record locks of a process that closes one of the handle's
// descriptors. If ctx ends first, they are released in the background. For a short time, conflicting
// requests of this client then wait for a possible [Handle.ReleaseLocks] instead of failing.
func (h *Handle) CloseDescriptor(ctx context.Context, owner uint64) error {
	process := ownerID{id: owner}
	err := h.setLock(ctx, process.unlockAll(h.attr.Ino))
	h.v.locks.forOwners(h.attr.Ino, func(id ownerID, o *lockOwner) {
		if o.handle == h || id == process && err != nil {
			o.closedAt, o.overdue = time.Now(), false
		}
	})
	return err
}

// ReleaseLocks starts to release the locks of the owners that last locked through this handle.
func (h *Handle) ReleaseLocks() {
	h.v.locks.forOwners(h.attr.Ino, func(id ownerID, o *lockOwner) {
		if o.handle != h {
			return
		}
		if o.overdue {
			h.v.Cluster.Log.Warn("lock released long after close; a request may have been refused meanwhile",
				zap.Uint64("ino", uint64(h.attr.Ino)))
		}
		o.closedAt = time.Now()
		h.v.locks.submitLocked(h, id.unlockAll(h.attr.Ino))
	})
}
