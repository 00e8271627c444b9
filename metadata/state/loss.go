package state

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// loss records that the bytes of a file in [off, end) whose chunks belong to groups are lost or
// possibly stale. One record thus describes a failed target's share of a file of any size. A file's
// records do not overlap, and each contains a lost byte. See docs/decisions/0013-record-data-loss.md.
type loss struct {
	ino      posix.Ino
	off, end int64
	groups   placement.GroupSet
}

func lossLess(a, b loss) bool { return a.ino < b.ino || a.ino == b.ino && a.end < b.end }

func codeLoss(c *codec.Coder, l *loss) {
	codec.Uint(c, &l.ino)
	codec.Int(c, &l.off)
	codec.Int(c, &l.end)
	l.groups.Code(c)
}

func (t *tables) isValidLoss(l loss) bool {
	n := t.inodes.get(l.ino)
	return n != nil && n.layout().Valid() && 0 <= l.off && l.off < l.end
}

// clip returns the part of l within [off, end), which may be empty.
func (l loss) clip(off, end int64) loss {
	l.off = max(l.off, off)
	l.end = min(l.end, end)
	return l
}

// findFirst returns the offset of the first lost byte of l, a record of file n.
func (l loss) findFirst(n *inode) (off int64, found bool) {
	if l.off >= l.end || l.groups.IsEmpty() {
		return 0, false
	}
	chunk := n.chunkBytes()
	if i, ok := l.groups.FindChunk(n.layout(), l.ino, uint64(l.off/chunk), uint64((l.end-1)/chunk)); ok {
		return max(l.off, int64(i)*chunk), true
	}
	return 0, false
}

// scanLosses calls fn in order for the records that overlap [off, end), until it returns false.
func (t *tables) scanLosses(ino posix.Ino, off, end int64, fn func(loss) bool) {
	if off < end && t.losses.Len() > 0 {
		t.losses.Ascend(loss{ino: ino, end: off + 1}, func(l loss) bool { return l.ino == ino && l.off < end && fn(l) })
	}
}

func (t *tables) findLoss(ino posix.Ino, off, end int64) (first int64, found bool) {
	t.scanLosses(ino, off, end, func(l loss) bool {
		first, found = l.clip(off, end).findFirst(t.inodes.get(ino))
		return !found
	})
	return first, found
}

// FindLoss returns the offset of the first lost byte in the range [off, end) of a file.
func (s *State) FindLoss(ino posix.Ino, off, end int64) (first int64, found bool) {
	t := readLock(s)
	defer s.mu.RUnlock()
	return t.findLoss(ino, off, end)
}

// insertLoss stores l, which must overlap no record, unless it contains no lost byte.
func (t *tables) insertLoss(n *inode, l loss) {
	if _, found := l.findFirst(n); found {
		t.losses.Set(l)
	}
}

// removeLoss removes [off, end) from the records of n and returns the removed parts in order.
func (t *tables) removeLoss(n *inode, off, end int64) (removed []loss) {
	t.scanLosses(n.Ino, off, end, func(l loss) bool {
		removed = append(removed, l)
		return true
	})
	for i, l := range removed {
		t.losses.Delete(l)
		t.insertLoss(n, l.clip(0, off))
		t.insertLoss(n, l.clip(end, posix.FileSizeMax))
		removed[i] = l.clip(off, end)
	}
	return removed
}

// addLoss merges l into the records of n.
func (t *tables) addLoss(n *inode, l loss) {
	for _, old := range t.removeLoss(n, l.off, l.end) {
		t.insertLoss(n, l.clip(0, old.off))
		old.groups = old.groups.Union(l.groups)
		t.insertLoss(n, old)
		l.off = old.end
	}
	t.insertLoss(n, l)
}

