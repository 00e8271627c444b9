package volume

import (
	"context"
	"errors"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/locks"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Lock acquires, converts or releases a file lock; l.Ino is ignored. On conflict it returns EAGAIN,
// and the caller may continue with [Handle.WaitLock] or [Handle.ConfirmRefusal]. If the session expires, the next one
// reclaims the lock unless a conflicting one has been granted meanwhile; see [locks.WithCaller] for the consequences.
//
// An unlock that returns EIO has released the lock, and reports a lost change; see [locks.Table.RecordSync].
//
// After a context error or ErrUnavailable the request still completes in the background. If that
// gives the owner its only lock on the file, the lock is released again.
func (h *Handle) Lock(ctx context.Context, l command.Lock) error {
	l.Ino = h.attr.Ino
	if l.Type != command.Unlock {
		return h.sessions.locks.Acquire(ctx, h, l)
	}
	if err := h.sessions.locks.Set(ctx, h, l); err != nil || !h.writable() {
		return err
	}

	// The unlock has flushed the buffers. Tell the caller if the next holder will not see its writes.
	return h.flushErrs.Peek()
}

// ConfirmRefusal follows a refusal by [Handle.Lock], which may be due to a file that its program has already closed.
// It returns EAGAIN only if a conflicting lock is really held during the call, and otherwise acquires l.
func (h *Handle) ConfirmRefusal(ctx context.Context, l command.Lock) error {
	held, _, err := h.FindLock(ctx, l)
	if err != nil {
		return err
	}
	if held.Type != command.Unlock {
		return syscall.EAGAIN
	}

	// A second refusal needs no confirmation. Its cause was granted after the query, and so during this call.
	return h.Lock(ctx, l)
}

// WaitLock queues for a lock that [Handle.Lock] has refused, and acquires it. If the owner is a
// process, it returns EDEADLK where waiting would deadlock. Closing interrupt ends the wait with
// context.Canceled, but never while it is unknown whether the lock is held.
func (h *Handle) WaitLock(ctx context.Context, l command.Lock, process bool, interrupt <-chan struct{}) error {
	l.Ino = h.attr.Ino

	// Waiting and acquiring are separate requests, and an interrupt ends only the first, which changes nothing. If
	// it could cancel the second, the caller would get EINTR while it might hold the lock.
	waitCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		_ = wait.Closed(waitCtx, interrupt)
		cancel()
	}()

	for {
		// Check moves to a new session if ours has expired during the wait.
		if err := h.Check(waitCtx); err != nil {
			return err
		}
		r, err := route.CallLeader(waitCtx, h.sessions.Cluster, wire.AwaitLock,
			&wire.LockRequest{Session: h.binding.Load().s.ID, Lock: l, Process: process})

		// The leader responds after a while even if the lock is still taken, so that the call does not time out.
		if err == nil && !r.Ready {
			continue
		}

		// A leader that cannot queue another waiter can still grant the lock, so ErrUnavailable falls back to
		// polling.
		if err != nil && !errors.Is(err, ErrUnavailable) {
			return route.ToErrno(err)
		}

		// Even after Ready, another client may get the lock first. We then wait again.
		if err := h.sessions.locks.Set(ctx, h, l); err != syscall.EAGAIN {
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

	// After an expiry, the leader's table lacks this client's locks until they are reclaimed.
	if err := s.locks.AwaitReclaim(ctx, s.Session); err != nil {
		return command.Lock{}, false, err
	}

	// Under a lock delegation, Query may know that there is no conflict, and leave r as it is.
	r := &wire.LockReply{}
	err := h.sessions.locks.Query(ctx, s.Session, l, func() (err error) {
		if err := s.Queue.IgnoreEnd(s.Queue.FlushOps(ctx, l.Ino, s.Cluster.Timeout)); err != nil {
			return err
		}
		r, err = route.CallLeader(ctx, h.sessions.Cluster, wire.FindLock, &wire.LockRequest{Session: s.ID, Lock: l})
		return err
	})
	if err != nil {
		return command.Lock{}, false, route.ToErrno(err)
	}
	return r.Lock, r.Session == s.ID, nil
}

// FindVersion returns a version of a file that reflects all other clients' writes, or 0 after an error.
func (v *Volume) FindVersion(ctx context.Context, ino posix.Ino) uint64 {
	if s := v.findCachingSession(); s != nil {
		if in, _, ok := s.Cache.Lookup(ino, ""); ok {
			// A file whose create we have queued has version 0 in the cache. Callers take 0 for "unknown", and would
			// evict the file's pages at each lock. No real file has version 1, and another client's write makes us
			// fetch the real version.
			return max(in.Attr.Version, 1)
		}
	}
	e, _ := v.FetchEntry(ctx, newStatRequest(ino, sizeOnly))
	return e.Attr.Version
}

// MayHoldLocks reports whether any owner of this client may hold a lock on the file. Requests in
// flight count, and so do lost locks until their owners unlock them.
func (h *Handle) MayHoldLocks() bool { return h.sessions.locks.MayHold(h.attr.Ino) }

// CloseDescriptor releases the record locks of a process that closes one of the handle's
// descriptors. If ctx ends first, they are released in the background.
func (h *Handle) CloseDescriptor(ctx context.Context, owner uint64) error {
	return h.sessions.locks.CloseDescriptor(ctx, h, owner)
}

// ReleaseLocks starts to release the locks of the owners that last locked through this handle.
func (h *Handle) ReleaseLocks() { h.sessions.locks.Release(h) }

// SetLockBarrier must precede the first call of [Handle.CloseDescriptor].
func (v *Volume) SetLockBarrier(b locks.Barrier) { v.locks.SetBarrier(b) }

// SetStoreFlusher must precede the first call of [Handle.DeferStores].
func (v *Volume) SetStoreFlusher(f locks.StoreFlusher) { v.locks.SetStoreFlusher(f) }

// DeferStores calls [locks.Table.DeferStores] for the handle's file.
func (h *Handle) DeferStores(l command.Lock) bool {
	l.Ino = h.attr.Ino
	return h.sessions.locks.DeferStores(l)
}

// MayHaveLostLocks reports whether this client has lost a lock, or cannot tell without the leader.
func (ss *sessions) MayHaveLostLocks() bool {
	return ss.locks.InUse() && ss.locks.MayHaveLost(ss.current.Load().Session)
}

// validateRead returns locks.ErrLost if a lock that the caller relies on may have been lost before a
// completed read, and the file has changed since the lock was acquired. Other files, such as the
// program and its input, stay readable.
func (h *Handle) validateRead(ctx context.Context) error {
	if err := h.sessions.locks.ConfirmForRead(ctx, h.sessions.current.Load().Session); err != nil {
		return err
	}
	if !h.sessions.MayHaveLostLocks() {
		return nil
	}

	// Without a lease, only the leader can tell. Processes that rely on no lock must be able to read while it is away.
	if !h.sessions.current.Load().HasLease() && !h.sessions.locks.IsReliedOn(ctx, h) {
		return nil
	}

	// A session that is still alive after the read has held its locks throughout. If it has ended, even during this
	// check, only the next one's reclaim shows which of them have passed to others.
	var since uint64
	err := h.sessions.withSession(ctx, func(s *sessionState) (err error) {
		if err = s.EnsureLease(ctx); err == nil {
			since, err = h.sessions.locks.FindLost(ctx, s.Session, h)
		}
		if s.Ended() {
			return route.ErrSessionEnded
		}
		return err
	})
	if err != nil || since == locks.NoLock {
		return err
	}

	// The lock is lost. But if the file has not changed since it was acquired, we have read the same as under it.
	a, err := h.getAttr(ctx, sizeOnly)
	if err == nil && a.Version > since {
		return locks.ErrLost
	}
	return err
}
