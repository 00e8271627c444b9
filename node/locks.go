package node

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
	lockWait  = 4 * time.Second // one call waits at most; then its client calls again and keeps its place
	lockGrace = 2 * time.Second // for the client to do so, or to take the lock when it is its turn
	lockLook  = time.Second     // how often a waiter looks without being woken: sessions end, too
)

// lockQueue has those who wait for locks, in the order in which they came. Only the metadata leader uses it.
type lockQueue struct {
	mu      sync.Mutex
	waiters []*lockWaiter
}

type lockWaiter struct {
	state.Held
	wake  chan struct{}
	until time.Time // when its client is taken for gone; zero during a call
}

// join returns the place of a waiter: the one it had, or the last.
func (q *lockQueue) join(want state.Held) *lockWaiter {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, w := range q.waiters {
		if w.Held == want {
			w.until = time.Time{}
			return w
		}
	}
	w := &lockWaiter{Held: want, wake: make(chan struct{}, 1)}
	q.waiters = append(q.waiters, w)
	return w
}

// pause ends a waiter's call; its place is kept for a moment.
func (q *lockQueue) pause(w *lockWaiter) {
	q.mu.Lock()
	defer q.mu.Unlock()
	w.until = time.Now().Add(lockGrace)
}

// leave gives up the places of an owner on one file, and wakes the others there: a lock was taken, released or given up.
func (q *lockQueue) leave(h state.Held) {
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

// first reports whether nobody who came before w wants what w wants and could have it now.
func (q *lockQueue) first(s *state.State, w *lockWaiter) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	now := time.Now()
	q.waiters = slices.DeleteFunc(q.waiters, func(o *lockWaiter) bool { return !o.until.IsZero() && now.After(o.until) })
	for _, o := range q.waiters {
		if o == w {
			break
		}
		if o.Ino == w.Ino && o.Held.Bars(w.Held) && len(s.Barriers(o.Held)) == 0 {
			return false
		}
	}
	return true
}

// waiting returns what an owner waits for with fcntl(2).
func (q *lockQueue) waiting(owner state.Held) (wants []state.Held) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, w := range q.waiters {
		if w.Session == owner.Session && w.Owner == owner.Owner && !w.Flock {
			wants = append(wants, w.Held)
		}
	}
	return wants
}

// deadlock reports whether those who keep want from being taken wait, directly or not, for its owner.
func (q *lockQueue) deadlock(s *state.State, want state.Held) bool {
	type owner struct{ session, owner uint64 }
	me, seen := owner{want.Session, want.Owner}, map[owner]bool{}
	for todo := []state.Held{want}; len(todo) > 0; {
		next := todo[0]
		todo = todo[1:]
		for _, h := range s.Barriers(next) {
			o := owner{h.Session, h.Owner}
			if o == me {
				return true
			}
			if !seen[o] {
				seen[o] = true
				todo = append(todo, q.waiting(h)...)
			}
		}
	}
	return false
}

// lock applies a Lock and lets those who wait know.
func (n *Node) lock(ctx context.Context, e *command.Entry, m *command.Lock) (*command.Result, error) {
	res, err := n.meta.Apply(ctx, e)
	if err != nil {
		return nil, err
	}
	if res.Errno != 0 {
		return nil, res.Errno
	}
	n.locks.leave(state.Held{Session: e.Session, Lock: *m})
	return &res, nil
}

func (n *Node) findLock(ctx context.Context, r *wire.LockRequest) (*wire.LockReply, error) {
	reply := &wire.LockReply{}
	return reply, n.view(ctx, func(s *state.State) syscall.Errno {
		if held := s.Barriers(state.Held{Session: r.Session, Lock: r.Lock}); len(held) > 0 {
			reply.Session, reply.Lock = held[0].Session, held[0].Lock
		}
		return 0
	})
}

// awaitLock returns when nothing is in the way of a lock any more and it is the caller's turn, or after lockWait.
func (n *Node) awaitLock(ctx context.Context, r *wire.LockRequest) (*wire.Empty, error) {
	w := n.locks.join(state.Held{Session: r.Session, Lock: r.Lock})
	look, end := time.NewTicker(lockLook), time.NewTimer(lockWait)
	defer look.Stop()
	defer end.Stop()
	for {
		free := false
		err := n.view(ctx, func(s *state.State) syscall.Errno {
			free = len(s.Barriers(w.Held)) == 0
			if !free && !w.Flock && n.locks.deadlock(s, w.Held) {
				return syscall.EDEADLK
			}
			free = free && n.locks.first(s, w)
			return 0
		})
		if err != nil {
			n.locks.leave(w.Held)
			return nil, err
		}
		if free {
			n.locks.pause(w)
			return &wire.Empty{}, nil
		}
		select {
		case <-w.wake:
		case <-look.C:
		case <-end.C:
			n.locks.pause(w)
			return &wire.Empty{}, nil
		case <-ctx.Done():
			n.locks.leave(w.Held)
			return nil, ctx.Err()
		}
	}
}