// recordLostGroups records the loss of everything that files may have stored in the given groups of
// each pool, including writes that have not been reported yet.
func (c *applier) recordLostGroups(lost placement.PoolGroups) {
	if lost.IsEmpty() {
		return
	}
	var found []loss
	for n := range c.inodes.scan {
		if l, affected := c.findGroupLoss(n, &lost); affected {
			found = append(found, l)
		}
	}
	for _, l := range found {
		c.recordGroupLoss(l)
	}
}

// findGroupLoss returns the record for everything that n may have stored in the lost groups.
func (t *tables) findGroupLoss(n *inode, lost *placement.PoolGroups) (l loss, affected bool) {
	if !n.Mode.IsRegular() || !n.layout().Valid() {
		return l, false
	}
	l = loss{ino: n.Ino, end: n.dataSpan().End, groups: lost[n.pool()]}
	for _, h := range t.fileStatus(n).Holders {
		l.end = max(l.end, h.Limit)
	}
	_, affected = l.findFirst(n)
	return l, affected
}

func (c *applier) recordGroupLoss(l loss) {
	n := c.inodes.edit(l.ino)

	// A released file loses nothing. But its fetch is incomplete, and a stale replica may have missed its last fence.
	if n.Released {
		c.discardChunks(n)
		return
	}

	c.addLoss(n, l)
	c.markHasData(n, l.end)
	c.updateWriting(n)
}

// fenceLossPastEOF starts a truncation if n has lost ranges past its size, and no writer or fence can still change
// that size. Deleting the records would not be enough: a promoted stale replica may have missed an earlier
// truncation, and its old data would appear once the file grows.
func (c *applier) fenceLossPastEOF(n *inode) {
	off, found := c.findLoss(n.Ino, n.Size, posix.FileSizeMax)
	if !found {
		return
	}
	if st := c.fileStatus(n); st.Fence == nil && len(st.Holders) == 0 {
		f := fence{ino: n.Ino, off: off}
		c.scanLosses(n.Ino, off, posix.FileSizeMax, func(l loss) bool {
			f.end = l.end
			return true
		})
		c.fences.Set(f)
		c.advanceGeneration(n)
	}
}

// findMaxSize returns an upper bound on the size of n, including unreported writes.
func (t *tables) findMaxSize(n *inode) int64 {
	if st := t.fileStatus(n); st.Recover || len(st.Holders) > 0 {
		return posix.FileSizeMax
	}
	return n.Size
}

func (c *applier) clearLoss(m *command.ClearLoss) command.Result {
	n := c.inodes.get(m.Ino)
	if n == nil || m.Off < 0 {
		return command.Result{}
	}

	// The chain may have lost the overwrite too, and this command would erase the record of that second loss.
	if c.cluster.ChangedSince(n.span(m.Off, m.End), m.Epoch) {
		return fail(syscall.EAGAIN)
	}
	c.resolveLoss(n, m.Off, m.End)
	return command.Result{}
}

func (c *applier) acceptLoss(m *command.AcceptLoss) command.Result {
	for _, ino := range m.Inos {
		if n := c.inodes.edit(ino); n != nil && n.Mode.IsRegular() && !n.Released {
			c.resolveLoss(n, 0, c.findMaxSize(n))
			c.endEmptying(n)
			c.setBlocksStale(n, true)
			c.bumpVersion(n)
			c.updateWriting(n)
		}
	}
	return command.Result{}
}

// LostFile is a file with lost or possibly stale data.
type LostFile struct {
	Ino  posix.Ino
	Off  int64 // first lost byte; at or past Size if only unreported writes can be affected
	Size int64
}

// LostFiles returns the linked files that have lost data, in inode order.
func (s *Frozen) LostFiles() (files []LostFile) {
	t := reveal(s.hidden)
	var last posix.Ino
	for l := range t.losses.Scan {
		if n := t.inodes.get(l.ino); l.ino != last && n.Nlink > 0 {
			if off, found := t.findLoss(l.ino, 0, t.findMaxSize(n)); found {
				files = append(files, LostFile{l.ino, off, n.Size})
			}
		}
		last = l.ino
	}
	return files
}
