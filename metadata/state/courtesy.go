package state

import (
	"cmp"
	"slices"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// Bounds on courtesy locks. They are enforced whenever a session ends.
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

// endLocks removes the locks of ended sessions. They become courtesy locks if the sessions expired,
// and also while their writes are unfenced, so that the next holder knows what to wait for.
func (c *applier) endLocks(ended map[uint64]bool, expired bool) {
	unfenced := c.listUnfencedSessions()
	for _, l := range c.releaseLocks(func(l lock) bool { return ended[l.session] }) {
		if isMountMarker := l.Ino == posix.RootIno; !isMountMarker && (expired || unfenced[l.session]) {
			c.courtesy.Set(courtesyLock{l, c.now})
		}
	}
	c.evictCourtesyLocks(unfenced)
}

// evictCourtesyLocks drops the locks of whole sessions, oldest first, until the bounds hold.
func (c *applier) evictCourtesyLocks(keep map[uint64]bool) {
	isOld := func(l courtesyLock) bool { return c.now-l.since > posix.Time(maxCourtesyAge) }
	var candidates []courtesyLock
	c.courtesy.Scan(func(l courtesyLock) bool {
		if !keep[l.session] && (isOld(l) || c.courtesy.Len() > maxCourtesyLocks) {
			candidates = append(candidates, l)
		}
		return true
	})
	slices.SortFunc(candidates, func(a, b courtesyLock) int {
		return cmp.Or(cmp.Compare(a.since, b.since), cmp.Compare(a.session, b.session))
	})
	for i, l := range candidates {
		if !isOld(l) && c.courtesy.Len() <= maxCourtesyLocks && l.session != candidates[i-1].session {
			return
		}
		c.courtesy.Delete(l)
	}
}

func (t *tables) listCourtesyLocks(ino posix.Ino) (found []courtesyLock) {
	t.courtesy.Ascend(courtesyLock{lock: lock{Lock: command.Lock{Ino: ino}}}, func(l courtesyLock) bool {
		if l.Ino == ino {
			found = append(found, l)
		}
		return l.Ino == ino
	})
	return found
}

// dropCourtesyConflicts drops the file's courtesy locks of each owner that conflicts with want.
func (c *applier) dropCourtesyConflicts(want *lock) {
	all, losers := c.listCourtesyLocks(want.Ino), map[lock]bool{}
	for _, l := range all {
		if l.conflicts(want) {
			losers[l.owner()] = true
		}
	}
	for _, l := range all {
		if losers[l.owner()] {
			c.courtesy.Delete(l)
		}
	}
}

func (c *applier) reclaimLocks(m *command.ReclaimLocks) command.Result {
	if c.Session == 0 {
		return fail(syscall.EINVAL)
	}
	from := map[uint64]bool{}
	for _, l := range c.listCourtesyLocks(m.Ino) {
		if l.Owner == m.Owner && l.Flock == m.Flock && slices.Contains(m.Sessions, l.session) {
			from[l.session] = true
			c.courtesy.Delete(l)
			c.locks.Set(lock{c.Session, l.Lock})
		}
	}
	if len(from) == 0 {
		return fail(syscall.ENOLCK)
	}
	for _, f := range c.findUnfenced(from) { // the new session must not pass the locks on either
		f.addWriter(c.Session)
		c.fences.Set(f)
	}
	return command.Result{}
}

// findLockFences returns the fences that must reach the targets before want is applied: those of
// each session that would give up a lock. Which files a lock protects is unknown.
func (t *tables) findLockFences(want *lock) []fence {
	if t.fences.Len() == 0 {
		return nil
	}
	yielding := map[uint64]bool{}
	t.scanLocks(want.Ino, func(l lock) bool {
		if l.sameOwner(want) && l.overlaps(want) && want.Type < l.Type {
			yielding[l.session] = true
		}
		return true
	})
	for _, l := range t.listCourtesyLocks(want.Ino) {
		if want.Type != command.Unlock && l.conflicts(want) {
			yielding[l.session] = true
		}
	}
	if len(yielding) == 0 {
		return nil
	}
	return t.findUnfenced(yielding)
}

// LockFences returns the files whose fencing tokens must be delivered before want can be applied.
// Until then, the command fails with [ErrDelegated].
func (s *State) LockFences(want SessionLock) (inos []posix.Ino) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	for _, f := range s.findLockFences(&lock{want.Session, want.Lock}) {
		inos = append(inos, f.ino)
	}
	return inos
}
