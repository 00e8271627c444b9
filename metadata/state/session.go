package state

import (
	"math"
	"syscall"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// maxOutcomes is how many results are kept for a session. Beyond, its changes are refused with EAGAIN until it has
// acknowledged some.
const maxOutcomes = 4096

// before answers a command that is not to be applied: of a session that is no more, or sent again.
func (c *change) before() (_ command.Result, answered bool) {
	if c.Session == 0 {
		return command.Result{}, false
	}
	var ok bool
	if c.who, ok = c.sessions.Get(session{id: c.Session}); !ok {
		return fail(syscall.ESTALE), true
	}
	if c.Seq == 0 {
		return command.Result{}, false
	}
	if o, ok := c.outcomes.Get(outcome{session: c.Session, seq: c.Seq}); ok {
		return *o.result, true
	}
	if c.Seq <= c.who.acked {
		return fail(syscall.ESTALE), true // a stray copy: the client has its answer
	}
	if c.Acked > c.who.acked {
		c.who.acked = c.Acked
		c.forget(&c.who)
	}
	if c.who.kept >= maxOutcomes {
		c.sessions.Set(c.who)
		return fail(syscall.EAGAIN), true
	}
	return command.Result{}, false
}

// forget drops the results that a session has acknowledged.
func (c *change) forget(s *session) {
	for s.kept > 0 {
		var first outcome
		c.outcomes.Ascend(outcome{session: s.id}, func(o outcome) bool {
			first = o
			return false
		})
		if first.session != s.id || first.seq > s.acked {
			return
		}
		c.outcomes.Delete(first)
		s.kept--
	}
}

// after keeps the result for the case that the command comes again.
func (c *change) after(r command.Result) {
	if c.who.id == 0 || c.Seq == 0 {
		return // no session, or the command has ended it
	}
	c.outcomes.Set(outcome{c.Session, c.Seq, &r})
	c.who.kept++
	c.sessions.Set(c.who)
}

func (c *change) sessionOpen(m *command.SessionOpen) command.Result {
	c.sessions.Set(session{id: c.change, client: m.Client})
	return command.Result{Session: c.change}
}

func (c *change) sessionEnd(m *command.SessionEnd) command.Result {
	if c.Session != 0 && (len(m.Sessions) != 1 || m.Sessions[0] != c.Session) {
		return fail(syscall.EPERM) // a client ends its own
	}
	ended := make(map[uint64]bool, len(m.Sessions))
	for _, id := range m.Sessions {
		if s, ok := c.sessions.Delete(session{id: id}); ok {
			s.acked = math.MaxUint64
			c.forget(&s)
			ended[id] = true
		}
	}
	c.who = session{}
	if len(ended) > 0 {
		c.endWriters(ended)
		c.endClaims(ended)
		c.endLocks(func(l lock) bool { return ended[l.session] })
	}
	return command.Result{}
}

// endWriters closes what sessions had open for writing. What they wrote last is known to the targets alone.
func (c *change) endWriters(ended map[uint64]bool) {
	var gone []writer
	c.writers.Scan(func(w writer) bool {
		if ended[w.session] {
			gone = append(gone, w)
		}
		return true
	})
	for _, w := range gone {
		c.writers.Delete(w)
		n := c.inodes.edit(w.ino)
		c.renew(n)
		c.setRest(n, true)
	}
}

// Session is a client's life.
type Session struct {
	ID     uint64
	Client string // as it called itself
}

// Sessions returns all sessions, the oldest first.
func (s *State) Sessions() []Session {
	s.mu.RLock()
	defer s.mu.RUnlock()
	all := make([]Session, 0, s.sessions.Len())
	s.sessions.Scan(func(x session) bool {
		all = append(all, Session{x.id, x.client})
		return true
	})
	return all
}

// HasSession reports whether a session goes on.
func (s *State) HasSession(id uint64) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	_, ok := s.sessions.Get(session{id: id})
	return ok
}

// Writer is a session that has a file open for writing.
type Writer struct {
	Session uint64
	Plain   bool // it does not only append, so that data may lie beyond the file's size
}

// Writers returns who has inode ino open for writing.
func (s *State) Writers(ino posix.Ino) []Writer {
	s.mu.RLock()
	defer s.mu.RUnlock()
	var ws []Writer
	s.writersOf(ino, func(w writer) bool {
		ws = append(ws, Writer{w.session, w.plain})
		return true
	})
	return ws
}

func (t *tables) writersOf(ino posix.Ino, fn func(writer) bool) {
	t.writers.Ascend(writer{ino: ino}, func(w writer) bool { return w.ino == ino && fn(w) })
}
