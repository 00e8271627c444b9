package state

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// Delegation gives one session exclusive access to a directory's entries and attributes. The holder
// can predict the result of a create in that directory, so it may create files asynchronously.
type Delegation struct {
	Dir     posix.Ino
	Session uint64
}

// ErrDelegated is the result of a command that conflicts with another session's delegation. The
// command has no effect. Clients never see this error: the server recalls the delegation returned
// by [State.ConflictingDelegation] or [State.WriteConflict], or delivers the tokens of
// [State.LockFences], and retries.
const ErrDelegated = syscall.EKEYREJECTED

// inoRange is a range of command.InosPerDelegation inode numbers preallocated to a session. The
// session may write chunks for these inodes before it creates them.
type inoRange struct {
	first   posix.Ino
	session uint64
}

// delegate grants a directory delegation and an inode range. The holder sends the command again to
// get another range.
func (c *applier) delegate(m *command.Delegate) command.Result {
	n := c.inodes.get(m.Dir)
	switch {
	case c.Session == 0:
		return fail(syscall.EINVAL)
	case n == nil || n.Nlink == 0:
		return fail(syscall.ESTALE)
	case !n.Mode.IsDir():
		return fail(syscall.ENOTDIR)
	case n.flags&hasDefaultACL != 0:
		return fail(syscall.EOPNOTSUPP) // the client cannot predict attributes inherited from an ACL
	}
	c.delegations.Set(Delegation{m.Dir, c.Session})
	r := c.inodeResult(n)
	r.Layout, _ = c.resolveLayout(n, r.Layout)
	r.Offset = int64(c.nextIno)
	c.inoRanges.Set(inoRange{c.nextIno, c.Session})
	c.nextIno += command.InosPerDelegation
	return r
}

func (c *applier) revokeDelegation(m *command.RevokeDelegation) command.Result {
	if d, ok := c.delegations.Get(Delegation{Dir: m.Dir}); ok && d.Session == m.Session {
		c.delegations.Delete(d)
	}
	return command.Result{}
}

// releaseDelegations drops the delegations of ended sessions.
func (c *applier) releaseDelegations(ended map[uint64]bool) {
	for _, x := range c.delegations.Items() {
		if ended[x.Session] {
			c.delegations.Delete(x)
		}
	}
}

// MayBePendingCreate reports whether ino does not exist in this state but may still be created,
// because it is in a preallocated range or has not been issued yet. Such an inode may already have
// chunks, which must not be collected.
func (s *State) MayBePendingCreate(ino posix.Ino) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.mayBePendingCreate(ino)
}

// MayBePendingCreate is like [State.MayBePendingCreate].
func (s *Snapshot) MayBePendingCreate(ino posix.Ino) bool { return s.mayBePendingCreate(ino) }

func (t *tables) mayBePendingCreate(ino posix.Ino) (pending bool) {
	if t.inodes.get(ino) != nil || ino >= t.nextIno {
		return ino >= t.nextIno
	}
	t.inoRanges.Descend(inoRange{first: ino}, func(g inoRange) bool {
		pending = ino < g.first+command.InosPerDelegation
		return false
	})
	return pending
}

// AbandonedInos finds one inode range preallocated to an ended session, and returns its first
// number and the numbers that have no inode. ok is false if there is no such range.
func (s *State) AbandonedInos() (first posix.Ino, unused []posix.Ino, ok bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	s.inoRanges.Scan(func(g inoRange) bool {
		if _, live := s.sessions.Get(session{id: g.session}); live {
			return true
		}
		first, ok = g.first, true
		return false
	})
	for ino := first; ok && ino < first+command.InosPerDelegation; ino++ {
		if s.inodes.get(ino) == nil {
			unused = append(unused, ino)
		}
	}
	return first, unused, ok
}

// blockedByDelegation reports whether cmd conflicts with another session's delegation. The result
// of such a command is not cached, because it will be retried with the same sequence number.
func (c *applier) blockedByDelegation(cmd command.Command) bool {
	conflict := c.writeConflict(c.Header, cmd)
	blocked := conflict.Blocks()
	if !blocked && c.delegations.Len() > 0 {
		_, blocked = c.conflictingDelegation(c.Session, command.Paths(cmd))
	}
	if m, ok := cmd.(*command.Lock); ok && !blocked {
		blocked = len(c.findLockFences(&lock{c.Session, *m})) > 0
	}
	if blocked && c.sess.id != 0 {
		c.sessions.Set(c.sess)
	}
	return blocked
}

// ConflictingDelegation returns a delegation that another session holds on a directory along any of
// the given paths, if there is one.
func (s *State) ConflictingDelegation(session uint64, files ...command.At) (Delegation, bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.conflictingDelegation(session, files)
}

func (t *tables) conflictingDelegation(session uint64, files []command.At) (found Delegation, ok bool) {
	if t.delegations.Len() == 0 {
		return Delegation{}, false
	}
	for _, at := range files {
		_, _ = t.visitPath(at, followAlways, &posix.Cred{}, func(dir posix.Ino) bool {
			found, ok = t.delegations.Get(Delegation{Dir: dir})
			ok = ok && found.Session != session
			return !ok
		})
		if ok {
			return found, true
		}
	}
	return Delegation{}, false
}

// createMany applies a batch of creates, stopping at the first failure.
func (c *applier) createMany(m *command.CreateMany) command.Result {
	var r command.Result
	for i := range m.Files {
		n, e := c.createOne(m, &m.Files[i])
		if e != 0 && i == 0 {
			return fail(e)
		}
		if e != 0 {
			break
		}
		r = c.createdResult(n)
		r.Offset = int64(i + 1)
	}
	return r
}

func (c *applier) createOne(m *command.CreateMany, f *command.NewFile) (*inode, syscall.Errno) {
	if f.Write && c.Session == 0 || f.Report.End < 0 || f.Ino >= c.nextIno || f.Ino != 0 && c.inodes.get(f.Ino) != nil {
		return nil, syscall.EINVAL
	}
	p, e := c.resolveNewFile(command.At{Dir: m.Dir, Path: f.Name})
	if e != 0 {
		return nil, e
	}
	layout, ok := c.resolveLayout(p.dir, m.Layout)
	if !ok {
		return nil, syscall.EINVAL
	}
	defer func(now posix.Time) { c.now = now }(c.now)
	if f.Time != 0 {
		c.now = f.Time
	}
	n := c.createInodeWithIno(f.Ino, p, syscall.S_IFREG|f.Mode.Perm(), f.Umask)
	if f.Time == 0 { // an async create has already placed its chunks
		layout = c.cluster.WritableLayout(layout)
	}
	n.setLayout(layout)
	if f.Write {
		c.openWriter(n, true, true)
	}
	if lost := c.cluster.LostSince(n.span(0, 1), f.Epoch); f.Epoch != 0 && !lost.IsEmpty() {
		c.suspectWriters(n, lost)
		c.startVerification(n, lost)
	}
	if f.Report.Closes > 0 {
		f.Report.Ino, f.Report.Version = n.Ino, n.Version
		c.applyWriteReport(&f.Report)
	}
	return n, 0
}
