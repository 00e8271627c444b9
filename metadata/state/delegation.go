package state

import (
	"math"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Delegation gives one session exclusive access to a directory's entries and attributes, and to the
// attributes of the files whose links are all in it. The holder can compute the results of mutations
// there, so it acknowledges them at once and commits them later in a [command.Batch].
type Delegation struct {
	Dir     posix.Ino
	Session uint64
	ID      uint64 // version at which it was granted
	// Revoked delegations block nobody. Until another session modifies what one covered, it still admits
	// the operations that an unresponsive holder had queued.
	Revoked bool
	Shared  bool // it is a share, which is deleted if it is revoked
}

// ErrDelegated is the result of a command that conflicts with another session's delegation. The
// command has no effect. Clients never see this error: the server recalls the delegation returned
// by [State.BlockingDelegations] or [State.WriteConflict], or delivers the tokens of
// [State.LockFences], and retries.
const ErrDelegated = syscall.EKEYREJECTED

// inoRange is a range of command.InosPerRange inode numbers preallocated to a session. The
// session may write chunks for these inodes before it creates them.
type inoRange struct {
	first   posix.Ino
	session uint64
	next    posix.Ino // the numbers below it have been used or skipped
}

func inoRangeLess(a, b inoRange) bool { return a.first < b.first }

// findUnused returns the range in which ino is still to be created.
func (t *tables) findUnused(ino posix.Ino) (found inoRange, ok bool) {
	t.inoRanges.Descend(inoRange{first: ino}, func(r inoRange) bool {
		found = r
		ok = r.next <= ino && ino < r.first+command.InosPerRange
		return false
	})
	return found, ok
}

func (c *applier) delegate(m *command.Delegate) command.Result {
	n := c.inodes.get(m.Dir)
	switch {
	case c.Session == 0:
		return fail(syscall.EINVAL)
	case n == nil || n.Nlink == 0:
		return fail(syscall.ESTALE)
	case !n.Mode.IsDir():
		return fail(syscall.ENOTDIR)
	}
	if e := c.checkDelegable(m.Dir); e != 0 {
		return fail(e)
	}
	if !m.Shared {
		// The exclusive delegation replaces the session's own share. Other sessions' delegations and shares would
		// have blocked this command.
		c.endShare(m.Dir, c.Session)
		c.delegations.Set(Delegation{Dir: m.Dir, Session: c.Session, ID: c.version})
	} else if e := c.addShare(n); e != 0 {
		return fail(e)
	}
	r := c.inodeResult(n)
	r.Layout, _ = c.resolveLayout(n, r.Layout)
	return r
}

func (c *applier) delegateMany(m *command.DelegateMany) command.Result {
	for _, dir := range m.Dirs {
		if one := (&command.Delegate{Dir: dir}); c.blockingDelegations(c.Session, one) == nil {
			c.delegate(one)
		}
	}
	return command.Result{}
}

// FindDelegated returns the attributes of dir and the layout of its new files, if session has its exclusive delegation.
func (s *State) FindDelegated(session uint64, dir posix.Ino) (_ InodeInfo, held bool) {
	t := readLock(s)
	defer s.mu.RUnlock()
	n := t.inodes.get(dir)
	if n == nil || !n.Mode.IsDir() || session == 0 || t.findHolder(&n.Attr) != session {
		return InodeInfo{}, false
	}
	found := InodeInfo{Attr: n.Attr}
	found.Layout, _ = t.resolveLayout(n, found.Layout)
	return found, true
}

func (c *applier) reserveInos() command.Result {
	if c.Session == 0 {
		return fail(syscall.EINVAL)
	}
	if !c.hasInos(command.InosPerRange) {
		return fail(syscall.ENOSPC)
	}
	first := c.nextIno
	c.inoRanges.Set(inoRange{first, c.Session, first})
	c.nextIno += command.InosPerRange
	return command.Result{FirstIno: first}
}

// releaseInoRanges drops the ranges of the command's session.
func (c *applier) releaseInoRanges() {
	for _, h := range listHoldings(c.inoRanges, map[uint64]bool{c.Session: true}) {
		c.inoRanges.Delete(inoRange{first: h.ino})
	}
}

func (c *applier) revokeDelegation(m *command.RevokeDelegation) command.Result {
	ofDir := func(d Delegation) bool { return d.Dir == m.Dir }
	for _, d := range listWhile(c.delegations.BTreeG, Delegation{Dir: m.Dir}, ofDir) {
		// The ID keeps a late revocation from ending a delegation that has been granted since.
		if d.ID != m.ID {
			continue
		}
		c.addDirtyMarker(d.Dir, d.Session)

		// A share is deleted. An exclusive delegation is ended, which notifies the leader, and then stored again as
		// revoked; see Delegation.Revoked.
		if !c.endShare(d.Dir, d.Session) {
			c.endDelegation(d.Dir)
			d.Revoked = true
			c.delegations.Set(d)
		}

		// checkOp compares the holder's late operations with the first revocation, since any may be that old.
		if s, ok := c.sessions.Get(session{id: d.Session}); ok && s.revokedAt == 0 {
			s.revokedAt = c.version
			c.sessions.Set(s)
		}
	}
	return command.Result{}
}

func (c *applier) endDelegation(dir posix.Ino) {
	if d, ok := c.delegations.Delete(Delegation{Dir: dir}); ok && !d.Revoked {
		returned := Modification{Ino: dir, Version: c.version, Holder: d.Session, Returned: true}
		c.modifications = append(c.modifications, returned)
	}
}

// disturbDelegation is called for each change of n, and returns the session whose directory delegation covers n, or
// 0. If that delegation was revoked and another client makes the change, it is deleted, so that checkOp examines
// each late operation of its former holder.
func (c *applier) disturbDelegation(n *inode) (holder uint64) {
	d, ok := c.delegations.Get(Delegation{Dir: n.Scope()})
	switch {
	case !ok:
	case !d.Revoked:
		return d.Session
	case c.Session != 0 && c.Session != d.Session:
		c.delegations.Delete(d)
	}
	return 0
}

// findHolder returns the session whose delegation covers an inode, or 0.
func (t *tables) findHolder(a *posix.Attr) uint64 {
	if d, _ := t.delegations.Get(Delegation{Dir: a.Scope()}); !d.Revoked {
		return d.Session
	}
	return 0
}

// CacheRight says what a session may cache of an inode.
type CacheRight uint8

// Cache rights.
const (
	CacheNone      CacheRight = iota // another session's directory delegation covers it
	CacheAuth                        // another session or the targets may know a newer size or entries
	CacheShared                      // other sessions may read and modify the inode
	CacheDelegated                   // the session's directory delegation covers it
)

// FindCacheRight returns the right of session to cache a. Its own unreported writes do not count, because it can
// add them.
func (s *State) FindCacheRight(session uint64, a *posix.Attr) CacheRight {
	t := readLock(s)
	defer s.mu.RUnlock()
	switch holder := t.findHolder(a); {
	case holder != 0 && holder != session:
		return CacheNone
	case a.Writing && !t.isSettledFor(session, a.Ino), a.Mode.IsDir() && t.listOtherShares(a.Ino, session, 1) != nil:
		return CacheAuth
	case holder == 0:
		return CacheShared
	}
	return CacheDelegated
}

// isSettledFor reports whether only session's own writes can be missing from the attributes of a file.
func (t *tables) isSettledFor(session uint64, ino posix.Ino) bool {
	n := t.inodes.get(ino)
	f, fencing := t.fences.Get(fence{ino: ino})
	settled := n != nil && (!fencing || f.isDeferred(n)) && n.flags&blocksStale == 0
	t.scanGrants(ino, withGrant, func(w writer) {
		settled = settled && (w.session == session || w.grant.ID == 0) && w.lost.id == 0
	})
	return settled
}

// releaseDelegations drops the delegations of ended sessions.
func (c *applier) releaseDelegations(ended map[uint64]bool) {
	for _, h := range listHoldings(c.delegations, ended) {
		if !c.endShare(h.ino, h.session) {
			c.delegations.Delete(Delegation{Dir: h.ino})
		}
	}
}

// MayBePendingCreate reports whether ino does not exist in this state but may still be created,
// because it is in a preallocated range or has not been issued yet. Such an inode may already have
// chunks, which must not be collected.
func (s *State) MayBePendingCreate(ino posix.Ino) bool {
	t := readLock(s)
	defer s.mu.RUnlock()
	return t.mayBePendingCreate(ino)
}

// MayBePendingCreate is like [State.MayBePendingCreate].
//
//go:noinline
func (s *Frozen) MayBePendingCreate(ino posix.Ino) bool {
	return reveal(s.hidden).mayBePendingCreate(ino)
}

func (t *tables) mayBePendingCreate(ino posix.Ino) bool {
	if t.inodes.get(ino) != nil || ino >= t.nextIno {
		return ino >= t.nextIno
	}
	_, pending := t.findUnused(ino)
	return pending
}

// AbandonedInos finds one inode range preallocated to an ended session, and returns its first
// number and the numbers that have no inode. ok is false if there is no such range.
func (s *State) AbandonedInos() (first posix.Ino, unused []posix.Ino, ok bool) {
	t := readLock(s)
	defer s.mu.RUnlock()
	t.inoRanges.Scan(func(g inoRange) bool {
		if _, live := t.sessions.Get(session{id: g.session}); live {
			return true
		}
		first = g.first
		ok = true
		return false
	})
	for ino := first; ok && ino < first+command.InosPerRange; ino++ {
		if t.inodes.get(ino) == nil {
			unused = append(unused, ino)
		}
	}
	return first, unused, ok
}

// blockedByDelegation reports whether cmd conflicts with another session's delegation. The result
// of such a command is not cached, because it will be retried with the same sequence number.
func (c *applier) blockedByDelegation(cmd command.Command) bool {
	conflict := c.writeConflict(c.Header, cmd)
	blocked := conflict.Blocks() || c.blockingDelegations(c.Session, cmd) != nil
	blocked = blocked || c.listLockFences(c.Session, cmd) != nil

	// checkSession may have evicted results and updated the working copy of the session. cacheResult, which
	// normally stores that copy, is skipped for a blocked command.
	if blocked && c.sess.id != 0 {
		c.sessions.Set(c.sess)
	}
	return blocked
}

// ConflictingDelegations returns other sessions' delegations of the first inode along a path that has any. If at is
// a single name, the shares of its directory are left out, because the leader knows which of them has reserved that
// name. With ignoreShares, all shares are left out.
func (s *State) ConflictingDelegations(session uint64, at command.At, ignoreShares bool) []Delegation {
	t := readLock(s)
	defer s.mu.RUnlock()
	return t.conflictingDelegations(session, at, ignoreShares)
}

func (t *tables) conflictingDelegations(session uint64, at command.At, ignoreShares bool) (found []Delegation) {
	if t.delegations.Len() == 0 {
		return nil
	}
	byName := at.IsName()

	// The walk runs as root and follows all links, so that it gets at least as far as the request will. Errors are
	// left for the request to find.
	_, _ = t.visitPath(at, followAlways, &posix.Cred{}, func(n *inode, _ string) bool {
		if d, ok := t.delegations.Get(Delegation{Dir: n.Scope()}); ok && !d.Revoked && d.Session != session {
			found = []Delegation{d}
		} else if n.Mode.IsDir() && !ignoreShares && !byName {
			found = t.listOtherShares(n.Ino, session, math.MaxInt)
		}
		byName = false
		return found == nil
	})
	return found
}
