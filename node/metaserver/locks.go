package metaserver

import (
	"cmp"
	"context"
	"slices"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/node/metaserver/caps"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	lockWait         = 4 * time.Second       // maximum duration of one AwaitLock call
	lockGrace        = 2 * time.Second       // how long a waiter keeps its position between calls
	recallPoll       = 50 * time.Millisecond // a recall that has crossed a return may be acknowledged late
	lockPollInterval = time.Second           // session expiry releases locks without waking waiters
)

// applyLock commits a lock command and wakes the file's waiters. If a session would give up a lock,
// its obsolete writes are shut out first.
func (l *leader) applyLock(ctx context.Context, e *command.Entry, want state.SessionLock) (*wire.MutateReply, error) {
	for {
		fences := func(s *state.State) []posix.Ino { return s.LockFences(want) }
		if err := l.data.forListed(ctx, fences, l.data.deliverToken); err != nil {
			return nil, err
		}
		switch res, err := l.cfg.Meta.Apply(ctx, e); {
		case err != nil:
			return nil, err
		case res.Errno == 0:
			l.leaveLockQueue(ctx, want)
			if want.Delegation && want.Type != command.Unlock && l.locks.hasWaiters(want) {
				l.startLockRecall(want) // no unlock would wake them
			}
			return &wire.MutateReply{Result: res}, nil
		case res.Errno == command.ErrLockDelegated:
			return nil, cmp.Or[error](l.recallLocks(ctx, want), res.Errno)
		case res.Errno != state.ErrDelegated:
			return nil, res.Errno
		}
	}
}

// listLockDelegations returns those that conflict with want.
func (l *leader) listLockDelegations(want state.SessionLock) []state.SessionLock {
	isPlain := func(h state.SessionLock) bool { return !h.Delegation }
	found, _ := metadata.ReadLocal(l.cfg.Meta, func(s *state.State) []state.SessionLock { // see leaveLockQueue
		return slices.DeleteFunc(s.ConflictingLocks(want), isPlain)
	})
	return found
}

func (l *leader) startLockRecall(d state.SessionLock) *caps.Revocation {
	return l.caps.RevokeWrite(d.Session, wire.Revocation{Ino: d.Ino, Take: wire.CapLock}, time.Now())
}

// recallLocks waits for the return of the lock delegations that conflict with want. It returns EBUSY if a holder does
// not respond, because that may have granted any lock.
func (l *leader) recallLocks(ctx context.Context, want state.SessionLock) error {
	if err := rpc.MayWait(ctx); err != nil {
		return err
	}
	recalls := map[state.SessionLock]*caps.Revocation{}
	for _, d := range l.listLockDelegations(want) {
		recalls[d] = l.startLockRecall(d)
	}
	for d, r := range recalls {
		for !r.IsDone() && slices.Contains(l.listLockDelegations(want), d) {
			if err := l.term.Check(); err != nil {
				return err
			}
			if time.Now().After(l.caps.Deadline(r)) {
				return syscall.EBUSY
			}
			if err := waitUntil(ctx, r.Done(), time.Now().Add(recallPoll)); err != nil {
				return err
			}
		}
	}
	return nil
}

func (l *leader) findLock(ctx context.Context, r *wire.LockRequest) (*wire.LockReply, error) {
	for want := (state.SessionLock{Session: r.Session, Lock: r.Lock}); ; {
		var held state.SessionLock
		if err := l.term.Read(ctx, func(s *state.State) syscall.Errno {
			held, _ = s.FindConflictingLock(want)
			return 0
		}); err != nil {
			return nil, err
		}
		if held.Delegation {
			if err := l.recallLocks(ctx, want); err == nil {
				continue
			} else if err != syscall.EBUSY {
				return nil, err
			}
		}
		held.Owner = 0 // a client that knows it can reclaim the lock after its session has expired
		return &wire.LockReply{Session: held.Session, Lock: held.Lock}, nil
	}
}

// awaitLock returns when the lock is free and the caller is next in the queue, or after lockWait.
// It does not acquire the lock.
func (l *leader) awaitLock(ctx context.Context, r *wire.LockRequest) (*wire.AwaitLockReply, error) {
	want := state.SessionLock{Session: r.Session, Lock: r.Lock}
	var turn <-chan struct{}
	err := l.cfg.Meta.View(ctx, metadata.Local, func(s *state.State) (err error) {
		turn, err = l.locks.join(s, want, r.Process)
		return err
	})
	if err != nil {
		return nil, err
	}
	for _, d := range l.listLockDelegations(want) { // granted since the caller's attempt
		l.startLockRecall(d)
	}
	reply := &wire.AwaitLockReply{}
	select {
	case <-turn:
		reply.Ready = true
	case <-time.After(lockWait):
	case <-ctx.Done():
		l.leaveLockQueue(ctx, want)
		return nil, ctx.Err()
	}
	l.locks.pause(want)
	return reply, nil
}

func (l *leader) leaveLockQueue(ctx context.Context, lock state.SessionLock) {
	// A local read fails only if the service has failed, which ends the term and its queue.
	_ = l.cfg.Meta.View(context.WithoutCancel(ctx), metadata.Local, func(s *state.State) error {
		l.locks.leave(s, lock)
		return nil
	})
}

// sweepLockQueue sweeps the queue periodically until ctx is canceled or the service fails.
func (l *leader) sweepLockQueue(ctx context.Context) {
	sweep := func(s *state.State) error {
		l.locks.sweep(s, time.Now())
		return nil
	}
	for ctx.Err() == nil && l.cfg.Meta.View(ctx, metadata.Local, sweep) == nil {
		backoff.Sleep(ctx, lockPollInterval)
	}
}
