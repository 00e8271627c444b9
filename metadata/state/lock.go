package state

import (
	"cmp"
	"syscall"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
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

// owner returns the fields that sameOwner compares, for use as a map key.
func (l *lock) owner() lock { return lock{l.session, command.Lock{Owner: l.Owner, Flock: l.Flock}} }

func (l *lock) overlaps(o *lock) bool { return l.Start <= o.End && o.Start <= l.End }

// conflicts reports whether holding l prevents o from being granted.
func (l *lock) conflicts(o *lock) bool {
	return l.Flock == o.Flock && !l.sameOwner(o) && l.overlaps(o) && (l.Type == command.WriteLock || o.Type == command.WriteLock)
}

func (t *tables) scanLocks(ino posix.Ino, fn func(lock) bool) {
	t.locks.Ascend(lock{Lock: command.Lock{Ino: ino}}, func(l lock) bool { return l.Ino == ino && fn(l) })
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
	case m.Type != command.Unlock && len(c.conflictingLocks(&want)) > 0:
		return fail(syscall.EBUSY)
	}
	var own []lock
	c.scanLocks(m.Ino, func(l lock) bool {
		if l.sameOwner(&want) && l.Start-1 <= m.End && l.End >= m.Start-1 { // overlapping or adjacent
			own = append(own, l)
		}
		return true
	})
	for _, l := range own {
		c.locks.Delete(l)
		if l.Type == want.Type {
			want.Start, want.End = min(want.Start, l.Start), max(want.End, l.End)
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

func (t *tables) conflictingLocks(want *lock) (found []lock) {
	t.scanLocks(want.Ino, func(l lock) bool {
		if l.conflicts(want) {
			found = append(found, l)
		}
		return true
	})
	return found
}

// releaseLocks releases and returns the locks for which match returns true.
func (c *applier) releaseLocks(match func(lock) bool) (matched []lock) {
	c.locks.Scan(func(l lock) bool {
		if match(l) {
			matched = append(matched, l)
		}
		return true
	})
	for _, l := range matched {
		c.locks.Delete(l)
	}
	return matched
}

func (c *applier) releaseInodeLocks(ino posix.Ino) {
	if c.locks.Len() > 0 {
		c.releaseLocks(func(l lock) bool { return l.Ino == ino })
	}
	for _, l := range c.listCourtesyLocks(ino) {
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
	s.mu.RLock()
	defer s.mu.RUnlock()
	for _, l := range s.conflictingLocks(&lock{want.Session, want.Lock}) {
		found = append(found, SessionLock{l.session, l.Lock})
	}
	return found
}

// ScanLocks calls fn for each lock on a file. fn must not use s.
func (s *State) ScanLocks(ino posix.Ino, fn func(SessionLock)) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	s.scanLocks(ino, func(l lock) bool {
		fn(SessionLock{l.session, l.Lock})
		return true
	})
}

// Conflicts reports whether holding h would prevent o from being granted.
func (h SessionLock) Conflicts(o SessionLock) bool {
	return (&lock{h.Session, h.Lock}).conflicts(&lock{o.Session, o.Lock})
}
