package metaserver

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata/state"
)

// lockQueue holds the waiters for file locks. It wakes only those that can be granted together, in
// FIFO order. The locks themselves are replicated.
type lockQueue struct {
	mu      sync.Mutex
	files   map[lockedFile]*fileWaiters
	owners  map[lockOwner]map[command.Lock]*lockWaiter
	lastSeq uint64
}

// lockedFile separates flock(2) from fcntl(2) locks, which never conflict.
type lockedFile struct {
	ino   posix.Ino
	flock bool
}

func fileOf(l state.SessionLock) lockedFile { return lockedFile{l.Ino, l.Flock} }

// fileWaiters holds each waiter for one file in one of its queues.
type fileWaiters struct {
	asleep           waiterQueue
	readers, writers waiterQueue // woken; by type, so that readers are not compared with each other
}

type waiterQueue []*lockWaiter // sorted by seq

func (q waiterQueue) search(seq uint64) (i int, found bool) {
	return slices.BinarySearchFunc(q, seq, func(w *lockWaiter, seq uint64) int { return cmp.Compare(w.seq, seq) })
}

func (q *waiterQueue) remove(w *lockWaiter) {
	if i, found := q.search(w.seq); found && i == 0 { // the usual case takes constant time
		*q = (*q)[1:]
	} else if found {
		*q = slices.Delete(*q, i, i+1)
	}
}

// find returns the first matching waiter from position seq on, or nil.
func (q waiterQueue) find(seq uint64, match func(*lockWaiter) bool) *lockWaiter {
	from, _ := q.search(seq)
	if i := slices.IndexFunc(q[from:], match); i >= 0 {
		return q[from+i]
	}
	return nil
}

func (f *fileWaiters) queueOf(w *lockWaiter) *waiterQueue {
	switch {
	case !w.ready:
		return &f.asleep
	case w.Type == command.WriteLock:
		return &f.writers
	}
	return &f.readers
}

// setReady moves w between the queues. It closes or replaces w.turn.
func (f *fileWaiters) setReady(w *lockWaiter, ready bool) {
	f.queueOf(w).remove(w)
	w.ready = ready
	if ready {
		close(w.turn)
	} else {
		w.turn = make(chan struct{})
	}
	q := f.queueOf(w)
	i, _ := q.search(w.seq)
	*q = slices.Insert(*q, i, w)
}

// findBlocker returns a held lock or a woken waiter that conflicts with w.
func (f *fileWaiters) findBlocker(s *state.State, w *lockWaiter) (blocker state.SessionLock, found bool) {
	blocker, found = s.FindConflictingLock(w.SessionLock)
	if found {
		return blocker, true
	}
	conflicts := func(o *lockWaiter) bool { return o.Conflicts(w.SessionLock) }
	o := f.writers.find(0, conflicts)
	if o == nil && w.Type == command.WriteLock {
		o = f.readers.find(0, conflicts)
	}
	if o == nil {
		return blocker, false
	}
	return o.SessionLock, true
}

type lockOwner struct {
	session, id uint64
	delegation  bool
}

func ownerOf(l state.SessionLock) lockOwner { return lockOwner{l.Session, l.Owner, l.Delegation} }

type lockWaiter struct {
	state.SessionLock
	seq     uint64        // order of arrival
	process bool          // takes part in deadlock detection
	ready   bool          // it is this waiter's turn, so conflicting ones are not woken
	turn    chan struct{} // closed when ready is set
	until   time.Time     // when the position expires; zero during a call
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
		f := q.add(w)
		if _, blocked := f.findBlocker(s, w); !blocked {
			f.setReady(w, true)
		}
	} else if w.ready {
		// It has had its turn and is back, so another request was faster. It keeps its position, but must no longer
		// hold back the waiters that conflict only with it.
		q.files[fileOf(want)].setReady(w, false)
		q.wakeRange(s, fileOf(want), want.Start, want.End)
	}
	w.until = time.Time{}
	return w.turn, nil
}

func (q *lockQueue) add(w *lockWaiter) *fileWaiters {
	if q.files == nil {
		q.files = map[lockedFile]*fileWaiters{}
		q.owners = map[lockOwner]map[command.Lock]*lockWaiter{}
	}
	owner := ownerOf(w.SessionLock)
	file := fileOf(w.SessionLock)
	if q.owners[owner] == nil {
		q.owners[owner] = map[command.Lock]*lockWaiter{}
	}
	q.owners[owner][w.Lock] = w
	if q.files[file] == nil {
		q.files[file] = &fileWaiters{}
	}
	q.lastSeq++
	w.seq = q.lastSeq
	q.files[file].setReady(w, false)
	return q.files[file]
}

func (q *lockQueue) remove(w *lockWaiter) {
	owner := ownerOf(w.SessionLock)
	f := q.files[fileOf(w.SessionLock)]
	f.queueOf(w).remove(w)
	if !w.ready {
		close(w.turn) // another thread of the owner may be waiting with the same request
	}
	if len(f.asleep)+len(f.readers)+len(f.writers) == 0 {
		delete(q.files, fileOf(w.SessionLock))
	}
	delete(q.owners[owner], w.Lock)
	if len(q.owners[owner]) == 0 {
		delete(q.owners, owner)
	}
}

// hasWaiters reports whether any request waits for the file of l.
func (q *lockQueue) hasWaiters(l state.SessionLock) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.files[fileOf(l)] != nil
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
		q.remove(own)
	}
	q.wakeRange(s, fileOf(l), l.Start, l.End)
}

// sweep drops expired positions, and wakes the waiters for locks that ended with their session.
func (q *lockQueue) sweep(s *state.State, now time.Time) {
	q.mu.Lock()
	files := slices.Collect(maps.Keys(q.files))
	q.mu.Unlock()
	for _, file := range files {
		q.mu.Lock()
		if f := q.files[file]; f != nil {
			for _, w := range slices.Concat(f.asleep, f.readers, f.writers) {
				if !w.until.IsZero() && now.After(w.until) {
					q.remove(w)
				}
			}
		}
		q.wakeRange(s, file, 0, math.MaxInt64)
		q.mu.Unlock()
	}
}

// wakeRange wakes each waiter that overlaps a range and conflicts with neither a held lock nor a
// waiter that has been woken.
func (q *lockQueue) wakeRange(s *state.State, file lockedFile, start, end int64) {
	f := q.files[file]
	if f == nil {
		return
	}
	var last state.SessionLock // the latest obstacle, which is likely to block the next waiter too
	isCandidate := func(w *lockWaiter) bool {
		return w.Start <= end && start <= w.End && (last.Session == 0 || !last.Conflicts(w.SessionLock))
	}
	for w := f.asleep.find(0, isCandidate); w != nil; w = f.asleep.find(w.seq+1, isCandidate) {
		var blocked bool
		last, blocked = f.findBlocker(s, w)
		if !blocked {
			f.setReady(w, true)
			last = w.SessionLock
		}

		// A write lock over the whole range blocks all other owners, so an unlock need not visit thousands of
		// waiters. Only the same owner's requests could still pass.
		if last.Type == command.WriteLock && last.Start <= start && end <= last.End && !q.hasAsleep(ownerOf(last)) {
			return
		}
	}
}

func (q *lockQueue) hasAsleep(owner lockOwner) bool {
	for _, w := range q.owners[owner] {
		if !w.ready {
			return true
		}
	}
	return false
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
