package state

import (
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Bounds on courtesy locks. They are enforced whenever a session ends. A client that was suspended overnight still gets
// its locks back, and dead ones take little memory.
const (
	maxCourtesyLocks = 1 << 16
	maxCourtesyAge   = 24 * time.Hour
)

// courtesyLock is a lock of an ended session, as in Linux nfsd's courteous server. It blocks nobody,
// and its presence proves that no conflicting lock has been granted since. The ranges of an owner on
// one file are therefore only ever removed together.
type courtesyLock struct {
	lock
	since posix.Time // end of the session
}

func courtesyLess(a, b courtesyLock) bool { return lockLess(a.lock, b.lock) }

// endLocks removes the locks of ended sessions. Those of expired sessions become courtesy locks, which the client
// can reclaim. So do those of a session whose late writes a target may still accept: through them, findLockFences
// makes the next holder wait until those writes are fenced.
func (c *applier) endLocks(ended map[uint64]bool, expired bool) {
	unfenced := sync.OnceValue(c.listUnfencedSessions)
	for session := range ended { // the order has no effect
		isOwn := func(l lockKey) bool { return l.session == session }
		for _, l := range listWhile(c.locks.indexes[bySession].BTreeG, lockKey{session: session}, isOwn) {
			c.locks.Delete(l.lock)
			if expired || unfenced()[session] {
				c.courtesy.Set(courtesyLock{l.lock, c.now})
			}
		}
	}
	c.evictCourtesyLocks(unfenced)
}

// evictCourtesyLocks drops the locks of whole sessions, oldest first, until the bounds hold.
func (c *applier) evictCourtesyLocks(keep func() map[uint64]bool) {
	var victims []courtesyLock
	var last uint64 // session of the last victim
	c.courtesy.indexes[byAge].Scan(func(l courtesyLock) bool {
		expired := c.now-l.since > posix.Time(maxCourtesyAge)

		// Once one lock of a session is evicted, all are, or its client could reclaim only a part without noticing.
		// Sessions with unfenced writes are exempt; see endLocks.
		evict := expired || c.courtesy.Len()-len(victims) > maxCourtesyLocks || l.session == last
		if evict && !keep()[l.session] {
			victims = append(victims, l)
			last = l.session
		}
		return evict
	})
	for _, l := range victims {
		c.courtesy.Delete(l)
	}
}

// dropCourtesyConflicts drops the file's courtesy locks of each owner that conflicts with want.
func (c *applier) dropCourtesyConflicts(want *lock) {
	for _, loser := range listConflicts(c.courtesy, want) {
		for _, l := range listOwnLocks(c.courtesy, loser.wholeFile(want.Ino)) {
			c.courtesy.Delete(courtesyLock{lock: l})
		}
	}
}

func (c *applier) reclaimLocks(m *command.ReclaimLocks) command.Result {
	if c.Session == 0 {
		return fail(syscall.EINVAL)
	}
	from := map[uint64]bool{}
	for _, session := range slices.Sorted(slices.Values(m.Sessions)) {
		owner := lock{session, command.Lock{Owner: m.Owner, Flock: m.Flock}, m.Delegation}
		for _, l := range listOwnLocks(c.courtesy, owner.wholeFile(m.Ino)) {
			from[session] = true
			c.courtesy.Delete(courtesyLock{lock: l})
			c.locks.Set(lock{c.Session, l.Lock, l.delegation})
		}
	}
	if len(from) == 0 {
		return fail(syscall.ENOLCK)
	}

	// Writes of the old sessions may still be under way. Their fences now name the new session too, so that it
	// cannot release these locks to another client before the targets reject those writes.
	for _, f := range c.findUnfenced(from) {
		f.addWriter(c.Session)
		c.fences.Set(f)
	}
	return command.Result{}
}

// findLockFences returns the fences that must reach the targets before want is applied: those of each session that
// would give up a lock. Fences of all files count, because a lock on one file can protect the data of others.
func (t *tables) findLockFences(want *lock) []fence {
	if t.fences.Len() == 0 {
		return nil
	}
	yielding := map[uint64]bool{}

	// The requester gives up a lock by unlocking or downgrading it; the types are ordered by strength.
	for _, l := range listOwnLocks(t.locks, *want) {
		if l.overlaps(want) && want.Type < l.Type {
			yielding[l.session] = true
		}
	}

	// An ended session gives up the courtesy locks that conflict with a new lock.
	if want.Type != command.Unlock {
		for _, l := range listConflicts(t.courtesy, want) {
			yielding[l.session] = true
		}
	}
	if len(yielding) == 0 {
		return nil
	}
	return t.findUnfenced(yielding)
}

// LockFences returns the files whose fencing tokens must be delivered before the locks and unlocks of a session's
// command can be applied. Until then, the command fails with [ErrDelegated].
func (s *State) LockFences(session uint64, cmd command.Command) []posix.Ino {
	t := readLock(s)
	defer s.mu.RUnlock()
	return t.listLockFences(session, cmd)
}

func (t *tables) listLockFences(session uint64, cmd command.Command) (inos []posix.Ino) {
	for _, want := range listRequestedLocks(session, cmd) {
		for _, f := range t.findLockFences(want.record()) {
			inos = append(inos, f.ino)
		}
	}
	return inos
}
