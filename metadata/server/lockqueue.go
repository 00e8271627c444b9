package server

import (
	"maps"
	"math"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
)

// lockQueue holds the waiters for file locks. It wakes only those that can be granted together, in
// FIFO order. The locks themselves are replicated.
type lockQueue struct {
	mu     sync.Mutex
	files  map[posix.Ino][]*lockWaiter // oldest first
	owners map[lockOwner]map[command.Lock]*lockWaiter
}

type lockOwner struct{ session, id uint64 }

func ownerOf(l state.SessionLock) lockOwner { return lockOwner{l.Session, l.Owner} }

type lockWaiter struct {
	state.SessionLock
	process bool          // takes part in deadlock detection
	ready   bool          // it is this waiter's turn, so conflicting ones are not woken
	turn    chan struct{} // closed when ready is set
	until   time.Time     // when the position expires; zero during a call
}

func (w *lockWaiter) wake() {
	if !w.ready {
		w.ready = true
		close(w.turn)
	}
}

// join queues a request, unless it still has a position. The channel is closed when the owner
// should try to acquire the lock. The only error is EDEADLK.
func (q *lockQueue) join(s *state.State, want state.SessionLock, process bool) (<-chan struct{}, error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if process && q.wouldDeadlock(s, want) {
		q.leaveLocked(s, want)
		return nil, syscall.EDEADLK
	}
	w := q.owners[ownerOf(want)][want.Lock]
	if w == nil {
		w = &lockWaiter{SessionLock: want, process: process}
		q.add(w)
	}
	w.until = time.Time{}
	if w.turn == nil || w.ready {
		w.ready, w.turn = false, make(chan struct{})
		q.wakeRange(s, want.Ino, want.Start, want.End)
	}
	return w.turn, nil
}

func (q *lockQueue) add(w *lockWaiter) {
	if q.files == nil {
		q.files, q.owners = map[posix.Ino][]*lockWaiter{}, map[lockOwner]map[command.Lock]*lockWaiter{}
	}
	owner := ownerOf(w.SessionLock)
	if q.owners[owner] == nil {
		q.owners[owner] = map[command.Lock]*lockWaiter{}
	}
	q.owners[owner][w.Lock] = w
	q.files[w.Ino] = append(q.files[w.Ino], w)
}

// remove drops the matching waiters of a file.
func (q *lockQueue) remove(ino posix.Ino, match func(*lockWaiter) bool) {
	rest := slices.DeleteFunc(q.files[ino], func(w *lockWaiter) bool {
		if !match(w) {
			return false
		}
		w.wake() // another thread of the owner may be waiting with the same request
		owner := ownerOf(w.SessionLock)
		if delete(q.owners[owner], w.Lock); len(q.owners[owner]) == 0 {
			delete(q.owners, owner)
		}
		return true
	})
	if len(rest) == 0 {
		delete(q.files, ino)
	} else {
		q.files[ino] = rest
	}
}

// pause keeps a request's position for lockGrace after its call has returned.
func (q *lockQueue) pause(want state.SessionLock) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if w := q.owners[ownerOf(want)][want.Lock]; w != nil {
		w.until = time.Now().Add(lockGrace)
	}
}

// leave removes a request that has been applied or abandoned, and wakes the next waiters.
func (q *lockQueue) leave(s *state.State, l state.SessionLock) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.leaveLocked(s, l)
}

func (q *lockQueue) leaveLocked(s *state.State, l state.SessionLock) {
	if own := q.owners[ownerOf(l)][l.Lock]; own != nil {
		q.remove(l.Ino, func(w *lockWaiter) bool { return w == own })
	}
	q.wakeRange(s, l.Ino, l.Start, l.End)
}

// sweep drops expired positions, and wakes the waiters for locks that ended with their session.
func (q *lockQueue) sweep(s *state.State, now time.Time) {
	q.mu.Lock()
	files := slices.Collect(maps.Keys(q.files))
	q.mu.Unlock()
	for _, ino := range files {
		q.mu.Lock()
		q.remove(ino, func(w *lockWaiter) bool { return !w.until.IsZero() && now.After(w.until) })
		q.wakeRange(s, ino, 0, math.MaxInt64)
		q.mu.Unlock()
	}
}

// wakeRange wakes each waiter that overlaps a range and conflicts with neither a held lock nor a
// waiter that has been woken.
func (q *lockQueue) wakeRange(s *state.State, ino posix.Ino, start, end int64) {
	waiters := q.files[ino]
	asleep := func(w *lockWaiter) bool { return !w.ready && w.Start <= end && start <= w.End }
	if !slices.ContainsFunc(waiters, asleep) {
		return
	}
	var taken lockSet
	s.ScanLocks(ino, taken.add)
	for _, w := range waiters {
		if w.ready {
			taken.add(w.SessionLock)
		}
	}
	for _, w := range waiters {
		if asleep(w) && !taken.conflicts(w.SessionLock) {
			w.wake()
			taken.add(w.SessionLock)
		}
	}
}

// lockSet holds locks of one file by type, so that readers are not compared with each other.
type lockSet struct{ read, write []state.SessionLock }

func (s *lockSet) add(l state.SessionLock) {
	if l.Type == command.WriteLock {
		s.write = append(s.write, l)
	} else {
		s.read = append(s.read, l)
	}
}

func (s *lockSet) conflicts(l state.SessionLock) bool {
	return slices.ContainsFunc(s.write, l.Conflicts) || l.Type == command.WriteLock && slices.ContainsFunc(s.read, l.Conflicts)
}

// wouldDeadlock reports whether waiting for want would close a cycle in the wait-for graph. Waiters
// between two calls may have given up, so they do not count; their next call finds the cycle.
func (q *lockQueue) wouldDeadlock(s *state.State, want state.SessionLock) bool {
	seen := map[lockOwner]bool{}
	for todo := []state.SessionLock{want}; len(todo) > 0; todo = todo[1:] {
		for _, h := range s.ConflictingLocks(todo[0]) {
			holder := ownerOf(h)
			if holder == ownerOf(want) {
				return true
			}
			if seen[holder] {
				continue
			}
			seen[holder] = true
			for _, w := range q.owners[holder] {
				if w.process && w.until.IsZero() {
					todo = append(todo, w.SessionLock)
				}
			}
		}
	}
	return false
}
