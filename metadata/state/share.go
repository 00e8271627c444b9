package state

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// A share is a [Delegation] that many sessions can hold on one directory. It covers only the names that the leader has
// reserved for its holder. Reservations are not replicated, so it is the leader that holds back other sessions'
// commands on a single reserved name. The state machine blocks the commands that use the directory in any other way,
// such as by a longer path. See docs/decisions/0042-reserve-names.md.

func shareOf(dir posix.Ino, session uint64) Delegation {
	return Delegation{Dir: dir, Session: session, Shared: true}
}

// delegationLess sorts the exclusive delegation of a directory before its shares, whatever its session.
func delegationLess(a, b Delegation) bool {
	return a.Dir < b.Dir || a.Dir == b.Dir && b.Shared && (!a.Shared || a.Session < b.Session)
}

// FindShare returns a session's share of dir.
func (s *State) FindShare(dir posix.Ino, session uint64) (_ Delegation, found bool) {
	t := readLock(s)
	defer s.mu.RUnlock()
	return t.delegations.Get(shareOf(dir, session))
}

// ListShares returns the sessions that hold shares, by directory.
func (s *State) ListShares() map[posix.Ino][]uint64 {
	t := readLock(s)
	defer s.mu.RUnlock()
	all := map[posix.Ino][]uint64{}
	for d := range t.delegations.Scan {
		if d.Shared {
			all[d.Dir] = append(all[d.Dir], d.Session)
		}
	}
	return all
}

func (t *tables) hasShare(dir posix.Ino, session uint64) bool {
	_, found := t.delegations.Get(shareOf(dir, session))
	return found
}

// listOtherShares returns up to limit shares of dir that do not belong to session.
func (t *tables) listOtherShares(dir posix.Ino, session uint64, limit int) (found []Delegation) {
	t.delegations.Ascend(shareOf(dir, 0), func(d Delegation) bool {
		if d.Dir == dir && d.Session != session {
			found = append(found, d)
		}
		return d.Dir == dir && len(found) < limit
	})
	return found
}

func (c *applier) addShare(dir *inode) syscall.Errno {
	if c.findHolder(&dir.Attr) != 0 {
		return syscall.EBUSY
	}

	// A revoked exclusive delegation may remain. It would let its holder's late operations pass unchecked, although
	// they could conflict with those that are queued under the new share.
	c.endDelegation(dir.Ino)
	c.delegations.Set(Delegation{Dir: dir.Ino, Session: c.Session, ID: c.version, Shared: true})
	return 0
}

// endShare removes a session's share of dir, and reports whether there was one.
func (c *applier) endShare(dir posix.Ino, session uint64) bool {
	_, found := c.delegations.Delete(shareOf(dir, session))
	if found {
		ended := Modification{Ino: dir, Version: c.version, Holder: session, Returned: true, Shared: true}
		c.modifications = append(c.modifications, ended)
	}
	return found
}

// BlockingDelegations returns the delegations of other sessions for which a command would fail with [ErrDelegated].
func (s *State) BlockingDelegations(session uint64, cmd command.Command) []Delegation {
	t := readLock(s)
	defer s.mu.RUnlock()
	return t.blockingDelegations(session, cmd)
}

func (t *tables) blockingDelegations(session uint64, cmd command.Command) (found []Delegation) {
	if t.delegations.Len() == 0 {
		return nil
	}
	request, _ := cmd.(*command.Delegate)
	for _, at := range command.Paths(cmd) {
		// Shares do not conflict with each other, nor with the batches of their holders.
		wantsShare := request != nil && request.Shared
		usesShare := cmd.Kind() == command.KindBatch && t.hasShare(at.Dir, session)
		found = append(found, t.conflictingDelegations(session, at, wantsShare || usesShare)...)
	}
	return found
}
