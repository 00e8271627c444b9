package state

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// hasWriter reports whether any session has inode ino open for writing.
func (t *tables) hasWriter(ino posix.Ino) bool {
	found := false
	t.scanWriters(ino, func(writer) bool {
		found = true
		return false
	})
	return found
}

// addWriter registers a write handle of the command's session on n.
func (c *applier) addWriter(n *inode, nonAppend bool) {
	c.bumpVersion(n)
	w, _ := c.writers.Get(writer{ino: n.Ino, session: c.Session})
	w.ino, w.session = n.Ino, c.Session
	w.handles++
	w.nonAppend = w.nonAppend || nonAppend
	c.writers.Set(w)
	n.Writing = true
}

// closeWriter releases one of w's handles.
func (c *applier) closeWriter(w writer) {
	if w.handles--; w.handles == 0 {
		c.writers.Delete(w)
	} else {
		c.writers.Set(w)
	}
}

// markHasData records that n may have chunks.
func (c *applier) markHasData(n *inode) {
	if n.flags&hasData == 0 {
		n.flags |= hasData
		c.poolInodes[n.pool()]++
	}
}

// setSizeStale records whether n must be reconciled with the targets, and updates n.Writing.
func (c *applier) setSizeStale(n *inode, stale bool) {
	if stale {
		c.markHasData(n)
		n.flags |= sizeStale
		c.staleSizes.Set(n.Ino)
	} else if n.flags&sizeStale != 0 {
		n.flags &^= sizeStale
		c.staleSizes.Delete(n.Ino)
	}
	if n.Writing = stale || c.hasWriter(n.Ino); !n.Writing {
		n.flags &^= mtimeExplicit
	}
}

func (c *applier) setSize(n *inode, size int64) {
	c.accountInode(n, -1)
	n.Size = size
	c.accountInode(n, 1)
}

func (c *applier) updateWriters(ino posix.Ino, mark func(*writer)) {
	var ws []writer
	c.scanWriters(ino, func(w writer) bool {
		ws = append(ws, w)
		return true
	})
	for _, w := range ws {
		mark(&w)
		c.writers.Set(w)
	}
}

// clearPrivileges removes the setuid and setgid bits and file capabilities, as write(2) does.
func (c *applier) clearPrivileges(n *inode) {
	mode := c.Cred.ModeAfterWrite(&n.Attr)
	if c.dropXattr(n, posix.XattrCapability) || mode != n.Mode {
		n.Mode = mode
		c.touchInode(n)
	}
}

// MayHaveDataPastEOF reports whether a file's chunks may extend past its recorded size. That is the
// case while it has a writer without O_APPEND or its size is stale.
func (s *State) MayHaveDataPastEOF(ino posix.Ino) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	n := s.inodes.get(ino)
	pastEOF := n != nil && n.flags&sizeStale != 0
	s.scanWriters(ino, func(w writer) bool {
		pastEOF = pastEOF || w.nonAppend
		return !pastEOF
	})
	return pastEOF
}

func (c *applier) reserveAppend(m *command.ReserveAppend) command.Result {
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
	c.markHasData(n)
	c.setSize(n, off+m.Bytes)
	c.bumpVersion(n)
	r := c.inodeResult(n)
	r.Offset = off
	return r
}
