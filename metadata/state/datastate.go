package state

import (
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Position returns the version of the state and the epoch of its cluster map.
func (s *State) Position() (version uint64, epoch placement.Epoch) {
	t := readLock(s)
	defer s.mu.RUnlock()
	return t.version, t.cluster.Epoch
}

// DataState returns what chunk servers need to know about ino, and the version of the state.
func (s *State) DataState(ino posix.Ino) (d command.DataState, version uint64) {
	t := readLock(s)
	defer s.mu.RUnlock()
	return t.findDataState(ino, t.inodes.get(ino)), t.version
}

// findDataState describes ino. n is its inode, or nil.
func (t *tables) findDataState(ino posix.Ino, n *inode) (d command.DataState) {
	if n == nil {
		d.Pending = t.mayBePendingCreate(ino)
		if !d.Pending && t.isDeleted(ino) {
			d.MinToken = command.DeletedToken
		}
		return d
	}
	if n.Mode.IsRegular() {
		d.Layout = n.layout()
		d.Unlinked = n.Nlink == 0
		d.Snapshots = t.listHoldingSnapshots(n)
	}
	d.MinToken = n.Generation

	// A fence that is not deferred uses the token just below the generation. Once it has finished, a delayed
	// duplicate of it is rejected, and cannot truncate what has been written since.
	if _, pending := t.fences.Get(fence{ino: ino}); pending {
		d.MinToken--
	}
	return d
}

// ListDataRuns describes inos as of the returned version and epoch.
func (s *State) ListDataRuns(inos []posix.Ino) (runs []command.DataRun, version uint64, epoch placement.Epoch) {
	t := readLock(s)
	defer s.mu.RUnlock()
	for _, ino := range inos {
		n := t.inodes.get(ino)
		d := t.findDataState(ino, n)
		suspect := n != nil && t.isSuspect(n)
		if last := len(runs) - 1; last >= 0 && runs[last].Equal(&d) && runs[last].Suspect == suspect {
			runs[last].Count++
		} else {
			runs = append(runs, command.DataRun{Count: 1, DataState: d, Suspect: suspect})
		}
	}
	return runs, t.version, t.cluster.Epoch
}

// isSuspect is like [State.MayBeLost] for the whole of file n.
func (t *tables) isSuspect(n *inode) (suspect bool) {
	t.scanLosses(n.Ino, 0, posix.FileSizeMax, func(loss) bool {
		suspect = true
		return false
	})
	if suspect || !n.Writing {
		return suspect
	}
	f, _ := t.fences.Get(fence{ino: n.Ino})
	return t.anyWriter(n.Ino, func(w writer) bool { return w.lost.id != 0 }) || !f.verify.IsEmpty()
}
