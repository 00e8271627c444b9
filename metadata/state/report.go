package state

import (
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

func (c *applier) reportWrites(m *command.ReportWrites) command.Result {
	r := command.Result{Attr: posix.Attr{Version: c.version}}
	for i := range m.Files {
		f := &m.Files[i]
		n := c.inodes.edit(f.Ino)
		if n == nil || !n.Mode.IsRegular() || f.End < 0 {
			continue
		}
		if c.Session == 0 {
			if f.Version != 0 && f.Version != n.Version || c.checkAccess(n, &c.Cred, posix.W) != 0 {
				continue
			}
			c.reconcileSize(n, f)
		} else if !c.applyWriteReport(n, f) {
			continue
		}
		c.bumpVersion(n)
		if len(m.Files) == 1 {
			r = c.inodeResult(n)
		}
	}
	return r
}

// reconciledAttr returns n's attributes merged with f, the values collected from the targets.
func (n *inode) reconciledAttr(f *command.WriteReport) posix.Attr {
	a := n.Attr
	a.Size = max(a.Size, f.End)
	a.Blocks = max(f.Blocks, 0)
	if f.Mtime != 0 && n.flags&mtimeExplicit == 0 {
		a.UpdateMtime(f.Mtime)
	}
	return a
}

// ReconciledAttr returns the up-to-date attributes of a file that is being written, given the
// values f collected from the targets. It does not modify the state. ok is false if the inode's
// version no longer equals f.Version; the caller must then query the targets again.
func (s *State) ReconciledAttr(f *command.WriteReport) (a posix.Attr, ok bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	n := s.inodes.get(f.Ino)
	if n == nil || n.Version != f.Version {
		return posix.Attr{}, false
	}
	return n.reconciledAttr(f), true
}

func (c *applier) reconcileSize(n *inode, f *command.WriteReport) {
	c.accountInode(n, -1)
	n.Attr = n.reconciledAttr(f)
	c.accountInode(n, 1)
	c.updateWriters(n.Ino, func(w *writer) { w.sizeVersion = c.version }) // their pending reports are already included
	c.setSizeStale(n, false)
}

// applyWriteReport merges a writer's report into n. If the report predates a truncation, the size
// is marked stale instead; if it predates an explicit mtime, that mtime is kept. It returns false
// if the session does not have n open for writing.
func (c *applier) applyWriteReport(n *inode, f *command.WriteReport) bool {
	w, ok := c.writers.Get(writer{ino: f.Ino, session: c.Session})
	if !ok {
		return false
	}
	if f.End > 0 || f.Blocks != 0 {
		c.markHasData(n)
	}
	stale := n.flags&sizeStale != 0
	if f.Blocks < 0 || f.Version < w.sizeVersion && (f.End > n.Size || f.Blocks != 0) {
		stale = true
	} else {
		c.setSize(n, max(n.Size, f.End))
		n.Blocks = max(n.Blocks+f.Blocks, 0)
	}
	if f.Mtime != 0 && f.Version >= w.mtimeVersion {
		n.flags &^= mtimeExplicit
		n.UpdateMtime(f.Mtime)
	}
	if f.Close {
		c.closeWriter(w)
	}
	c.setSizeStale(n, stale)
	return true
}

// StaleFile is a file whose size must be reconciled with the targets, because its writer's session
// has ended or the reported values are unreliable.
type StaleFile struct {
	Ino     posix.Ino
	Version uint64
	Layout  placement.Layout
}

// StaleFiles returns up to 10,000 files for which the leader must query the targets and commit
// ReportWrites. Their Attr.Writing remains set until then. Files with a pending truncation are
// omitted, because the targets still hold their truncated data.
func (s *State) StaleFiles() []StaleFile {
	s.mu.RLock()
	defer s.mu.RUnlock()
	all := make([]StaleFile, 0, min(s.staleSizes.Len(), maxWorkItems))
	s.staleSizes.Scan(func(ino posix.Ino) bool {
		if _, truncating := s.truncations.Get(truncation{ino: ino}); !truncating {
			n := s.inodes.get(ino)
			all = append(all, StaleFile{ino, n.Version, n.layout()})
		}
		return len(all) < maxWorkItems
	})
	return all
}

// maxWorkItems bounds the lists of background work returned to the leader in one call.
const maxWorkItems = 10_000
