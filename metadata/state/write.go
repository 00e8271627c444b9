package state

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// written reports whether a session has inode ino open for writing.
func (t *tables) written(ino posix.Ino) bool {
	any := false
	t.writersOf(ino, func(writer) bool {
		any = true
		return false
	})
	return any
}

// addWriter notes that the session opened n for writing.
func (c *change) addWriter(n *inode, plain bool) {
	c.renew(n)
	w, _ := c.writers.Get(writer{ino: n.Ino, session: c.Session})
	w.ino, w.session = n.Ino, c.Session
	w.handles++
	w.plain = w.plain || plain
	c.writers.Set(w)
	n.Writing = true
}

// closeWriter notes that one of the session's handles is gone.
func (c *change) closeWriter(w writer) {
	if w.handles--; w.handles == 0 {
		c.writers.Delete(w)
	} else {
		c.writers.Set(w)
	}
}

// setData notes that n may have chunks.
func (c *change) setData(n *inode) {
	if n.flags&hasData == 0 {
		n.flags |= hasData
		c.stored[n.pool()]++
	}
}

// setRest notes whether the targets know more of n than the state does.
func (c *change) setRest(n *inode, rest bool) {
	if rest {
		c.setData(n)
		n.flags |= hasRest
		c.rests.Set(n.Ino)
	} else if n.flags&hasRest != 0 {
		n.flags &^= hasRest
		c.rests.Delete(n.Ino)
	}
	if n.Writing = rest || c.written(n.Ino); !n.Writing {
		n.flags &^= hasDate
	}
}

func (c *change) setSize(n *inode, size int64) {
	c.own(n, -1)
	n.Size = size
	c.own(n, 1)
}

func (c *change) markWriters(ino posix.Ino, mark func(*writer)) {
	var ws []writer
	c.writersOf(ino, func(w writer) bool {
		ws = append(ws, w)
		return true
	})
	for _, w := range ws {
		mark(&w)
		c.writers.Set(w)
	}
}

// overwrite takes from n the rights that do not outlive a change of its data.
func (c *change) overwrite(n *inode) {
	mode := c.Cred.Overwrite(&n.Attr)
	if c.dropXattr(n, posix.XattrCapability) || mode != n.Mode {
		n.Mode = mode
		c.touch(n)
	}
}

// Overhangs reports whether a file's data may reach beyond its size: someone writes it who does not only append, or has written it and
// the targets have not been asked yet.
func (s *State) Overhangs(ino posix.Ino) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	n := s.inodes.get(ino)
	over := n != nil && n.flags&hasRest != 0
	s.writersOf(ino, func(w writer) bool {
		over = over || w.plain
		return !over
	})
	return over
}

func (c *change) reserve(m *command.Reserve) command.Result {
	n := c.inodes.edit(m.Ino)
	if n == nil {
		return fail(syscall.ESTALE)
	}
	if _, ok := c.writers.Get(writer{ino: m.Ino, session: c.Session}); !ok {
		return fail(syscall.EBADF)
	}
	off := max(n.Size, m.End)
	switch {
	case m.Bytes < 0 || m.End < 0:
		return fail(syscall.EINVAL)
	case m.Bytes > posix.FileSizeMax-off:
		return fail(syscall.EFBIG)
	}
	c.setData(n)
	c.setSize(n, off+m.Bytes)
	c.renew(n)
	r := c.done(n)
	r.Offset = off
	return r
}
