package state

import (
	"cmp"
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// maxLocks limits the number of locked ranges in the whole file system. It is far more than applications hold, but a
// bounded part of each replica's memory. Only tests change it.
var maxLocks = 1 << 20

// lock is a locked range. Ranges of one owner do not overlap.
//
// A lock delegation is kept in the same table, as a range that spans the file, so that conflicts, expiry, reclaim and
// fencing follow one set of rules. It belongs to the session as a whole and has no Owner.
type lock struct {
	session uint64
	command.Lock
	delegation bool
}

func lockLess(a, b lock) bool {
	return cmp.Or(cmp.Compare(a.Ino, b.Ino), cmp.Compare(a.Start, b.Start), cmp.Compare(a.session, b.session),
		compareOwners(&a, &b), compareBools(a.Flock, b.Flock)) < 0
}

// compareOwners orders the locks of one session by their holder: the lock owners first, then the delegation.
func compareOwners(a, b *lock) int {
	if a.delegation != b.delegation {
		return compareBools(a.delegation, b.delegation)
	}
	return cmp.Compare(a.Owner, b.Owner)
}

func compareBools(a, b bool) int {
	switch {
	case a == b:
		return 0
	case b:
		return -1
	}
	return 1
}

// sameOwner reports whether both locks have the same owner and class (flock or fcntl).
func (l *lock) sameOwner(o *lock) bool {
	return l.session == o.session && compareOwners(l, o) == 0 && l.Flock == o.Flock
}

func (l *lock) overlaps(o *lock) bool { return l.Start <= o.End && o.Start <= l.End }

// conflicts reports whether holding l prevents o from being granted.
func (l *lock) conflicts(o *lock) bool {
	exclusive := l.Type == command.WriteLock || o.Type == command.WriteLock

	// A session's locks coexist with its own delegation, since it commits them before it returns the delegation.
	covered := l.session == o.session && (l.delegation || o.delegation)
	return l.Flock == o.Flock && !l.sameOwner(o) && !covered && l.overlaps(o) && exclusive
}

// absorbLocks removes the session's locks that the delegation want replaces. It returns false, and changes nothing,
// if the delegation must be refused.
func (c *applier) absorbLocks(want *lock) (ok bool) {
	// A delegation is only an optimization, and must not cost an expired session its courtesy locks. Nor is it
	// granted while the session has unfenced writes: the holder could then pass a lock on without the leader, which
	// would otherwise wait for the fence.
	if len(listConflicts(c.courtesy, want))+len(c.findUnfenced(map[uint64]bool{want.session: true})) > 0 {
		return false
	}
	first := lockKey{session: want.session, Ino: want.Ino}
	isOwn := func(l lockKey) bool { return l.session == want.session && l.Ino == want.Ino }
	for _, l := range listWhile(c.locks.indexes[bySession].BTreeG, first, isOwn) {
		if l.Flock == want.Flock {
			c.locks.Delete(l.lock)
		}
	}
	return true
}

func (c *applier) setLock(m SessionLock) command.Result {
	want := *m.record()
	switch {
	case c.Session == 0, m.Start < 0, m.End < m.Start, m.Type > command.WriteLock:
		return fail(syscall.EINVAL)
	// An unlock is exempt, so that cleaning up after a deleted file succeeds.
	case m.Type != command.Unlock && c.inodes.get(m.Ino) == nil:
		return fail(syscall.ESTALE)
	case m.Type == command.WriteLock && c.inodes.get(m.Ino).flags&superseded != 0:
		// The caller opened the file before a copy replaced it, and would not exclude those who lock the copy. Shared
		// locks stay possible, so that readers of the old contents, which no longer change, are not interrupted.
		return fail(syscall.ESTALE)
	// At the limit, only requests that cannot add a range are served. Unlocking the middle of one adds a range.
	// The operation of a batch has been acknowledged already.
	case c.locks.Len() >= maxLocks && c.op == nil && (m.Type != command.Unlock || c.splitsLock(want)):
		return fail(syscall.ENOLCK)
	}
	if m.Type != command.Unlock {
		// The state machine cannot wait, so a conflict only fails, before anything has changed. One with a
		// delegation gets its own error, because the holder may not really have the range locked and must be asked.
		switch held, blocked := c.findConflict(&want); {
		// A request for a delegation is only an optimization, and not worth recalling another one.
		case blocked && held.delegation && !want.delegation:
			return fail(command.ErrLockDelegated)
		case blocked, want.delegation && !c.absorbLocks(&want):
			return fail(syscall.EBUSY)
		}
	}

	// As in fcntl(2), the request replaces what its owner holds in the range. Adjacent or overlapping locks of the
	// same type are merged into want. Those of the other type keep only their parts outside the requested range,
	// which is taken from m because merging widens want.
	for _, l := range listOwnLocks(c.locks, want) {
		c.locks.Delete(l)
		if l.Type == want.Type {
			want.Start = min(want.Start, l.Start)
			want.End = max(want.End, l.End)
			continue
		}
		if l.Start < m.Start {
			before := l
			before.End = min(l.End, m.Start-1)
			c.locks.Set(before)
		}
		if l.End > m.End {
			l.Start = max(l.Start, m.End+1)
			c.locks.Set(l)
		}
	}
	if m.Type != command.Unlock {
		// From now on the protected data may change, so an expired session must not get a conflicting lock back.
		// Nor must a mount that has lost the file's directory commit a lock that it had queued.
		c.dropCourtesyConflicts(m.record())
		c.disturbDelegation(c.inodes.get(m.Ino))
		c.locks.Set(want)
	}
	return command.Result{Version: c.version}
}

// splitsLock reports whether an unlock would leave two ranges in place of one.
func (t *tables) splitsLock(unlock lock) bool {
	surrounds := func(l lock) bool { return l.Start < unlock.Start && l.End > unlock.End }
	return slices.ContainsFunc(listOwnLocks(t.locks, unlock), surrounds)
}

func (c *applier) releaseInodeLocks(ino posix.Ino) {
	first := courtesyLock{Ino: ino}
	for _, l := range listWhile(c.locks.BTreeG, first.lock, func(l lock) bool { return l.Ino == ino }) {
		c.locks.Delete(l)
	}
	for _, l := range listWhile(c.courtesy.BTreeG, first, func(l courtesyLock) bool { return l.Ino == ino }) {
		c.courtesy.Delete(l)
	}
}

// SessionLock is a held or requested lock together with its session.
type SessionLock struct {
	Session uint64
	command.Lock
	Delegation bool // the range stands for the session's lock delegation, and has no Owner
}

func (h SessionLock) record() *lock { return &lock{h.Session, h.Lock, h.Delegation} }

func (l *lock) export() SessionLock { return SessionLock{l.session, l.Lock, l.delegation} }

// RequestedLock returns the range that a session's command locks or unlocks, and whether it is such a command.
func RequestedLock(session uint64, cmd command.Command) (SessionLock, bool) {
	switch m := cmd.(type) {
	case *command.Lock:
		return SessionLock{Session: session, Lock: *m}, true
	case *command.DelegateLocks:
		whole := command.Lock{Ino: m.Ino, Flock: m.Flock, Type: m.Type, End: posix.FileSizeMax}
		return SessionLock{Session: session, Lock: whole, Delegation: true}, true
	case *command.ReturnLocks:
		whole := command.Lock{Ino: m.Ino, Flock: m.Flock, Type: command.Unlock, End: posix.FileSizeMax}
		return SessionLock{Session: session, Lock: whole, Delegation: true}, true
	}
	return SessionLock{}, false
}

// listRequestedLocks is like RequestedLock, but also looks into a batch.
func listRequestedLocks(session uint64, cmd command.Command) (all []SessionLock) {
	if want, ok := RequestedLock(session, cmd); ok {
		return []SessionLock{want}
	}
	if batch, ok := cmd.(*command.Batch); ok {
		for i := range batch.Ops {
			all = append(all, listRequestedLocks(session, batch.Ops[i].Cmd)...)
		}
	}
	return all
}

// ConflictingLocks returns the held locks that prevent want from being granted.
func (s *State) ConflictingLocks(want SessionLock) (found []SessionLock) {
	t := readLock(s)
	defer s.mu.RUnlock()
	for _, l := range listConflicts(t.locks, want.record()) {
		found = append(found, l.export())
	}
	return found
}

// FindConflictingLock returns the first held lock that prevents want from being granted.
func (s *State) FindConflictingLock(want SessionLock) (_ SessionLock, found bool) {
	t := readLock(s)
	defer s.mu.RUnlock()
	l, found := t.findConflict(want.record())
	return l.export(), found
}

// Conflicts reports whether holding h would prevent o from being granted.
func (h SessionLock) Conflicts(o SessionLock) bool {
	return h.record().conflicts(o.record())
}
