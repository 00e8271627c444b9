package state

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

func (c *applier) unlink(m *command.Unlink) command.Result {
	p, e := c.walkPath(m.At, followNever, &c.Cred)
	if e == 0 {
		e = checkUnlinkPath(p, m.Dir)
	}
	if e == 0 {
		e = c.checkRemoveEntry(p, m.Dir)
	}
	if e == 0 && m.Dir {
		e = checkEmpty(p.node)
	}
	if e == 0 {
		e = c.checkExpectedDir(p, m.ExpectedDir)
	}
	if e != 0 {
		return fail(e)
	}
	finish := c.beginRelink(c.findTrees(p.dir.Ino), p.node.Ino)
	defer finish()
	dir := c.inodes.edit(p.dir.Ino)
	n := c.inodes.edit(p.node.Ino)
	c.removeEntry(dir, p.name)
	c.dropLink(dir, n)
	return command.Result{Affected: [2]posix.Ino{n.Ino}}
}

// checkExpectedDir implements the field ExpectedDir of [command.Unlink] for the name p.
func (c *applier) checkExpectedDir(p resolvedPath, expected posix.Ino) syscall.Errno {
	if expected == 0 || p.node != nil && p.node.Ino == expected {
		return 0
	}
	if n := c.inodes.get(expected); n != nil && n.Nlink > 0 {
		return command.ErrModified
	}
	return 0
}

// checkUnlinkPath checks that the last path component is valid for unlink(2), or for rmdir(2) if
// asDir is set.
func checkUnlinkPath(p resolvedPath, asDir bool) syscall.Errno {
	switch {
	case p.last == lastNone:
		return syscall.ENOENT
	case !asDir && p.last != lastNorm:
		return syscall.EISDIR
	case p.last == lastDot:
		return syscall.EINVAL
	case p.last == lastDotDot:
		return syscall.ENOTEMPTY
	case p.last == lastRoot:
		return syscall.EBUSY
	case p.node == nil:
		return syscall.ENOENT
	case !asDir && p.slash && p.node.Mode.IsDir():
		return syscall.EISDIR
	case !asDir && p.slash:
		return syscall.ENOTDIR
	}
	return 0
}

// dropLink updates link counts after n's entry in dir was removed or replaced. An inode without
// links becomes an orphan. It remains usable through open handles until the leader has deleted its
// chunks and committed PurgeInodes.
func (c *applier) dropLink(dir, n *inode) {
	c.touchInode(n)
	if n.Mode.IsDir() {
		dir.Nlink--
		n.Nlink = 0
		c.endDelegation(n.Ino)
		c.endShare(n.Ino, c.Session)
	} else {
		c.setNlink(n, n.Nlink-1)
	}
	if n.Nlink == 0 {
		c.leaveParent(n, 0)
		c.orphans.Set(n.Ino)
	}
}

// OrphanPage is part of a pass over the inodes that have no links.
type OrphanPage struct {
	Garbage []placement.Span // the data of those that can be collected
	Skipped int              // the number of others
	Next    posix.Ino        // where the pass continues; 0 at its end
}

// CollectableOrphans examines up to limit orphans, from inode number from on. Garbage is those that have
// no writer or snapshot, and for which isOpen returns false. The callback is needed because read handles are not
// replicated; only the leader tracks them. The caller deletes their chunks and then commits PurgeInodes.
func (s *State) CollectableOrphans(from posix.Ino, limit int, isOpen func(*posix.Attr) bool) (p OrphanPage) {
	t := readLock(s)
	defer s.mu.RUnlock()
	t.orphans.Ascend(from, func(ino posix.Ino) bool {
		if len(p.Garbage)+p.Skipped == limit {
			p.Next = ino
		} else if n := t.inodes.get(ino); t.hasWriter(ino) || t.isHeld(n) || isOpen(&n.Attr) {
			p.Skipped++
		} else {
			p.Garbage = append(p.Garbage, n.dataSpan())
		}
		return p.Next == 0
	})
	return p
}

func (c *applier) purgeInodes(m *command.PurgeInodes) command.Result {
	for _, ino := range m.Inos {
		if _, ok := c.orphans.Get(ino); !ok || c.hasWriter(ino) {
			continue
		}

		// A fetch may have begun after the collector found that the file had no chunks. Its next pass sees them.
		if _, fetching := c.fetches.Get(fetch{ino: ino}); fetching {
			c.discardChunks(c.inodes.edit(ino))
		} else {
			c.purgeInode(c.inodes.get(ino))
		}
	}
	for _, ino := range m.Emptied {
		if _, ok := c.orphans.Get(ino); ok && !c.hasWriter(ino) {
			n := c.inodes.edit(ino)

			// The inode stays only for its chunks on a target that is down. Giving it to root, who has no quota,
			// frees its owner's. It must not become a setuid program of root's in doing so.
			c.setUID(n, 0)
			n.Mode &^= syscall.S_ISUID
		}
	}
	return command.Result{}
}

// purgeInode deletes an orphan and all state associated with it.
func (c *applier) purgeInode(n *inode) {
	ino := n.Ino
	c.accountInode(n, -1)
	if n.chunks > 0 {
		c.poolInodes[n.pool()]--
	}
	if n.Mode.IsDir() {
		c.dentries.Delete(dentry{dir: ino, name: ".."})
	}
	if n.Mode.IsSymlink() {
		c.symlinks.Delete(symlink{ino: ino})
	}
	if n.Released {
		c.deleteStub(ino)
	}
	if n.HasXattrs {
		c.removeXattrs(n)
	}
	c.orphans.Delete(ino)
	c.staleBlocks.Delete(ino)
	c.fences.Delete(fence{ino: ino})
	c.revocations.Delete(revocation{ino: ino})
	c.removeLoss(n, 0, posix.FileSizeMax)
	c.releaseInodeLocks(ino)
	c.purgeDirtyMarkers(ino)
	c.inodes.remove(ino)
}
