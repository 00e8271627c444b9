package metaserver

import (
	"context"
	"slices"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/node/metaserver/caps"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// lockWait limits one AwaitLock call, which must end well before the client gives up on the RPC.
	lockWait = timing.AttemptTimeout * 2 / 5
	// lockGrace is how long a waiter keeps its position between calls. A loaded client needs time to come back, but a
	// dead one whose turn it is blocks the queue for this long.
	lockGrace = 2 * time.Second

	// recallPoll is how often a recall checks whether the delegation is gone. If its holder was already returning it,
	// the acknowledgment may come much later than the return. The value only adds latency in that case.
	recallPoll = 50 * time.Millisecond

	// lockPollInterval is how often the queue looks for locks that have ended with their session, which wakes no
	// waiter. Nor does a queued unlock, which has waiters only after its directory was taken by force. The value is
	// small against the session timeout.
	lockPollInterval = time.Second
)

// applyLock commits a lock command and wakes the file's waiters. If a session would give up a lock,
// its obsolete writes are shut out first.
func (l *leader) applyLock(ctx context.Context, e *command.Entry, want state.SessionLock) (*wire.MutateReply, error) {
	for {
		// A write of the former holder may still be in the network, and land on top of the next holder's data. So
		// the state machine refuses the command with ErrDelegated until the targets reject such writes. A new fence
		// can appear before the commit; hence the loop.
		if err := l.deliverLockFences(ctx, e); err != nil {
			return nil, err
		}

		switch res, err := l.cfg.Meta.Apply(ctx, e); {
		case err != nil:
			return nil, err
		case res.Errno == 0:
			l.leaveLockQueue(ctx, want)

			// A delegation with the type Unlock is being returned, so there is nothing to recall.
			if want.Delegation && want.Type != command.Unlock && l.locks.hasWaiters(want) {
				// Under a delegation, unlocks do not reach the leader, so nothing would ever wake the waiters.
				l.startLockRecall(want)
			}
			return &wire.MutateReply{Result: res}, nil
		case res.Errno == command.ErrLockDelegated:
			// This refusal is stored under the command's sequence number, so a retry here would only get it again. The
			// client sends a new command once the delegation is back.
			if err := l.recallLocks(ctx, want); err != nil {
				return nil, err
			}
			return nil, res.Errno
		case res.Errno != state.ErrDelegated:
			return nil, res.Errno
		}
	}
}

// deliverLockFences shuts out the obsolete writes of the sessions that would give up a lock through e.
func (l *leader) deliverLockFences(ctx context.Context, e *command.Entry) error {
	fences := func(s *state.State) []posix.Ino { return s.LockFences(e.Session, e.Cmd) }
	return l.data.forListed(ctx, fences, l.data.deliverToken)
}

// listLockDelegations returns the lock delegations that conflict with want.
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

// recallLocks waits for the return of the lock delegations that conflict with want. It returns EBUSY if a holder
// does not respond. The delegation cannot be taken by force, because the holder's processes may hold any lock under
// it.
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

// confirmLocks waits until the session of held has released the locks on that file which its programs have given up by
// closing it. If the session does not respond, its locks remain.
func (l *leader) confirmLocks(ctx context.Context, held state.SessionLock) error {
	if err := rpc.MayWait(ctx); err != nil {
		return err
	}
	_, err := l.awaitReturn(ctx, l.startLockRecall(held), nil)
	return err
}

// findLock returns a conflicting lock that a program has held at some time during the call, if there is one.
func (l *leader) findLock(ctx context.Context, r *wire.LockRequest) (*wire.LockReply, error) {
	confirmed := map[uint64]bool{} // by session
	for want := (state.SessionLock{Session: r.Session, Lock: r.Lock}); ; {
		var held state.SessionLock
		if err := l.term.Read(ctx, func(s *state.State) syscall.Errno {
			held, _ = s.FindConflictingLock(want)
			return 0
		}); err != nil {
			return nil, err
		}

		// Only its holder knows which locks a delegation stands for. If that does not respond, the delegation
		// itself is reported, as a lock of the whole file.
		if held.Delegation {
			if err := l.recallLocks(ctx, want); err == nil {
				continue
			} else if err != syscall.EBUSY {
				return nil, err
			}
		}

		// A mount learns of a last close only after close(2) has returned, so the caller may know better than we do.
		// One confirmation for each session suffices: whatever it holds afterwards was not closed before this call.
		if held.Type != command.Unlock && !held.Delegation && !confirmed[held.Session] {
			if err := l.confirmLocks(ctx, held); err != nil {
				return nil, err
			}
			confirmed[held.Session] = true
			continue
		}

		// The owner ID is a secret: with it, another client could reclaim the lock once its session has expired.
		held.Owner = 0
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

	// A delegation may have been granted between the caller's attempt and now, and its holder's unlocks would not
	// wake us. We have joined the queue first, so applyLock recalls any later one.
	for _, d := range l.listLockDelegations(want) {
		l.startLockRecall(d)
	}

	// The caller takes the lock with a command of its own, so an interrupted wait never leaves a lock held.
	reply := &wire.AwaitLockReply{}
	select {
	case <-turn:
		reply.Ready = true
	case <-time.After(lockWait):
	case <-ctx.Done():
		l.leaveLockQueue(ctx, want)
		return nil, ctx.Err()
	}

	// The caller will be back, for the lock or to wait again, and keeps its position unless it has died.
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
