package state

import (
	"math"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// truncate shrinks or extends a file. dataEnd is an upper bound on the end of the data in its
// chunks.
func (c *applier) truncate(n *inode, size, dataEnd int64) {
	if size < dataEnd {
		pending, ok := c.truncations.Get(truncation{ino: n.Ino})
		if !ok || size < pending.size {
			c.truncations.Set(truncation{n.Ino, size})
		}
		c.updateWriters(n.Ino, func(w *writer) { w.sizeVersion = c.version })
	}
	if 0 < size && size < n.Size && n.Blocks < denseBlocks(n.Size) {
		c.setSizeStale(n, true) // sparse file: only the targets know how many blocks remain
		n.flags |= mtimeExplicit
	}
	c.setSize(n, size)
	n.Blocks = min(n.Blocks, denseBlocks(size))
	n.Mtime = c.now
	c.clearPrivileges(n)
	c.touchInode(n)
}

// denseBlocks returns the number of 512-byte blocks of a file without holes, allocated in 4 KiB
// units.
func denseBlocks(size int64) int64 { return (size/4096 + min(size%4096, 1)) * 8 }

// maxDataEnd returns an upper bound on the end of the data in n's chunks. end is the end of the
// session's own writes, or negative if unknown. It is used only if the session has the sole write
// handle.
func (c *applier) maxDataEnd(n *inode, end int64) int64 {
	handles, others := uint32(0), false
	c.scanWriters(n.Ino, func(w writer) bool {
		handles += w.handles
		others = others || w.session != c.Session
		return true
	})
	switch {
	case n.flags&sizeStale != 0, others, handles > 1, handles == 1 && end < 0:
		return math.MaxInt64
	case handles == 1:
		return max(n.Size, end)
	case n.flags&hasData == 0:
		return 0
	}
	return n.Size
}

// Truncation describes a file whose data past Size has not been removed from its chunks yet.
type Truncation struct {
	Ino    posix.Ino
	Size   int64
	Layout placement.Layout
}

// PendingTruncations returns up to 10,000 truncations that the leader must apply to the targets.
func (s *State) PendingTruncations() []Truncation {
	s.mu.RLock()
	defer s.mu.RUnlock()
	all := make([]Truncation, 0, min(s.truncations.Len(), maxWorkItems))
	s.truncations.Scan(func(t truncation) bool {
		all = append(all, Truncation{t.ino, t.size, s.inodes.get(t.ino).layout()})
		return len(all) < maxWorkItems
	})
	return all
}

// PendingTruncation returns the pending truncation of ino, if it has one.
func (s *State) PendingTruncation(ino posix.Ino) (_ Truncation, ok bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	t, ok := s.truncations.Get(truncation{ino: ino})
	if !ok {
		return Truncation{}, false
	}
	return Truncation{t.ino, t.size, s.inodes.get(ino).layout()}, true
}

func (c *applier) finishTruncate(m *command.FinishTruncate) command.Result {
	if t, ok := c.truncations.Get(truncation{ino: m.Ino}); ok && m.Size <= t.size {
		c.truncations.Delete(t)
	}
	return command.Result{}
}
