package state

import (
	"cmp"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// maxLocks limits the number of locked ranges in the whole file system.
const maxLocks = 1 << 20

// lock is a locked range. Ranges of one owner do not overlap.
type lock struct {
	session uint64
	command.Lock
}

func lockLess(a, b lock) bool {
	return cmp.Or(cmp.Compare(a.Ino, b.Ino), cmp.Compare(a.Start, b.Start), cmp.Compare(a.session, b.session),
		cmp.Compare(a.Owner, b.Owner), compareBools(a.Flock, b.Flock)) < 0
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
	return l.session == o.session && l.Owner == o.Owner && l.Flock == o.Flock
}

func (l *lock) overlaps(o *lock) bool { return l.Start <= o.End && o.Start <= l.End }

// conflicts reports whether holding l prevents o from being granted.
func (l *lock) conflicts(o *lock) bool {
	exclusive := l.Type == command.WriteLock || o.Type == command.WriteLock
	covered := l.session == o.session && (l.isDelegation() || o.isDelegation())
	return l.Flock == o.Flock && !l.sameOwner(o) && !covered && l.overlaps(o) && exclusive
}

func (l *lock) isDelegation() bool { return l.Owner == command.DelegationOwner }

// absorbLocks removes the locks that the delegation want replaces. It refuses one that would cost an expired session
// its locks, or under which a lock could pass on before the session's failed writes are fenced.
func (c *applier) absorbLocks(want *lock) (ok bool) {
	if len(listConflicts(c.courtesy, want))+len(c.findUnfenced(map[uint64]bool{want.session: true})) > 0 {
		return false
	}
	first := lockKey{lock: lock{want.session, command.Lock{Ino: want.Ino}}}
	isOwn := func(l lockKey) bool { return l.session == want.session && l.Ino == want.Ino }
	for _, l := range listWhile(c.locks.indexes[bySession].BTreeG, first, isOwn) {
		if l.Flock == want.Flock {
			c.locks.Delete(l.lock)
		}
	}
	return true
}

func (c *applier) setLock(m *command.Lock) command.Result {
	want := lock{c.Session, *m}
	switch {
	case c.Session == 0, m.Start < 0, m.End < m.Start, m.Type > command.WriteLock:
		return fail(syscall.EINVAL)
	case m.Type != command.Unlock && c.inodes.get(m.Ino) == nil:
		return fail(syscall.ESTALE)
	case m.Type != command.Unlock && c.locks.Len() >= maxLocks:
		return fail(syscall.ENOLCK)
	}
	if m.Type != command.Unlock {
		switch held, blocked := c.findConflict(&want); {
		case blocked && held.isDelegation() && !want.isDelegation():
			return fail(command.ErrLockDelegated)
		case blocked, want.isDelegation() && !c.absorbLocks(&want):
			return fail(syscall.EBUSY)
		}
	}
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
		c.dropCourtesyConflicts(&lock{c.Session, *m})
		c.locks.Set(want)
	}
	return command.Result{Attr: posix.Attr{Version: c.version}}
}

func (c *applier) releaseInodeLocks(ino posix.Ino) {
	first := courtesyLock{lock: lock{Lock: command.Lock{Ino: ino}}}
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
}

// ConflictingLocks returns the held locks that prevent want from being granted.
func (s *State) ConflictingLocks(want SessionLock) (found []SessionLock) {
	t := readLock(s)
	defer s.mu.RUnlock()
	for _, l := range listConflicts(t.locks, &lock{want.Session, want.Lock}) {
		found = append(found, SessionLock{l.session, l.Lock})
	}
	return found
}

// FindConflictingLock returns the first held lock that prevents want from being granted.
func (s *State) FindConflictingLock(want SessionLock) (_ SessionLock, found bool) {
	t := readLock(s)
	defer s.mu.RUnlock()
	l, found := t.findConflict(&lock{want.Session, want.Lock})
	return SessionLock{l.session, l.Lock}, found
}

// ScanLocks calls fn for each lock on a file. fn must not use s.
func (s *State) ScanLocks(ino posix.Ino, fn func(SessionLock)) {
	t := readLock(s)
	defer s.mu.RUnlock()
	first := lock{Lock: command.Lock{Ino: ino}}
	for _, l := range listWhile(t.locks.BTreeG, first, func(l lock) bool { return l.Ino == ino }) {
		fn(SessionLock{l.session, l.Lock})
	}
}

// Conflicts reports whether holding h would prevent o from being granted.
func (h SessionLock) Conflicts(o SessionLock) bool {
	return (&lock{h.Session, h.Lock}).conflicts(&lock{o.Session, o.Lock})
}
