package state

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// Claim says that only one session may see and change the names in a directory, and the directory's attributes. So it knows what comes of
// making a file there, and need not wait for it.
type Claim struct {
	Dir     posix.Ino
	Session uint64
}

// ErrClaimed is the result of a command that another session's claim is in the way of; it has changed nothing. [State.Obstacle] names the
// claim. No client gets to see it: it stands for "have the claim given up, and try again".
const ErrClaimed = syscall.EKEYREJECTED

// given are inode numbers that a session may give to files: command.ClaimInos from first on. It writes to them before it makes them.
type given struct {
	first   posix.Ino
	session uint64
}

// claim is also how a session that has a directory gets more inode numbers.
func (c *change) claim(m *command.Claim) command.Result {
	n := c.inodes.get(m.Dir)
	switch {
	case c.Session == 0:
		return fail(syscall.EINVAL)
	case n == nil || n.Nlink == 0:
		return fail(syscall.ESTALE)
	case !n.Mode.IsDir():
		return fail(syscall.ENOTDIR)
	case n.flags&hasACLForNew != 0:
		return fail(syscall.EOPNOTSUPP) // what new files get is more than their maker can tell
	}
	c.claims.Set(Claim{m.Dir, c.Session})
	r := c.done(n)
	r.Layout, _ = c.layoutIn(n, r.Layout)
	r.Offset = int64(c.nextIno)
	c.given.Set(given{c.nextIno, c.Session})
	c.nextIno += command.ClaimInos
	return r
}

func (c *change) disclaim(m *command.Disclaim) command.Result {
	if now, ok := c.claims.Get(Claim{Dir: m.Dir}); ok && now.Session == m.Session {
		c.claims.Delete(now)
	}
	return command.Result{}
}

// endClaims drops the claims of sessions.
func (c *change) endClaims(ended map[uint64]bool) {
	for _, x := range c.claims.Items() {
		if ended[x.Session] {
			c.claims.Delete(x)
		}
	}
}

// Unborn reports whether somebody may have written to an inode that does not exist yet, as far as this node knows.
func (s *State) Unborn(ino posix.Ino) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.unborn(ino)
}

// Unborn is [State.Unborn].
func (s *Snapshot) Unborn(ino posix.Ino) bool { return s.unborn(ino) }

func (t *tables) unborn(ino posix.Ino) (is bool) {
	if t.inodes.get(ino) != nil || ino >= t.nextIno {
		return ino >= t.nextIno
	}
	t.given.Descend(given{first: ino}, func(g given) bool {
		is = ino < g.first+command.ClaimInos
		return false
	})
	return is
}

// Strays returns numbers that ended sessions have got, with one Claim, and not used. ok is false when there are none.
func (s *State) Strays() (first posix.Ino, unused []posix.Ino, ok bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	s.given.Scan(func(g given) bool {
		if _, goesOn := s.sessions.Get(session{id: g.session}); goesOn {
			return true
		}
		first, ok = g.first, true
		return false
	})
	for ino := first; ok && ino < first+command.ClaimInos; ino++ {
		if s.inodes.get(ino) == nil {
			unused = append(unused, ino)
		}
	}
	return first, unused, ok
}

// barred reports whether a claim is in the way of a command. Its result is not kept: the same command will come again.
func (c *change) barred(cmd command.Command) bool {
	if c.claims.Len() == 0 {
		return false
	}
	_, barred := c.obstacle(c.Session, command.Files(cmd))
	if barred && c.who.id != 0 {
		c.sessions.Set(c.who)
	}
	return barred
}

// Obstacle returns a claim of another session's that is in the way of one who looks up these files, or changes them.
func (s *State) Obstacle(session uint64, files ...command.At) (Claim, bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.obstacle(session, files)
}

func (t *tables) obstacle(session uint64, files []command.At) (found Claim, ok bool) {
	if t.claims.Len() == 0 {
		return Claim{}, false
	}
	for _, at := range files {
		_, _ = t.trace(at, followAlways, &posix.Cred{}, func(dir posix.Ino) bool {
			found, ok = t.claims.Get(Claim{Dir: dir})
			ok = ok && found.Session != session
			return !ok
		})
		if ok {
			return found, true
		}
	}
	return Claim{}, false
}

// createMany makes files that their client has not waited for, or wants at once.
func (c *change) createMany(m *command.CreateMany) command.Result {
	var r command.Result
	for i := range m.Files {
		n, e := c.createOne(m, &m.Files[i])
		if e != 0 && i == 0 {
			return fail(e)
		}
		if e != 0 {
			break
		}
		r = c.created(n)
		r.Offset = int64(i + 1)
	}
	return r
}

func (c *change) createOne(m *command.CreateMany, f *command.NewFile) (*inode, syscall.Errno) {
	if f.Write && c.Session == 0 || f.Done.End < 0 || f.Ino >= c.nextIno || f.Ino != 0 && c.inodes.get(f.Ino) != nil {
		return nil, syscall.EINVAL
	}
	p, e := c.newFile(command.At{Dir: m.Dir, Path: f.Name})
	if e != 0 {
		return nil, e
	}
	layout, ok := c.layoutIn(p.dir, m.Layout)
	if !ok {
		return nil, syscall.EINVAL
	}
	defer func(now posix.Time) { c.now = now }(c.now)
	if f.Time != 0 {
		c.now = f.Time
	}
	n := c.makeAs(f.Ino, p, syscall.S_IFREG|f.Mode.Perm(), f.Umask)
	n.setLayout(c.cluster.Writable(layout))
	if f.Write {
		c.addWriter(n, true)
	}
	if f.Done.Close {
		f.Done.Ino, f.Done.Version = n.Ino, n.Version
		c.hear(n, &f.Done)
	}
	return n, 0
}
