package replication

import (
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// checkStamp changes with each event after which a target may hold chunks of any deleted file: garbage
// collection skips a target that is out, and power loss can undo a removal.
type checkStamp struct {
	// valid is false while the target is out. timesOut changes when that period begins, and valid when it ends.
	// Otherwise a pass during the period would count for the files that are deleted in the rest of it.
	valid bool

	timesOut, boot uint32
}

func (t *Target) stampOf(m *placement.Map) checkStamp {
	self, _ := m.Target(t.cfg.ID)
	node, _ := m.Node(self.Node)
	return checkStamp{self.State != placement.Out, self.TimesOut, node.MachineBoot()}
}

// RecheckFiles makes the next [Target.RemoveStrays] look up every file that has a local chunk.
func (t *Target) RecheckFiles() { t.recheck.Store(true) }

// RemoveStrays deletes chunks whose chain has moved to other targets, and chunks of deleted files
// that garbage collection has missed. It does nothing if it has already succeeded under the current
// cluster map. It must be called from one goroutine.
func (t *Target) RemoveStrays(ctx context.Context) (removed int, err error) {
	m := t.cfg.Cluster.Map()
	if m.Epoch == t.swept && !t.recheck.Load() {
		return 0, nil
	}
	s := sweeper{Target: t}
	t.swept = 0
	if err := s.removeDeleted(ctx); err != nil {
		return s.removed, err
	}
	if err := s.removeMoved(ctx); err != nil {
		return s.removed, err
	}
	t.swept = m.Epoch
	return s.removed, nil
}

// sweeper is one call of [Target.RemoveStrays].
type sweeper struct {
	*Target
	removed int
}

// removeDeleted looks up the files that are in doubt, and removes the chunks of the deleted ones.
func (s *sweeper) removeDeleted(ctx context.Context) error {
	var inos []posix.Ino
	var stamp checkStamp
	err := s.withCatalog(ctx, func(c *catalog) error {
		// The request becomes a cleared stamp, so that it still applies if this pass fails.
		if s.recheck.Swap(false) {
			c.checked = checkStamp{}
		}

		// Looking up every file would load the leader after each change of the map. That is needed only if we may
		// have missed removals, which the stamp shows.
		stamp = s.stampOf(c.m)
		if stamp == c.checked {
			inos = append(c.listUnknown(), c.suspects.listKeys()...)
		} else {
			inos = c.files.listKeys()
		}
		return nil
	})
	if err != nil {
		return err
	}

	// Sorting is not needed for correctness. It brings together the entries of a file that is both unknown and
	// suspect, so that the lookup can merge them.
	slices.Sort(inos)
	remove := func(i chunkmeta.Info) error { return s.remove(ctx, i.ID) }
	for batch := range slices.Chunk(inos, MaxLookupFiles) {
		files, err := s.refreshFiles(ctx, batch)
		if err != nil {
			return err
		}

		// Unlike removeMoved, this takes no chunk lock and does not check the map: no chain needs a deleted file's
		// data. The chunks of pending creates, and of files that a dump may contain, must stay.
		maps.DeleteFunc(files, func(_ posix.Ino, f File) bool { return !f.Deleted })
		for ino := range files {
			if err := chunkstore.WalkFile(ctx, s.cfg.Store, ino, 0, remove); err != nil {
				return err
			}
		}
	}

	// Only a complete pass counts, and only for the stamp from its start: an event during it needs another one.
	return s.withCatalog(ctx, func(c *catalog) error {
		c.unsaved = c.unsaved || c.checked != stamp
		c.checked = stamp
		return nil
	})
}

var errMapChanged = errors.New("the cluster map may have changed")

func (s *sweeper) remove(ctx context.Context, id chunkmeta.ID) error {
	err := s.Store().Remove(ctx, id)
	if err == nil {
		s.removed++
	}
	return err
}

// removeMoved removes the chunks of the groups that this target has left. The catalog only nominates
// them: each is confirmed by a lookup.
func (s *sweeper) removeMoved(ctx context.Context) error {
	// Without a lease our map may be old, and the cluster may have made us a member of these chains again.
	if !s.cfg.HasLease() {
		return errMapChanged
	}
	var ids []chunkmeta.ID
	err := s.withCatalog(ctx, func(c *catalog) error {
		for g := range c.groups {
			if s.mustKeep(c.m, g) {
				continue
			}
			for v := range c.scan(g, chunkmeta.ID{}, maxChunkID) {
				ids = append(ids, v.ID)
			}
		}
		return nil
	})

	// Sorting puts a file's chunks into the same lookup.
	slices.SortFunc(ids, chunkmeta.ID.Compare)
	for batch := range slices.Chunk(ids, MaxLookupFiles) {
		// The map is read before the lookup, so that the layouts are at least as recent. removeUnderMap gives up if
		// the map has changed by the time it holds the chunk.
		m := s.cfg.Cluster.Map()
		files, err := s.refreshFiles(ctx, listOwners(batch))
		if err != nil {
			return err
		}
		for _, id := range batch {
			// A deleted file has no layout and so no group, for which mustKeep alone would keep its chunks.
			if f := files[id.Ino]; f.Deleted || !s.mustKeep(m, locateGroup(m, f.Layout, id)) {
				if err := s.removeUnderMap(ctx, id, m.Epoch); err != nil {
					return err
				}
			}
		}
	}

	// This is the error of withCatalog. If that has failed, ids is empty and the loop has done nothing.
	return err
}

// removeUnderMap removes a chunk unless the cluster map has advanced beyond epoch e. That check suffices if the
// chain moves back here, because this node must have the newer map before it accepts a copy of the chunk or counts
// it in a comparison.
func (s *sweeper) removeUnderMap(ctx context.Context, id chunkmeta.ID, e placement.Epoch) error {
	if err := s.pushes.Acquire(ctx, 1); err != nil {
		return err
	}
	defer s.pushes.Release(1)
	unlock, err := s.locks.lockExclusive(ctx, id)
	if err != nil {
		return err
	}
	defer unlock()
	if s.cfg.Cluster.Map().Epoch != e || !s.cfg.HasLease() {
		return errMapChanged
	}
	return s.remove(ctx, id)
}

// mustKeep reports whether the chunks of group g must stay. They do if the group is unknown, if this target is in
// its chain, or if the chain has no online replica, so that ours may be the last copy.
func (t *Target) mustKeep(m *placement.Map, g groupID) bool {
	if g.replicas == 0 || g.group >= len(m.Pools[g.replicas-1]) {
		return true
	}
	c := &m.Pools[g.replicas-1][g.group]
	return slices.Contains(slices.Concat(c.Serving, c.Syncing, c.Offline), t.cfg.ID) || m.OnlineReplicas(c) == 0
}
