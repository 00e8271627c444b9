package server

import (
	"context"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	lockWait         = 4 * time.Second // maximum duration of one AwaitLock call
	lockGrace        = 2 * time.Second // how long a waiter keeps its position between calls
	lockPollInterval = time.Second     // session expiry releases locks without waking waiters
)

// lockQueue holds the waiters for file locks in FIFO order. The locks themselves are replicated.
type lockQueue struct {
	mu      sync.Mutex
	waiters []*lockWaiter
}

type lockWaiter struct {
	state.SessionLock
	wake  chan struct{}
	until time.Time // when the position expires; zero during a call
}

// join returns the existing waiter for a request, or appends a new one.
func (q *lockQueue) join(want state.SessionLock) *lockWaiter {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, w := range q.waiters {
		if w.SessionLock == want {
			w.until = time.Time{}
			return w
		}
	}
	w := &lockWaiter{SessionLock: want, wake: make(chan struct{}, 1)}
	q.waiters = append(q.waiters, w)
	return w
}

// pause keeps a waiter's position for lockGrace after its call has returned.
func (q *lockQueue) pause(w *lockWaiter) {
	q.mu.Lock()
	defer q.mu.Unlock()
	w.until = time.Now().Add(lockGrace)
}

// leave removes an owner's waiters on a file and wakes the file's other waiters. It is called when
// a lock is acquired or released, or a wait is abandoned.
func (q *lockQueue) leave(h state.SessionLock) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.waiters = slices.DeleteFunc(q.waiters, func(w *lockWaiter) bool {
		return w.Session == h.Session && w.Owner == h.Owner && w.Ino == h.Ino && w.Flock == h.Flock
	})
	for _, w := range q.waiters {
		if w.Ino == h.Ino {
			select {
			case w.wake <- struct{}{}:
			default:
			}
		}
	}
}

// isNext reports whether no earlier waiter has a conflicting request that could be granted now.
func (q *lockQueue) isNext(s *state.State, w *lockWaiter) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	now := time.Now()
	q.waiters = slices.DeleteFunc(q.waiters, func(o *lockWaiter) bool { return !o.until.IsZero() && now.After(o.until) })
	for _, o := range q.waiters {
		if o == w {
			break
		}
		if o.Ino == w.Ino && o.SessionLock.Conflicts(w.SessionLock) && len(s.ConflictingLocks(o.SessionLock)) == 0 {
			return false
		}
	}
	return true
}

// requestsOf returns the fcntl(2) locks that an owner is waiting for.
func (q *lockQueue) requestsOf(owner state.SessionLock) (wants []state.SessionLock) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, w := range q.waiters {
		if w.Session == owner.Session && w.Owner == owner.Owner && !w.Flock {
			wants = append(wants, w.SessionLock)
		}
	}
	return wants
}

// wouldDeadlock reports whether waiting for want would close a cycle in the wait-for graph.
func (q *lockQueue) wouldDeadlock(s *state.State, want state.SessionLock) bool {
	type owner struct{ session, owner uint64 }
	requester, seen := owner{want.Session, want.Owner}, map[owner]bool{}
	for todo := []state.SessionLock{want}; len(todo) > 0; {
		next := todo[0]
		todo = todo[1:]
		for _, h := range s.ConflictingLocks(next) {
			o := owner{h.Session, h.Owner}
			if o == requester {
				return true
			}
			if !seen[o] {
				seen[o] = true
				todo = append(todo, q.requestsOf(h)...)
			}
		}
	}
	return false
}

// applyLock commits a lock command and wakes the file's waiters.
func (l *leader) applyLock(ctx context.Context, e *command.Entry, m *command.Lock) (*command.Result, error) {
	res, err := l.cfg.Meta.Apply(ctx, e)
	if err != nil {
		return nil, err
	}
	if res.Errno != 0 {
		return nil, res.Errno
	}
	l.locks.leave(state.SessionLock{Session: e.Session, Lock: *m})
	return &res, nil
}

func (l *leader) findLock(ctx context.Context, r *wire.LockRequest) (*wire.LockReply, error) {
	reply := &wire.LockReply{}
	return reply, l.term.Read(ctx, func(s *state.State) syscall.Errno {
		if held := s.ConflictingLocks(state.SessionLock{Session: r.Session, Lock: r.Lock}); len(held) > 0 {
			reply.Session, reply.Lock = held[0].Session, held[0].Lock
		}
		return 0
	})
}

// awaitLock returns when the lock is free and the caller is next in the queue, or after lockWait.
// It does not acquire the lock.
func (l *leader) awaitLock(ctx context.Context, r *wire.LockRequest) (*wire.Empty, error) {
	w := l.locks.join(state.SessionLock{Session: r.Session, Lock: r.Lock})
	poll, timeout := time.NewTicker(lockPollInterval), time.NewTimer(lockWait)
	defer poll.Stop()
	defer timeout.Stop()
	for {
		free := false
		err := l.term.Read(ctx, func(s *state.State) syscall.Errno {
			free = len(s.ConflictingLocks(w.SessionLock)) == 0
			if !free && !w.Flock && l.locks.wouldDeadlock(s, w.SessionLock) {
				return syscall.EDEADLK
			}
			free = free && l.locks.isNext(s, w)
			return 0
		})
		if err != nil {
			l.locks.leave(w.SessionLock)
			return nil, err
		}
		if free {
			l.locks.pause(w)
			return &wire.Empty{}, nil
		}
		select {
		case <-w.wake:
		case <-poll.C:
		case <-timeout.C:
			l.locks.pause(w)
			return &wire.Empty{}, nil
		case <-ctx.Done():
			l.locks.leave(w.SessionLock)
			return nil, ctx.Err()
		}
	}
}
