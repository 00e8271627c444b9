package state

import (
	"cmp"
	"syscall"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// locksMax is how many locks there can be, over all files.
const locksMax = 1 << 20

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

// same reports whether both are of one owner and kind.
func (l *lock) same(o *lock) bool {
	return l.session == o.session && l.Owner == o.Owner && l.Flock == o.Flock
}

// bars reports whether l keeps o from being taken.
func (l *lock) bars(o *lock) bool {
	return l.Flock == o.Flock && !l.same(o) && l.Start <= o.End && o.Start <= l.End &&
		(l.Type == command.WriteLock || o.Type == command.WriteLock)
}

func (t *tables) locksOf(ino posix.Ino, fn func(lock) bool) {
	t.locks.Ascend(lock{Lock: command.Lock{Ino: ino}}, func(l lock) bool { return l.Ino == ino && fn(l) })
}

func (c *change) lock(m *command.Lock) command.Result {
	want := lock{c.Session, *m}
	switch {
	case c.Session == 0, m.Start < 0, m.End < m.Start, m.Type > command.WriteLock:
		return fail(syscall.EINVAL)
	case m.Type != command.Unlock && c.inodes.get(m.Ino) == nil:
		return fail(syscall.ESTALE)
	case m.Type != command.Unlock && c.locks.Len() >= locksMax:
		return fail(syscall.ENOLCK)
	case m.Type != command.Unlock && len(c.barriers(&want)) > 0:
		return fail(syscall.EBUSY)
	}
	var own []lock
	c.locksOf(m.Ino, func(l lock) bool {
		if l.same(&want) && l.Start-1 <= m.End && l.End >= m.Start-1 { // overlaps or touches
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
		c.locks.Set(want)
	}
	return command.Result{}
}

func (t *tables) barriers(want *lock) (found []lock) {
	t.locksOf(want.Ino, func(l lock) bool {
		if l.bars(want) {
			found = append(found, l)
		}
		return true
	})
	return found
}

// endLocks releases the locks for which gone returns true.
func (c *change) endLocks(gone func(lock) bool) {
	var ends []lock
	c.locks.Scan(func(l lock) bool {
		if gone(l) {
			ends = append(ends, l)
		}
		return true
	})
	for _, l := range ends {
		c.locks.Delete(l)
	}
}

func (c *change) endLocksOf(ino posix.Ino) {
	if c.locks.Len() > 0 {
		c.endLocks(func(l lock) bool { return l.Ino == ino })
	}
}

// Held is a lock with the session of its owner.
type Held struct {
	Session uint64
	command.Lock
}

// Barriers returns the locks that keep a session from taking one.
func (s *State) Barriers(want Held) (found []Held) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	for _, l := range s.barriers(&lock{want.Session, want.Lock}) {
		found = append(found, Held{l.session, l.Lock})
	}
	return found
}

// Bars reports whether h, if it were held, would keep o from being taken.
func (h Held) Bars(o Held) bool { return (&lock{h.Session, h.Lock}).bars(&lock{o.Session, o.Lock}) }
