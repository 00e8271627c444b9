package metaserver

import (
	"context"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	lockWait         = 4 * time.Second // maximum duration of one AwaitLock call
	lockGrace        = 2 * time.Second // how long a waiter keeps its position between calls
	lockPollInterval = time.Second     // session expiry releases locks without waking waiters
)

// applyLock commits a lock command and wakes the file's waiters. If a session would give up a lock,
// its obsolete writes are shut out first.
func (l *leader) applyLock(ctx context.Context, e *command.Entry, m *command.Lock) (*wire.MutateReply, error) {
	want := state.SessionLock{Session: e.Session, Lock: *m}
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
			return &wire.MutateReply{Result: res}, nil
		case res.Errno != state.ErrDelegated:
			return nil, res.Errno
		}
	}
}

func (l *leader) findLock(ctx context.Context, r *wire.LockRequest) (*wire.LockReply, error) {
	reply := &wire.LockReply{}
	return reply, l.term.Read(ctx, func(s *state.State) syscall.Errno {
		if held, found := s.FindConflictingLock(state.SessionLock{Session: r.Session, Lock: r.Lock}); found {
			reply.Session, reply.Lock = held.Session, held.Lock
			reply.Lock.Owner = 0 // a client that knows it can reclaim the lock after its session has expired
		}
		return 0
	})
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
		periodic.Sleep(ctx, lockPollInterval)
	}
}
