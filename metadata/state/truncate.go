package state

import (
	"math"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// truncate cuts or extends a file. reach is the offset behind the last byte that its chunks may hold.
func (c *change) truncate(n *inode, size, reach int64) {
	if size < reach {
		pending, ok := c.trims.Get(trim{ino: n.Ino})
		if !ok || size < pending.size {
			c.trims.Set(trim{n.Ino, size})
		}
		c.markWriters(n.Ino, func(w *writer) { w.cut = c.change })
	}
	if 0 < size && size < n.Size && n.Blocks < blocks(n.Size) {
		c.setRest(n, true) // of a file with holes only the targets know what is left
		n.flags |= hasDate
	}
	c.setSize(n, size)
	n.Blocks = min(n.Blocks, blocks(size))
	n.Mtime = c.now
	c.overwrite(n)
	c.touch(n)
}

// blocks returns how many blocks of 512 bytes a file without holes has.
func blocks(size int64) int64 { return (size/4096 + min(size%4096, 1)) * 8 }

// reach returns how far the chunks of n may have data. end is how far the session has written through its one handle,
// negative when it does not say.
func (c *change) reach(n *inode, end int64) int64 {
	handles, others := uint32(0), false
	c.writersOf(n.Ino, func(w writer) bool {
		handles += w.handles
		others = others || w.session != c.Session
		return true
	})
	switch {
	case n.flags&hasRest != 0, others, handles > 1, handles == 1 && end < 0:
		return math.MaxInt64
	case handles == 1:
		return max(n.Size, end)
	case n.flags&hasData == 0:
		return 0
	}
	return n.Size
}

// Trim is a truncated file whose data beyond Size is still to be removed from the chunks.
type Trim struct {
	Ino    posix.Ino
	Size   int64
	Layout placement.Layout
}

// Trims returns the truncations that wait for the leader to do that.
func (s *State) Trims() []Trim {
	s.mu.RLock()
	defer s.mu.RUnlock()
	all := make([]Trim, 0, min(s.trims.Len(), maxListed))
	s.trims.Scan(func(t trim) bool {
		all = append(all, Trim{t.ino, t.size, s.inodes.get(t.ino).layout()})
		return len(all) < maxListed
	})
	return all
}

// Trimming returns the truncation of one file that waits.
func (s *State) Trimming(ino posix.Ino) (_ Trim, ok bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	t, ok := s.trims.Get(trim{ino: ino})
	if !ok {
		return Trim{}, false
	}
	return Trim{t.ino, t.size, s.inodes.get(ino).layout()}, true
}

func (c *change) trimmed(m *command.Trimmed) command.Result {
	if t, ok := c.trims.Get(trim{ino: m.Ino}); ok && m.Size <= t.size {
		c.trims.Delete(t)
	}
	return command.Result{}
}
